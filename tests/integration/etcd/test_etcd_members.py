"""Members in etcd that are killed, paused, forked, or cut off all together."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.members.base import Heartbeat, Membership
from syncpoint.coordinator.members.detector import MIN_FAILURE_TIMEOUT
from syncpoint.coordinator.model import MemberId
from syncpoint.coordinator.runtime.scheduling import stop_tasks
from syncpoint.coordinator.stores.operations import Get
from tests.support.servers.etcd import connected, new_prefix
from tests.support.servers.signals import suspend_process
from tests.support.waiting import until

ONE, OTHER = MemberId("00000000000000a1"), MemberId("00000000000000a2")
FIRST = Heartbeat(clock_ms=1_000, count=1)

JOIN = """
import asyncio, os, sys
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.log import open_log

async def main():
    members = open_log(sys.argv[1])[1]
    await members.join(sys.argv[2], Heartbeat(1, 1))
    if os.fork() == 0:
        try:
            await members.send_heartbeat(Heartbeat(2, 2))
        except ConfigurationError as error:
            print(error, flush=True)
        await members.leave()
        os._exit(0)
    await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


@pytest.fixture
def url(etcd: EmbeddedEtcd) -> str:
    return etcd.url(new_prefix())


@pytest.fixture
async def watcher(url: str) -> AsyncIterator[Membership]:
    members = open_log(url)[1]
    await members.join(ONE, FIRST)
    yield members
    await members.leave()


@pytest.fixture
def process(url: str, watcher: Membership) -> Iterator[subprocess.Popen[str]]:
    """Another member, which has left a forked copy of itself behind."""
    with subprocess.Popen(
        [sys.executable, "-W", "ignore", "-c", JOIN, url, OTHER],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=Path(__file__).parents[3],
    ) as process:
        assert process.stdout is not None
        assert "after the fork" in process.stdout.readline()
        yield process
        process.kill()


async def until_it_sees(members: Membership, expected: set[MemberId]) -> None:
    async def sees() -> bool:
        with suppress(LogUnavailable):
            return set(await members.alive()) == expected
        return False

    await until(sees)


async def test_killed_member_is_detected_and_its_key_deleted(
    process: subprocess.Popen[str], watcher: Membership, url: str
) -> None:
    await until_it_sees(watcher, {ONE, OTHER})
    process.kill()
    newcomer = open_log(url)[1]
    assert OTHER not in await newcomer.alive(), "a new observer waits for a heartbeat"
    await until_it_sees(watcher, {ONE})
    async with connected(url) as client:
        start = f"{client.url.prefix}/member/".encode()

        async def is_deleted() -> bool:
            return (await client.get(Get(start, start[:-1] + b"0"))).count <= 1

        await until(is_deleted)


async def test_paused_member_rejoins(process: subprocess.Popen[str], watcher: Membership) -> None:
    await until_it_sees(watcher, {ONE, OTHER})
    suspend_process(process.pid)
    await until_it_sees(watcher, {ONE})
    process.send_signal(signal.SIGCONT)
    await until_it_sees(watcher, {ONE, OTHER})


@pytest.mark.parametrize("etcd_is", ["paused", "killed"])
async def test_etcd_outage_declares_no_member_dead(
    etcd_is: str, process: subprocess.Popen[str], watcher: Membership, etcd: EmbeddedEtcd
) -> None:
    """The watcher counts silence only when it writes, so the test makes each of its writes."""
    await stop_tasks([watcher._keepalive_task])

    async def sends_heartbeat() -> bool:
        with suppress(LogUnavailable):
            await watcher.send_heartbeat(FIRST)
            return True
        return False

    async def sees_other() -> bool:
        with suppress(LogUnavailable):
            return OTHER in await watcher.alive()
        return False

    await until(sees_other)
    suspend_process(process.pid)  # so that no heartbeat of its own can save it
    stop: dict[str, Callable[[], None]] = {"paused": etcd[0].pause, "killed": etcd[0].kill}
    clock = asyncio.get_running_loop().time
    stop[etcd_is]()
    started = clock()
    assert not await sends_heartbeat()
    await until(lambda: clock() > started + 2 * MIN_FAILURE_TIMEOUT)  # beyond any member's timeout
    etcd[0].resume()
    await asyncio.to_thread(etcd.start)
    await until(sends_heartbeat)
    other = watcher._rounds.detector._members[OTHER]
    assert other.silent_seconds == 0 and not other.is_dead
    await until(sees_other)

    async def other_has_written() -> bool:
        await sees_other()
        return watcher._rounds.detector._members[OTHER].pair != other.pair

    process.send_signal(signal.SIGCONT)
    await until(other_has_written)
