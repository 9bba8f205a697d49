"""A killed member is found dead without its timeout, and a stopped one is not, on real logs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.members import detector
from syncpoint.coordinator.members.base import Heartbeat, drop_disconnected
from syncpoint.coordinator.members.detector import MIN_FAILURE_TIMEOUT
from syncpoint.coordinator.model import MemberId
from tests.support.marks import long
from tests.support.servers.clusters import shared_log
from tests.support.servers.signals import suspend_process
from tests.support.waiting import until

WATCHER, OTHER = MemberId("a" * 16), MemberId("b" * 16)

# Its timeout is an hour, so that only other evidence can end it.
MEMBER = """
import asyncio, sys
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.members.base import Heartbeat
async def main(url, member, evidence):
    members = open_log(url)[1]
    if evidence == "connection":
        members._origin = (1, "another machine")
    await members.join(member, Heartbeat(1, 1, failure_detection_timeout=3600.0))
    await asyncio.to_thread(sys.stdin.read)
asyncio.run(main(*sys.argv[1:]))
"""


def start_member(url: str, evidence: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-c", MEMBER, url, OTHER, evidence]
    return subprocess.Popen(command, cwd=Path(__file__).parents[3], stdin=subprocess.PIPE)


@pytest.mark.parametrize(
    ("store", "evidence"),
    [
        ("postgresql", "connection"),
        long("paxos", "connection"),
        long("etcd", "process"),
    ],
)
async def test_stopped_member_lives_and_killed_one_is_dead(
    store: str, evidence: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(detector, "RECONNECT_SHARE", 0.0)
    url = shared_log(store, request)
    watcher = open_log(url)[1]
    await watcher.join(WATCHER, Heartbeat(1, 1))
    with start_member(url, evidence) as process:

        def has_been_silent() -> bool:
            observed = watcher._rounds.detector._members[OTHER]
            return observed.overdue_seconds > 1.5 * MIN_FAILURE_TIMEOUT

        def is_listed() -> bool:
            return OTHER in drop_disconnected(watcher._rounds.detector.heartbeats())

        def is_gone() -> bool:
            for observed in watcher._rounds.detector.suspects:
                observed.predates_outage = False  # a slow machine can time a write out
            return not is_listed()

        try:
            await until(is_listed)
            suspend_process(process.pid)
            await until(has_been_silent)
            assert is_listed()
            process.kill()
            await until(is_gone)
        finally:
            process.kill()
            await watcher.leave()
