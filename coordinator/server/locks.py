"""Queries and actions for distributed locks."""

from __future__ import annotations

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.operating.locks import LockView, free, held_locks
from syncpoint.coordinator.server.acting import Ask, checked_reason
from syncpoint.coordinator.server.answers import Done, Locks, OneLock, Option
from syncpoint.coordinator.server.problems import Problem, changed


async def list_locks(coordinator: Coordinator) -> Locks:
    """Return all locks that are currently held."""
    engine = coordinator.engine()
    return Locks(await held_locks(engine.log, engine.members))


async def show_lock(coordinator: Coordinator, name: str) -> OneLock:
    """Return one held lock and the actions available for it."""
    explanation = "the next waiter acquires it, and the holder's transactions under this lock abort"
    return OneLock(await _found(coordinator, name), [Option("free", "Release", explanation)])


async def free_lock(coordinator: Coordinator, name: str, request: Ask) -> Done:
    """Forcibly release a lock."""
    checked_reason(request.reason)
    view = await _found(coordinator, name)
    if view.version != request.version:
        raise changed(f"lock {name}", view.version)
    if request.dry_run:
        return Done(dry_run=True, said=f"lock {name} would be taken from {view.holder}")
    if not await free(coordinator.engine().log, view):
        raise changed(f"lock {name}", (await _found(coordinator, name)).version)
    return Done(dry_run=False, said=f"lock {name} was taken from {view.holder}")


async def _found(coordinator: Coordinator, name: str) -> LockView:
    locks = (await list_locks(coordinator)).locks
    view = next((lock for lock in locks if lock.name == name), None)
    if view is None:
        raise Problem(404, f"lock {name} is not held", "check the list of locks")
    return view
