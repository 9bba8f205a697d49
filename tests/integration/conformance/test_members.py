"""Membership conformance for every implementation, and process death with file membership."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from syncpoint.coordinator.errors import LogFull, LogUnavailable, ProtocolError
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.members.base import (
    DrainOrder,
    Heartbeat,
    InFlightTransaction,
    Membership,
)
from syncpoint.coordinator.members.duties import HOLDERS
from syncpoint.coordinator.members.files import FileMembership
from syncpoint.coordinator.members.kv import KVMembership
from syncpoint.coordinator.members.memory import MemoryMembership
from syncpoint.coordinator.model import MemberId, TransactionId
from syncpoint.coordinator.stores.operations import Delete, Get, KVTransaction, Put
from syncpoint.coordinator.stores.postgresql.session import StoreSession
from tests.support.servers.clusters import STORES, shared_log
from tests.support.uvloop_reruns import long_on_uvloop
from tests.support.waiting import PATIENCE, until

pytestmark = long_on_uvloop

ONE, OTHER = MemberId("00000000000000a1"), MemberId("00000000000000a2")
TRANSACTION = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")
FIRST = Heartbeat(clock_ms=1_000, count=1)
SECOND = Heartbeat(
    1_500, 2, (InFlightTransaction(TRANSACTION, 28.5, "preparing", ("orders", "stock")),)
)


def heartbeat_fields(heartbeat: Heartbeat) -> tuple[int, int, tuple[InFlightTransaction, ...]]:
    return heartbeat.clock_ms, heartbeat.count, tuple(heartbeat.in_flight)


def names_in(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir()}


def clean(directory: Path) -> None:
    for path in directory.iterdir():
        path.unlink()
    directory.rmdir()


async def has_seen_all_changes(member: Membership, count: int) -> bool:
    """Return True if the member reports no changes. Otherwise read the `count` members again."""
    if not member.has_changes():
        return True
    assert len(await member.alive()) == count
    return False


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "log.db.members"


@pytest.fixture(params=["local", "files", *STORES])
async def make(
    request: pytest.FixtureRequest, directory: Path
) -> AsyncIterator[Callable[[], Membership]]:
    """Return a factory for members of one cluster, which all leave at teardown."""
    table: dict[MemberId, Heartbeat] = {}
    waits: dict[MemberId, bytes] = {}
    created: list[Membership] = []
    if request.param in STORES:
        url = shared_log(request.param, request)
    kinds: dict[str, Callable[[], Membership]] = {
        "local": lambda: MemoryMembership(table, waits),
        "files": lambda: FileMembership(directory),
    }

    def make_one() -> Membership:
        created.append(kinds.get(request.param, lambda: open_log(url)[1])())
        return created[-1]

    yield make_one
    for member in created:
        await member.leave()


async def test_members_see_each_other_and_latest_heartbeat(make: Callable[[], Membership]) -> None:
    one, other = make(), make()
    assert await one.alive() == {}
    await one.join(ONE, FIRST)
    await other.join(OTHER, FIRST)
    await one.send_heartbeat(SECOND)
    for members in (one, other):
        alive = await members.alive()
        assert {name: heartbeat_fields(heartbeat) for name, heartbeat in alive.items()} == {
            ONE: heartbeat_fields(SECOND),
            OTHER: heartbeat_fields(FIRST),
        }
    await one.send_heartbeat(FIRST)
    assert heartbeat_fields((await other.alive())[ONE]) == heartbeat_fields(FIRST), (
        "a shorter heartbeat leaves no trailing data"
    )


async def test_member_can_leave_and_rejoin(make: Callable[[], Membership]) -> None:
    one, other = make(), make()
    await one.leave()
    await one.join(ONE, FIRST)
    await other.join(OTHER, FIRST)
    await one.leave()
    await one.leave()
    assert set(await other.alive()) == {OTHER}
    await one.join(MemberId("00000000000000a3"), FIRST)
    assert set(await other.alive()) == {OTHER, "00000000000000a3"}


async def test_heartbeat_requires_exactly_one_join(make: Callable[[], Membership]) -> None:
    one = make()
    with pytest.raises(ProtocolError):
        await one.send_heartbeat(FIRST)
    await one.join(ONE, FIRST)
    with pytest.raises(ProtocolError):
        await one.join(OTHER, FIRST)
    assert set(await one.alive()) == {ONE}


async def test_has_changes_reports_joins_orders_and_leaves(make: Callable[[], Membership]) -> None:
    one, other = make(), make()
    order = DrainOrder(1, True, "ann", "a new release")
    await one.join(ONE, FIRST)

    async def sees(alive: set[MemberId]) -> bool:
        return set(await one.alive()) == alive

    async def until_change(alive: set[MemberId]) -> None:
        await until(one.has_changes)
        await until(lambda: sees(alive))
        if not isinstance(one, MemoryMembership):
            await until(lambda: has_seen_all_changes(one, len(alive)))

    await until_change({ONE})
    await other.join(OTHER, FIRST)
    await until_change({ONE, OTHER})
    await other.send_heartbeat(Heartbeat(2, 2, orders={ONE: order}))
    await until(one.has_changes)
    assert (await one.alive())[OTHER].orders == {ONE: order}
    await other.send_heartbeat(SECOND)
    await until_change({ONE, OTHER})
    await other.leave()
    await until_change({ONE})


async def test_duty_has_holders_and_passes_on_when_they_leave(
    make: Callable[[], Membership],
) -> None:
    members = [make() for _ in range(HOLDERS + 1)]
    for number, member in enumerate(members):
        await member.join(MemberId(f"{number:016x}"), Heartbeat(1, 1, offers=("sweep",)))

    async def holds(member: Membership) -> bool:
        return (await member.next_assignment()).ranks.get("sweep", 0) < HOLDERS

    async def only_announces(member: Membership) -> bool:
        return not (await member.next_assignment()).is_watcher and not await holds(member)

    *oldest, youngest = members
    if isinstance(youngest, KVMembership):
        await until(partial(only_announces, youngest))
    assert len(await youngest.alive()) == len(members)
    for member in oldest:
        await until(partial(holds, member))
        await member.leave()
    await until(partial(holds, youngest))


async def test_waits_are_replaced_withdrawn_and_gone_after_leaving(
    make: Callable[[], Membership],
) -> None:
    one, other = make(), make()
    with pytest.raises(ProtocolError):
        await one.publish_waits(b"early")
    await one.join(ONE, FIRST)
    assert await one.read_waits() == {}
    await one.publish_waits(b"")
    await other.join(OTHER, FIRST)
    await one.publish_waits(b"one")
    for report in (bytes(range(256)) * 400, b"\0short"):
        await other.publish_waits(report)
        assert await one.read_waits() == {OTHER: report}
    assert await make().read_waits() == {ONE: b"one", OTHER: b"\0short"}
    assert set(await one.alive()) == {ONE, OTHER}
    await other.publish_waits(b"")
    assert await one.read_waits() == {}
    await one.leave()
    await one.join(ONE, FIRST)
    assert await one.read_waits() == await other.read_waits() == {}


@pytest.mark.parametrize("make", STORES, indirect=True)
async def test_waits_of_dead_member_are_deleted_and_those_of_live_one_restored(
    make: Callable[[], KVMembership],
) -> None:
    one = make()
    await one.join(ONE, FIRST)
    await one.publish_waits(b"one")
    store, own, dead = one._rounds.store, one._waits + ONE.encode(), one._waits + OTHER.encode()
    assert store is not None
    await store.perform(KVTransaction(then=(Delete(own), Put(dead, b"left behind"))))
    assert await one.read_waits() == {}
    stored = await store.get(Get(one._waits, one._waits[:-1] + b"0"))
    assert {pair.key: pair.value for pair in stored.pairs} == {own: b"one"}


@pytest.mark.parametrize("make", ["postgresql"], indirect=True)
async def test_heartbeat_is_one_query_on_postgresql(
    make: Callable[[], KVMembership], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, messages, query = make(), [], StoreSession.query

    async def record(self: StoreSession, message: str, *arguments: Any) -> Any:
        messages.append(message)
        return await query(self, message, *arguments)

    monkeypatch.setattr(StoreSession, "query", record)
    await one.join(ONE, FIRST)
    write = next(message for message in messages if "put AS (INSERT" in message)
    commands = [statement.split()[0] for statement in write.removesuffix("; ").split("; ")]
    assert [command for command in commands if command != "SET"] == ["PREPARE", "EXECUTE"]


async def test_wait_files_of_dead_member_are_deleted_without_a_rescan(directory: Path) -> None:
    one = FileMembership(directory)
    await one.join(ONE, FIRST)
    await one.publish_waits(b"first")
    changed_ns = os.stat(directory).st_mtime_ns
    for name in (OTHER, f"{OTHER}.new", "notes.txt"):
        (directory / "waits" / name).write_bytes(b"left behind")
    await one.publish_waits(b"second")
    assert await one.read_waits() == {}
    assert names_in(directory / "waits") == {ONE, "notes.txt"}
    assert os.stat(directory).st_mtime_ns == changed_ns


JOIN_AND_WAIT = """
import asyncio, sys
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.members.files import FileMembership
async def main():
    members = FileMembership(sys.argv[1])
    await members.join(sys.argv[2], Heartbeat(1, 1))
    print("joined", flush=True)
    sys.stdin.read()
