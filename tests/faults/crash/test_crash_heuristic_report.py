"""Crashes around the report of a branch that an operator rolled back after the decision.

The heuristic outcome must be reported exactly once, and the other branch must commit.
"""

from __future__ import annotations

import secrets
import signal

import pytest

from syncpoint import Coordinator
from tests.faults.crash.harness import CrashHarness
from tests.faults.crash.invariants import CaseState
from tests.faults.crash.process import Plan
from tests.support.marks import long


@pytest.mark.parametrize("point", ["report:before", "report:after", long("")])
async def test_manual_rollback_is_reported_once_despite_crash(
    crash_harness: CrashHarness, point: str
) -> None:
    account = secrets.token_hex(3)
    crash_harness.open_accounts([account])
    log = f"sqlite:///{crash_harness.folder / account}.db"
    plan = Plan(
        log=log, account=account, point=point, fate="kill", by_hand=True, **crash_harness.direct
    )
    service = await crash_harness.nursery.start(plan)
    service.go_on()
    code = await service.ended()
    if point:
        assert (code, service.tagged_lines("reached")) == (-signal.SIGKILL, [""])
    else:
        outcome = service.tagged_lines("told")[0]
        assert (code, outcome) == (0, f"heuristic {service.tagged_lines('id')[0]}"), (
            crash_harness.nursery.errors()
        )
    config = crash_harness.config(log, plan.timeout)
    command = await crash_harness.nursery.start(
        Plan(role="recover", log=log, config=str(config), **crash_harness.direct)
    )
    await command.ended()
    assert command.tagged_lines("exit") == ["4"], command.lines
    state = (await crash_harness.books(log, {account: service.tagged_lines("id")[0]}))[account]
    assert _is_as_reported(state), state
    assert await _incidents(log) == ["accounts heuristic rollback"]


def _is_as_reported(state: CaseState) -> bool:
    """Return whether only the ledger committed, and nothing is still prepared or locked."""
    moved = state.balance == {"accounts": 100, "ledger": 130}
    ended = state.prepared == {"accounts": [], "ledger": []} and not state.locked
    return moved and ended and state.verdict == "commit"


async def _incidents(log: str) -> list[str]:
    coordinator = Coordinator(log, cluster="crash")
    await coordinator.open(sweep=False)
    try:
        incidents = await coordinator._require_engine().log.incidents()
        return [f"{incident.participant} {incident.kind}" for incident in incidents]
    finally:
        await coordinator.close()
