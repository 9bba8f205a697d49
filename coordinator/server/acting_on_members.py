"""Operator actions on members: drain and resume."""

from __future__ import annotations

import asyncio

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.members.base import Beat, DrainOrder
from syncpoint.coordinator.model import MemberId
from syncpoint.coordinator.server.acting import Ask, checked_reason
from syncpoint.coordinator.server.answers import Done
from syncpoint.coordinator.server.problems import Problem, changed

ANSWER_SECONDS = 10.0
"""How long to wait for a member to confirm an order; most do within two seconds."""
LOOK_SECONDS = 0.1


async def give_order(
    coordinator: Coordinator, text: str, request: Ask, by: str, *, drains: bool
) -> Done:
    """Publish a drain or resume order in this daemon's heartbeat and wait for confirmation."""
    reason, member = checked_reason(request.reason), MemberId(text)
    engine = coordinator.engine()
    alive = await engine.alive()
    heartbeat = alive.get(member)
    if heartbeat is None:
        raise Problem(404, f"member {member} is not alive", "check the list of members")
    if str(heartbeat.obeys.number) != request.version:
        raise changed(f"member {member}", str(heartbeat.obeys.number))
    _refuse_what_changes_nothing(member, heartbeat, drains)
    if request.dry_run:
        others = [other for name, other in alive.items() if name != member]
        return Done(dry_run=True, said=_would(member, heartbeat, others, drains))
    order = DrainOrder(heartbeat.obeys.number + 1, drains, by, reason, now_ms())
    engine.duty.given[member] = order
    try:
        async with asyncio.timeout(ANSWER_SECONDS):
            while heartbeat.obeys.number < order.number:
                await asyncio.sleep(LOOK_SECONDS)
                heartbeat = (await engine.alive()).get(member)
                if heartbeat is None:
                    raise Problem(
                        409,
                        f"member {member} has exited or is unresponsive, and has not confirmed "
                        "the order",
                        "check the list of members, and repeat the order if it returns",
                    )
    except TimeoutError:
        pending = f"member {member} has not confirmed yet: the order stays active while both run"
        return Done(dry_run=False, said="", left=pending)
    if heartbeat.obeys != order:
        raise changed(f"member {member}", str(heartbeat.obeys.number))
    message = f"is draining, with {heartbeat.working} transactions left to finish"
    return Done(
        dry_run=False, said=f"member {member} {message if drains else 'begins transactions again'}"
    )


def _refuse_what_changes_nothing(member: MemberId, heartbeat: Beat, drains: bool) -> None:
    if heartbeat.is_daemon:
        raise Problem(
            409,
            f"member {member} is a daemon, which begins no transactions",
            "stop its process: others recover in its place",
        )
    if heartbeat.obeys.drains == drains:
        how = "is drained" if drains else "begins transactions"
        raise Problem(409, f"member {member} {how} already", "there is nothing to do")


def _would(member: MemberId, heartbeat: Beat, others: list[Beat], drains: bool) -> str:
    if not drains:
        return f"member {member} would begin transactions again"
    serving = sum(not (other.is_daemon or other.obeys.drains) for other in others)
    return (
        f"member {member} would reject new transactions and finish its {heartbeat.working} running "
        f"transactions. {serving or 'No'} other members would keep accepting new ones"
    )
