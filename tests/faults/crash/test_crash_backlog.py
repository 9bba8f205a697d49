"""Recovery of many in-doubt branches uses bounded resources.

Half of the transactions are decided. Recovery reads the log in pages and stays within its
connection pool.
"""

from __future__ import annotations

import secrets
import signal

import pytest

from tests.faults.crash.harness import CrashHarness
from tests.faults.crash.process import AMOUNT, POOL_SIZE, Plan
from tests.support.marks import long
from tests.support.servers.postgres import sessions
from tests.support.waiting import until

OWN_CONNECTIONS = 4
"""The connections that a participant uses for phase two, in addition to its pool."""
PAGE = 10


async def leave_in_doubt(harness: CrashHarness, plan: Plan, processes: int, each: int) -> list[str]:
    """Kill `processes` processes with `each` transactions in doubt, and return their accounts."""
    name = secrets.token_hex(3)
    account_ids = [f"{name}-{number}" for number in range(processes * each)]
    harness.open_accounts(account_ids)
    for first in range(0, len(account_ids), each):
        many = tuple(account_ids[first : first + each])
        crowd = await harness.nursery.start(
            Plan(role="crowd", log=plan.log, many=many, **harness.direct)
        )
        assert await crowd.ended() == -signal.SIGKILL, harness.nursery.errors()
        assert crowd.tagged_lines("reached")
    return account_ids


@pytest.mark.long
@pytest.mark.parametrize(
    ("who", "processes"), [("recover", 2), ("sweeper", 1), long("recover", 5), long("sweeper", 2)]
)
async def test_recovery_drains_backlog_with_bounded_connections(
    crash_harness: CrashHarness, who: str, processes: int
) -> None:
    log = f"sqlite:///{crash_harness.folder / secrets.token_hex(4)}.db"
    plan = Plan(log=log, role=who, page=PAGE, **crash_harness.direct)
    account_ids = await leave_in_doubt(crash_harness, plan, processes, each=30)
    branches = sum(len(gids) for gids in crash_harness.prepared().values())
    assert branches == 2 * len(account_ids)
    # The backends of the killed processes exit asynchronously and must not count as recovery's.
    await until(lambda: not any(map(sessions, crash_harness.direct.values())))

    config = str(crash_harness.config(log, plan.timeout))
    process = await crash_harness.nursery.start(
        Plan(log=log, role=who, page=PAGE, config=config, **crash_harness.direct)
    )
    counts = []

    def sample_until_recovered() -> bool:
        counts.extend(map(sessions, crash_harness.direct.values()))
        return not any(crash_harness.prepared().values())

    await until(sample_until_recovered)
    if who == "sweeper":  # `syncpoint recover` ends by itself
        process.go_on()
    await process.ended()

    assert 0 < max(counts) <= POOL_SIZE + OWN_CONNECTIONS
    if who == "recover":
        assert process.tagged_lines("exit") == ["0"], process.lines
        half = len(account_ids) // 2
        assert f"{half} committed, {half} rolled back, 0 still in doubt" in "".join(process.lines)
    assert crash_harness.balance_changes(account_ids) == ([-AMOUNT, 0], [AMOUNT, 0])
