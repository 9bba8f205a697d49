"""Operator actions on members: drain and resume."""

from __future__ import annotations

import asyncio

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.members.base import DrainOrder, Heartbeat
from syncpoint.coordinator.model import MemberId
from syncpoint.coordinator.server.acting import ActionRequest, validate_reason
from syncpoint.coordinator.server.answers import ActionResult
from syncpoint.coordinator.server.problems import HTTPProblem, version_conflict

CONFIRM_TIMEOUT = 10.0
"""How long to wait for a member to confirm an order; most do within two seconds."""
POLL_INTERVAL = 0.1


async def send_drain_order(
    coordinator: Coordinator, text: str, request: ActionRequest, by: str, *, drains: bool
) -> ActionResult:
    """Publish a drain or resume order in this daemon's heartbeat and wait for confirmation."""
    reason, member = validate_reason(request.reason), MemberId(text)
    engine = coordinator.engine()
    alive = await engine.read_members()
    heartbeat = alive.get(member)
    if heartbeat is None:
        raise HTTPProblem(404, f"member {member} is not alive", "check the list of members")
    if str(heartbeat.obeys.number) != request.version:
        raise version_conflict(f"member {member}", str(heartbeat.obeys.number))
    _check_order_has_effect(member, heartbeat, drains)
    if request.dry_run:
        others = [other for name, other in alive.items() if name != member]
        return ActionResult(dry_run=True, said=_describe_dry_run(member, heartbeat, others, drains))
    order = DrainOrder(heartbeat.obeys.number + 1, drains, by, reason, now_ms())
    engine.drain_state.issued_orders[member] = order
    try:
        async with asyncio.timeout(CONFIRM_TIMEOUT):
            while heartbeat.obeys.number < order.number:
                await asyncio.sleep(POLL_INTERVAL)
                heartbeat = (await engine.read_members()).get(member)
                if heartbeat is None:
                    raise HTTPProblem(
                        409,
                        f"member {member} has exited or is unresponsive, and has not confirmed "
                        "the order",
                        "check the list of members, and repeat the order if it returns",
                    )
    except TimeoutError:
        pending = f"member {member} has not confirmed yet: the order stays active while both run"
        return ActionResult(dry_run=False, said="", left=pending)
    if heartbeat.obeys != order:
        raise version_conflict(f"member {member}", str(heartbeat.obeys.number))
    message = f"is draining, with {heartbeat.working} transactions left to finish"
    return ActionResult(
        dry_run=False, said=f"member {member} {message if drains else 'begins transactions again'}"
    )


def _check_order_has_effect(member: MemberId, heartbeat: Heartbeat, drains: bool) -> None:
    if heartbeat.is_daemon:
        raise HTTPProblem(
            409,
            f"member {member} is a daemon, which begins no transactions",
            "stop its process: others recover in its place",
        )
    if heartbeat.obeys.drains == drains:
        how = "is drained" if drains else "begins transactions"
        raise HTTPProblem(409, f"member {member} {how} already", "there is nothing to do")


def _describe_dry_run(
    member: MemberId, heartbeat: Heartbeat, others: list[Heartbeat], drains: bool
) -> str:
    if not drains:
        return f"member {member} would begin transactions again"
    serving = sum(not (other.is_daemon or other.obeys.drains) for other in others)
    return (
        f"member {member} would reject new transactions and finish its {heartbeat.working} running "
        f"transactions. {serving or 'No'} other members would keep accepting new ones"
    )