asyncio.run(main())
"""

FORK = """
import asyncio, os, sys
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.members.files import FileMembership
members = FileMembership(sys.argv[1])
asyncio.run(members.join(sys.argv[2], Heartbeat(1, 1)))
if os.fork() == 0:
    try:
        asyncio.run(members.send_heartbeat(Heartbeat(2, 2)))
    except ConfigurationError as error:
        print(error, flush=True)
    asyncio.run(members.leave())
    sys.stdin.read()
    os._exit(0)
sys.stdin.readline()
os._exit(0)
"""


def start(script: str, directory: Path, member: MemberId) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-W", "ignore", "-c", script, str(directory), member],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=Path(__file__).parents[3],
    )


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline()


async def test_killed_member_is_removed_immediately(directory: Path) -> None:
    watcher = FileMembership(directory)
    with start(JOIN_AND_WAIT, directory, ONE) as process:
        assert read_line(process) == "joined\n"
        assert set(await watcher.alive()) == {ONE}
        process.kill()
        process.wait()
        assert await watcher.alive() == {}
        assert names_in(directory) == set()


async def test_each_file_member_probes_one_other(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Many idle processes then cost as little as a few, and each death is seen immediately."""
    names = [MemberId(f"{number:016x}") for number in range(0, 40, 2)]
    members = [FileMembership(directory) for _ in names]
    for member, name in zip(members, names, strict=True):
        await member.join(name, FIRST)
    killed = MemberId(f"{7:016x}")
    with start(JOIN_AND_WAIT, directory, killed) as process:
        assert read_line(process) == "joined\n"
        for member in members:
            await until(partial(has_seen_all_changes, member, 21))
        probed: list[str] = []
        probe = FileMembership._probe

        def note(self: FileMembership, path: Path) -> Heartbeat | None:
            probed.append(path.name)
            return probe(self, path)

        monkeypatch.setattr(FileMembership, "_probe", note)
        assert [member.has_changes() for member in members].count(True) == 0
        assert len(probed) == len(members) and len(set(probed)) == len(members)
        process.kill()
        process.wait()
        assert [member.has_changes() for member in members].count(True) >= 1
        assert all(member.has_changes() for member in members), (
            "the member that detected the death removed the file"
        )


