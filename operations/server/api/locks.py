"""Queries and actions on distributed locks, for the API and the dashboard."""

from __future__ import annotations

from syncpoint.coordinator.coordinator import Coordinator

from ...admin.locks import LockView, force_release, list_held_locks
from ..errors import HTTPProblem, version_conflict
from .schemas import ActionResult, AvailableAction, LockList, LockResponse
from .transactions import ActionRequest, validate_reason


async def list_locks(coordinator: Coordinator) -> LockList:
    """Return all locks that are currently held."""
    engine = coordinator._require_engine()
    return LockList(await list_held_locks(engine.log, engine.members))


async def show_lock(coordinator: Coordinator, name: str) -> LockResponse:
    """Return one held lock and the actions available for it."""
    explanation = "the next waiter acquires it, and the holder's transactions under this lock abort"
    return LockResponse(
        await _get_lock(coordinator, name), [AvailableAction("free", "Release", explanation)]
    )


async def free_lock(coordinator: Coordinator, name: str, request: ActionRequest) -> ActionResult:
    """Forcibly release a lock."""
    validate_reason(request.reason)
    view = await _get_lock(coordinator, name)
    version = request.check_version(f"lock {name}", view.version)
    if request.dry_run:
        said = f"lock {name} would be taken from {view.holder}"
        return ActionResult(dry_run=True, said=said, version=version)
    if not await force_release(coordinator._require_engine().log, view):
        raise version_conflict(f"lock {name}", (await _get_lock(coordinator, name)).version)
    return ActionResult(dry_run=False, said=f"lock {name} was taken from {view.holder}")


async def _get_lock(coordinator: Coordinator, name: str) -> LockView:
    locks = (await list_locks(coordinator)).locks
    view = next((lock for lock in locks if lock.name == name), None)
    if view is None:
        raise HTTPProblem(404, f"lock {name} is not held", "check the list of locks")
    return view
