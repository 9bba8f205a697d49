"""Daemons promptly recover a killed coordinator's branches."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from tests.faults.crash.harness import CrashHarness
from tests.faults.torture.takeover import daemons_on, kill_one, percentile
from tests.support.servers.etcd import new_prefix


async def test_daemons_recover_branches_of_killed_coordinator(
    crash_harness: CrashHarness, etcd_three: EmbeddedEtcd, capsys: pytest.CaptureFixture[str]
) -> None:
    log = etcd_three.url(new_prefix())
    with daemons_on(log, crash_harness, daemons=2):
        takeover = await kill_one(crash_harness, log, transactions=40)
    with capsys.disabled():
        print(f"\nfirst branch after {takeover.first:.2f} s, last after {takeover.last:.2f} s")
    assert 0 < takeover.first <= takeover.last


def test_percentile_rounds_up() -> None:
    seconds = [float(number) for number in range(20, 0, -1)]
    assert [percentile(seconds, 50), percentile(seconds, 99), percentile(seconds[:1], 99)] == [
        10,
        20,
        20,
    ]