async def test_forked_child_cannot_heartbeat_or_keep_parent_alive(directory: Path) -> None:
    watcher = FileMembership(directory)
    with start(FORK, directory, ONE) as process:
        assert "after the fork" in read_line(process)
        assert set(await watcher.alive()) == {ONE}, "the child's copy did not leave for its parent"
        process.kill()
        process.wait()
        # The child is still running: it exits when we close its stdin.
        assert await watcher.alive() == {}
        assert process.stdin is not None
        process.stdin.close()


async def test_concurrent_probes_do_not_make_dead_member_look_alive(directory: Path) -> None:
    member = FileMembership(directory)
    await member.join(ONE, FIRST)
    (directory / OTHER).write_bytes(b"the rest of a dead one")
    watchers = [FileMembership(directory) for _ in range(8)]
    for _ in range(20):
        views = await asyncio.gather(*(asyncio.to_thread(member._scan) for member in watchers))
        assert [set(view) for view in views] == [{ONE}] * 8
    assert names_in(directory) == {ONE}


async def test_members_join_during_scans(directory: Path) -> None:
    names = [MemberId(f"{number:016x}") for number in range(40)]
    members = [FileMembership(directory) for _ in names]
    watcher = FileMembership(directory)

    async def poll() -> None:
        while set(await watcher.alive()) != set(names):
            await asyncio.sleep(0)

    polling = asyncio.ensure_future(poll())
    for member, name in zip(members, names, strict=True):
        await member.join(name, FIRST)
        await asyncio.sleep(0)
    await asyncio.wait_for(polling, PATIENCE)
    assert names_in(directory) == set(names)


