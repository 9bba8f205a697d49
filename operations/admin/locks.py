"""List distributed locks with their holders and waiters, and release them forcibly."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from syncpoint.coordinator.locks import acquire
from syncpoint.coordinator.log.base import PAGE_SIZE, KeyAttempt, Log
from syncpoint.coordinator.members.base import Heartbeat, Membership
from syncpoint.coordinator.model import LOCKS, Claim, MemberId, id_time_ms


class LockWaiterView(msgspec.Struct, frozen=True):
    """A process that has been waiting for a lock for `seconds`."""

    member: MemberId
    process: str
    seconds: float


class LockView(msgspec.Struct, frozen=True):
    """A held lock. `holder` describes its holder, and `saga` and `run` are set for a saga.

    `seconds_left` is how long the lock outlasts a holder that stops sending heartbeats. `version`
    changes with the fencing token, so with every acquisition.
    """

    name: str
    holder: str
    member: MemberId
    run: str
    since_ms: int
    token: int
    seconds_left: float | None
    version: str
    waiting: Sequence[LockWaiterView]
    saga: str = ""


async def list_held_locks(log: Log, members: Membership) -> list[LockView]:
    """Return all held locks by name. Locks of dead processes and finished sagas count as free."""
    views: list[LockView] = []
    after = ""
    alive = await members.alive()
    holders: dict[MemberId, Heartbeat | None] = dict(alive)
    while True:
        page = await log.attempts(LOCKS, after, PAGE_SIZE)
        for name, held in page.items():
            if not held.timeout_ms:
                continue
            if held.member not in holders and acquire.holder_to_run(held.member) is None:
                holders[held.member] = await members.find_holder(held.member)
            if (
                view := await _build_view(log, alive, name, held, holders.get(held.member))
            ) is not None:
                views.append(view)
        if len(page) < PAGE_SIZE:
            return views
        after = list(page)[-1]


async def _build_view(
    log: Log,
    alive: Mapping[MemberId, Heartbeat],
    name: str,
    held: KeyAttempt,
    heartbeat: Heartbeat | None,
) -> LockView | None:
    run = acquire.holder_to_run(held.member)
    if (
        heartbeat is not None
        and held.member not in alive
        and not acquire.seconds_remaining(held, heartbeat.clock_ms)
    ):
        return None  # the holder is unresponsive and its TTL has expired
    saga = None if run is None else await acquire.find_holding_saga(log, run)
    if run is not None and saga is not None:
        holder = acquire.describe_saga_holder(saga, run)
    elif heartbeat is not None:
        holder = _format_process(heartbeat)
    else:
        return None
    since_ms = id_time_ms(held.transaction)
    return LockView(
        name=name,
        holder=holder,
        saga=saga or "",
        member=held.member,
        run=run or "",
        since_ms=since_ms,
        token=since_ms,
        seconds_left=None
        if heartbeat is None
        else acquire.seconds_remaining(held, heartbeat.clock_ms),
        version=held.transaction,
        waiting=[
            LockWaiterView(
                member, _format_process(waiter_heartbeat), waiter_heartbeat.awaited_locks[name]
            )
            for member, waiter_heartbeat in alive.items()
            if name in waiter_heartbeat.awaited_locks
        ],
    )


def _format_process(heartbeat: Heartbeat) -> str:
    return f"process {heartbeat.process} of {heartbeat.host}"


async def force_release(log: Log, view: LockView) -> bool:
    """Release a lock, aborting its holder's transactions under it; False if it changed hands."""
    held = (await log.read_key(Claim(LOCKS, view.name))).attempt
    if held is None or held.transaction != view.version:
        return False
    return await acquire.try_release(log, view.name, held)
