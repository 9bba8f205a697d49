"""Recovery of hundreds of in-doubt branches uses bounded resources.

Half of the transactions are decided. Recovery reads the log in pages and stays within its
connection pool. The rate is printed but not checked.
"""

from __future__ import annotations

import asyncio
import secrets
import signal
import time

import pytest

from tests.faults.crash.harness import CrashHarness
from tests.faults.crash.invariants import OPENING_BALANCE
from tests.faults.crash.process import AMOUNT, POOL_SIZE, Plan
from tests.support.servers.postgres import query, sessions

OWN_CONNECTIONS = 4
"""The connections that a participant uses for phase two, in addition to its pool."""
PAGE = 20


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


@pytest.mark.parametrize(
    ("who", "processes"), [("recover", 5), ("sweeper", 2)], ids=["syncpoint recover", "a service"]
)
async def test_recovery_drains_backlog_with_bounded_connections(
    crash_harness: CrashHarness, who: str, processes: int, capsys: pytest.CaptureFixture[str]
) -> None:
    log = f"sqlite:///{crash_harness.folder / secrets.token_hex(4)}.db"
    plan = Plan(log=log, role=who, page=PAGE, **crash_harness.direct)
    account_ids = await leave_in_doubt(crash_harness, plan, processes, each=30)
    branches = sum(len(gids) for gids in crash_harness.prepared().values())
    assert branches == 2 * len(account_ids)
    # The backends of the killed processes exit asynchronously and must not count as recovery's.
    async with asyncio.timeout(60):
        while any(sessions(url) for url in crash_harness.direct.values()):
            await asyncio.sleep(0.01)

    config = str(crash_harness.config(log, plan.timeout))
    started = time.monotonic()
    process = await crash_harness.nursery.start(
        Plan(log=log, role=who, page=PAGE, config=config, **crash_harness.direct)
    )
    max_sessions = 0
    while any(crash_harness.prepared().values()):
        assert time.monotonic() < started + 60
        max_sessions = max(max_sessions, *(sessions(url) for url in crash_harness.direct.values()))
        await asyncio.sleep(0.01)
    seconds = time.monotonic() - started
    if who == "sweeper":  # `syncpoint recover` ends by itself
        process.go_on()
    await process.ended()
    with capsys.disabled():
        print(
            f"\n{who}: {branches} branches in {seconds:.2f} s, at most {max_sessions} connections"
        )

    assert 0 < max_sessions <= POOL_SIZE + OWN_CONNECTIONS
    if who == "recover":
        assert process.tagged_lines("exit") == ["0"], process.lines
        half = len(account_ids) // 2
        assert f"{half} committed, {half} rolled back, 0 still in doubt" in "".join(process.lines)
    assert balance_changes(crash_harness, account_ids) == ([-AMOUNT, 0], [AMOUNT, 0])


def balance_changes(harness: CrashHarness, account_ids: list[str]) -> tuple[list[int], list[int]]:
    """Return each database's distinct balance changes, and assert that the two sides match."""
    names = ", ".join(f"'{account}'" for account in account_ids)
    statement = f"SELECT id, balance FROM account WHERE id IN ({names})"
    changed = [
        {account: int(str(balance)) - OPENING_BALANCE for account, balance in query(url, statement)}
        for url in harness.direct.values()
    ]
    assert all(changed[0][account] == -changed[1][account] for account in account_ids)
    assert sum(change != 0 for change in changed[0].values()) == len(account_ids) // 2, changed
    return sorted(set(changed[0].values())), sorted(set(changed[1].values()), reverse=True)