async def test_leftover_join_file_is_removed(directory: Path) -> None:
    member = FileMembership(directory)
    await member.join(ONE, FIRST)
    (directory / ".joining-0000").touch()
    (directory / "notes.txt").touch()
    assert set(await member.alive()) == {ONE}
    assert names_in(directory) == {ONE, "notes.txt"}


async def test_torn_heartbeat_is_never_returned(directory: Path) -> None:
    member, watcher = FileMembership(directory), FileMembership(directory)
    await member.join(ONE, SECOND)
    assert heartbeat_fields((await watcher.alive())[ONE]) == heartbeat_fields(SECOND)
    content = (directory / ONE).read_bytes()
    for cut in range(len(content)):
        (directory / ONE).write_bytes(content[:cut] + b"\0" * (len(content) - cut))
        assert heartbeat_fields((await watcher.alive())[ONE]) == heartbeat_fields(SECOND), (
            "the last one seen is kept"
        )
        new_view = await FileMembership(directory).alive()
        assert set(new_view) == {ONE}, "its lock shows that it lives"
    await member.send_heartbeat(FIRST)
    assert heartbeat_fields((await watcher.alive())[ONE]) == heartbeat_fields(FIRST)


async def test_large_heartbeat(directory: Path) -> None:
    member = FileMembership(directory)
    many = Heartbeat(
        1, 1, tuple(InFlightTransaction(TRANSACTION, 1.0, "preparing") for _ in range(4_000))
    )
    await member.join(ONE, many)
    assert heartbeat_fields((await FileMembership(directory).alive())[ONE]) == heartbeat_fields(
        many
    )


async def test_heartbeat_reports_full_disk(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(descriptor: int, data: bytes, offset: int) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    member = FileMembership(directory)
    await member.join(ONE, FIRST)
    monkeypatch.setattr(os, "pwrite", write)
    with pytest.raises(LogFull, match=f"the disk of the members in {directory} is full"):
        await member.send_heartbeat(SECOND)
    monkeypatch.undo()
    await member.send_heartbeat(SECOND)
    assert heartbeat_fields((await FileMembership(directory).alive())[ONE]) == heartbeat_fields(
        SECOND
    )
    await member.leave()


async def test_heartbeat_recreates_removed_member_file(
    directory: Path,
) -> None:
    member, watcher = FileMembership(directory), FileMembership(directory)
    await member.join(ONE, FIRST)
    clean(directory)
    assert await watcher.alive() == {}
    await member.send_heartbeat(SECOND)
    assert heartbeat_fields((await watcher.alive())[ONE]) == heartbeat_fields(SECOND)
    await member.leave()
    assert names_in(directory) == set()


async def test_member_files_are_private_and_locked(directory: Path) -> None:
    member = FileMembership(directory)
    await member.join(ONE, FIRST)
    assert os.stat(directory).st_mode & 0o777 == 0o700
    assert os.stat(directory / ONE).st_mode & 0o777 == 0o600
    descriptor = os.open(directory / ONE, os.O_RDWR)
    with pytest.raises(BlockingIOError):
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(descriptor)


async def test_join_rejects_unusable_directory_and_invalid_id(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(LogUnavailable, match="cannot be reached"):
        await FileMembership(tmp_path / "file").join(ONE, FIRST)
    with pytest.raises(LogUnavailable):
        await FileMembership(tmp_path / "absent" / "members").join(ONE, FIRST)
    with pytest.raises(ProtocolError, match="sixteen"):
        await FileMembership(tmp_path / "members").join(MemberId("../escape"), FIRST)
