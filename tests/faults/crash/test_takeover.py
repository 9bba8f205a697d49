"""Daemons promptly recover a killed coordinator's branches."""

from __future__ import annotations

import pytest

from tests.faults.crash.harness import CrashHarness
from tests.faults.torture.takeover import daemons_on, kill_one, percentile
from tests.support.marks import long
from tests.support.servers.clusters import new_logs


@pytest.mark.parametrize(
    ("store", "daemons", "transactions"), [("postgresql", 1, 10), long("etcd", 2, 40)]
)
async def test_daemons_recover_branches_of_killed_coordinator(
    crash_harness: CrashHarness, store: str, daemons: int, transactions: int
) -> None:
    with new_logs(store, crash_harness.servers[0]) as new_log:
        log = new_log()
        with daemons_on(log, crash_harness, daemons):
            takeover = await kill_one(crash_harness, log, transactions)
    assert 0 < takeover.first <= takeover.last


def test_percentile_rounds_up() -> None:
    seconds = [float(number) for number in range(20, 0, -1)]
    assert [percentile(seconds, 50), percentile(seconds, 99), percentile(seconds[:1], 99)] == [
        10,
        20,
        20,
    ]
