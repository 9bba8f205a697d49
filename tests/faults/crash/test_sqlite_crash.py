"""The SQLite log under racing, killed, stopped and forked processes, and under disk failures."""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from pathlib import Path

import apsw
import pytest

from syncpoint import Coordinator, Sagas, TransactionAborted
from syncpoint.coordinator.errors import ConfigurationError, LogFull, LogUnavailable
from syncpoint.coordinator.log.base import LogIdentity, Proposal
from syncpoint.coordinator.log.sqlite import SQLiteLog, file
from syncpoint.coordinator.log.sqlite.lock_file import FileLock
from syncpoint.coordinator.model import ABORT
from syncpoint.participants.memory import Memory
from syncpoint.testing import FAST_SETTINGS
from tests.faults.crash.sqlite_process import (
    Process,
    commit,
    format_decision,
    get_decision,
    key,
    transaction_id,
)
from tests.integration.conformance.log_suite import assert_recorded
from tests.support.waiting import PATIENCE, until


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "log.db"


@pytest.fixture
async def log(path: Path) -> AsyncIterator[SQLiteLog]:
    log = SQLiteLog(path)
    await log.open()
    yield log
    await log.close()


def create(path: Path) -> LogIdentity:
    async def open_and_close() -> LogIdentity:
        log = SQLiteLog(path)
        identity = await log.open()
        await log.close()
        return identity

    return asyncio.run(open_and_close())


def race(mode: str, path: Path, count: int) -> dict[int, str]:
    """Race three processes for every number, assert one winner each, and return the results."""
    with ExitStack() as stack:
        racers = [stack.enter_context(Process(mode, path, name, count)) for name in "abc"]
        for racer in racers:
            assert racer.line() == "ready"
        for racer in racers:
            racer.go_on()
        views: dict[int, list[list[str]]] = {}
        winners = set()
        for name, racer in zip("abc", racers, strict=True):
            for line in racer.lines():
                number, decision, created = line.split()
                views.setdefault(int(number), []).append([decision, created])
                if created == "True":
                    winners.add(name)
    for reports in views.values():
        assert len(reports) == len(racers)
        assert len({decision for decision, _ in reports}) == 1, reports
        assert [created for _, created in reports].count("True") == 1, reports
    assert len(views) == count
    assert len(winners) > 1, "it was a race"
    return {number: reports[0][0] for number, reports in views.items()}


def test_racing_processes_agree_on_decisions(path: Path) -> None:
    identity = create(path)
    count = 1_500  # about a quarter of a second, so that the processes overlap
    decisions = race("race", path, count)
    assert "abort" in decisions.values()

    async def check() -> None:
        log = SQLiteLog(path)
        await log.open()
        for number in range(count):
            record = (await log.read(transaction_id(identity, number))).record
            assert record is not None and format_decision(record.decision) == decisions[number]
        await log.close()

    asyncio.run(check())


def test_racing_processes_agree_on_key_attempts(path: Path) -> None:
    create(path)
    names = race("names", path, 1_500)

    async def check() -> None:
        log = SQLiteLog(path)
        await log.open()
        for number, name in names.items():
            attempt = (await log.read_key(key(number))).attempt
            assert attempt is not None and chr(attempt.timeout_ms) == name
        await log.close()

    asyncio.run(check())


def test_acknowledged_decisions_survive_kill(path: Path) -> None:
    identity = create(path)
    rng = random.Random(7)
    acknowledged: list[int] = []
    for attempt in range(4):
        first = attempt * 10_000
        with Process("endless", path, first) as process:
            for _ in range(rng.randrange(1, 60)):
                acknowledged.append(int(process.line().split()[0]))
            process.kill()
            acknowledged += [
                int(line.split()[0]) for line in process.lines() if line.count(" ") == 1
            ]

    async def check() -> None:
        log = SQLiteLog(path)
        await log.open()
        for number in acknowledged:
            result = await log.propose(Proposal(transaction_id(identity, number), ABORT))
            assert format_decision(get_decision(result)) == "endless", number
        await log.close()

    asyncio.run(check())


@pytest.mark.parametrize("moment", ["before", "after"])
async def test_kill_before_or_after_commit_leaves_consistent_decision(
    path: Path, log: SQLiteLog, moment: str
) -> None:
    identity = await log.open()
    for number in range(3):
        with Process("once", path, number, "die", moment) as process:
            assert process.lines() == ["ready"]
        transaction = transaction_id(identity, number)
        again = Proposal(transaction, commit(identity.id, transaction, "once"))
        assert assert_recorded(await log.propose(again)).created == (moment == "before")
        assert (
            format_decision(get_decision(await log.propose(Proposal(transaction, ABORT)))) == "once"
        )


@pytest.fixture
def waiting(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Set when this process has found the lock of a log's file taken."""
    event = threading.Event()
    sleep = time.sleep

    def notify_and_sleep(seconds: float) -> None:
        event.set()
        sleep(seconds)  # timing: the lock's own pause

    monkeypatch.setattr("syncpoint.coordinator.log.sqlite.lock_file.time.sleep", notify_and_sleep)
    return event


async def test_file_lock_prevents_two_winners_when_sqlite_locks_vanish(
    path: Path, log: SQLiteLog, waiting: threading.Event
) -> None:
    identity = await log.open()
    with Process("once", path, 0, "drop", "hold") as process:
        assert [process.line(), process.line()] == ["ready", "holding"]
        proposal = Proposal(transaction_id(identity, 0), ABORT)
        proposing = asyncio.ensure_future(log.propose(proposal))
        assert await asyncio.to_thread(waiting.wait, PATIENCE)
        assert not proposing.done()
        process.go_on()
        assert process.line() == "once True"
        result = assert_recorded(await proposing)
        assert (format_decision(result.record.decision), result.created) == ("once", False)


async def test_two_processes_win_without_file_lock(
    path: Path, log: SQLiteLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A control: without the lock the bug occurs, so the previous test is not vacuous."""
    identity = await log.open()
    monkeypatch.setattr(FileLock, "acquire", lambda self, timeout_seconds: None)
    monkeypatch.setattr(FileLock, "release", lambda self: None)
    with Process("once", path, 0, "unguarded", "drop", "hold") as process:
        assert [process.line(), process.line()] == ["ready", "holding"]
        proposal = Proposal(transaction_id(identity, 0), ABORT)
        assert assert_recorded(await log.propose(proposal)).created
        process.go_on()
        assert process.line() == "once True", "both won"


async def test_file_lock_is_released_when_holder_dies(
    path: Path, log: SQLiteLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    identity = await log.open()
    proposal = Proposal(transaction_id(identity, 0), ABORT)
    with Process("once", path, 0, "hold") as process:
        assert [process.line(), process.line()] == ["ready", "holding"]
        monkeypatch.setattr("syncpoint.coordinator.log.sqlite.writer.LOCK_TIMEOUT_SECONDS", 0.05)
        with pytest.raises(LogUnavailable, match=r"another process has held .*\.lock"):
            await log.propose(proposal)
        process.kill()
        process.wait()
        assert assert_recorded(await log.propose(proposal)).created


async def test_forked_child_does_not_keep_dead_parents_lock(path: Path, log: SQLiteLog) -> None:
    identity = await log.open()
    with Process("once", path, 0, "forked", "die", "before") as process:
        assert process.wait(PATIENCE) < 0
        # The child still runs: it waits for the end of our pipe.
        assert assert_recorded(
            await log.propose(Proposal(transaction_id(identity, 0), ABORT))
        ).created


def test_log_inherited_across_fork_is_rejected(path: Path) -> None:
    create(path)
    with Process("fork", path) as process:
        lines = process.lines()
    assert "after the fork" in lines[0]
    assert lines[1:] == [
        "same log True",
        "child abort",
        "parent abort",
        "child abort",
        "status 0",
        "stand [True, True, True]",
    ]


def test_full_disk_is_reported_and_recovers(path: Path) -> None:
    with Process("full", path) as process:
        opening, first, *full, status_while_full, recovered = process.lines()
    assert "its disk is full; make space" in opening
    assert first == status_while_full == "full"
    assert len(full) == 2
    assert all("is full: make space" in line for line in full)
    assert recovered == "full True"


class FailingDisk(apsw.VFS):
    """A SQLite VFS whose writes and syncs can be made to fail."""

    def __init__(self) -> None:
        self.write_error: apsw.Error | None = None
        self.sync_error: apsw.Error | None = None
        super().__init__("failing disk", "unix", makedefault=True)

    def xOpen(self, name: apsw.URIFilename | str | None, flags: list[int]) -> apsw.VFSFile:
        return FailingFile(self, name, flags)


class FailingFile(apsw.VFSFile):
    def __init__(
        self, disk: FailingDisk, name: apsw.URIFilename | str | None, flags: list[int]
    ) -> None:
        self._disk = disk
        super().__init__("unix", name, flags)

    def xWrite(self, data: bytes, offset: int) -> None:
        if self._disk.write_error is not None:
            raise self._disk.write_error
        super().xWrite(data, offset)

    def xSync(self, flags: int) -> None:
        if self._disk.sync_error is not None:
            raise self._disk.sync_error
        super().xSync(flags)


@pytest.fixture
def disk() -> Iterator[FailingDisk]:
    default = apsw.vfs_names()[0]
    disk = FailingDisk()
    yield disk
    apsw.set_default_vfs(default)
    disk.unregister()


def fsync_error() -> apsw.Error:
    error = apsw.IOError("fsync failed")
    error.extendedresult = apsw.SQLITE_IOERR_FSYNC  # type: ignore[attr-defined]
    return error


async def test_fsync_error_disables_log_for_process(path: Path, disk: FailingDisk) -> None:
    log = SQLiteLog(path)
    identity = await log.open()
    proposal = Proposal(transaction_id(identity, 0), ABORT)
    assert assert_recorded(await log.propose(proposal)).created
    disk.sync_error = fsync_error()
    lost = Proposal(transaction_id(identity, 1), ABORT)
    with pytest.raises(LogUnavailable, match="restart this process"):
        await log.propose(lost)
    disk.sync_error = None
    for call in (log.propose(lost), log.read(lost.transaction), log.propose(proposal)):
        with pytest.raises(LogUnavailable, match="restart this process"):
            await call
    with pytest.raises(ConfigurationError, match="restart this process"):
        await SQLiteLog(path).open()
    await log.close()
    with pytest.raises(ConfigurationError, match="restart this process"):
        await log.open()
    with Process("once", path, 0) as process:
        assert process.lines() == ["ready", "abort False"], "another process has what stands"


async def test_fsync_error_fails_open(path: Path, disk: FailingDisk) -> None:
    disk.sync_error = fsync_error()
    with pytest.raises(ConfigurationError, match=f"{path} cannot be used"):
        await SQLiteLog(path).open()


async def test_full_disk_fails_only_current_batch(path: Path, disk: FailingDisk) -> None:
    log = SQLiteLog(path)
    identity = await log.open()
    proposals = [Proposal(transaction_id(identity, number), ABORT) for number in range(8)]
    disk.write_error = apsw.FullError("no space")
    results = await asyncio.gather(
        *(log.propose(proposal) for proposal in proposals), return_exceptions=True
    )
    assert all(isinstance(result, LogUnavailable) for result in results)
    assert len({id(result) for result in results}) == 8, "each caller has an exception of its own"
    disk.write_error = None
    for proposal in proposals:
        assert (await log.read(proposal.transaction)).record is None
        assert assert_recorded(await log.propose(proposal)).created
    await log.close()


async def test_full_disk_rejects_new_work_and_releases_locks(
    path: Path, disk: FailingDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("syncpoint.coordinator.log.sqlite.writer.DISK_FULL_PROBE_INTERVAL", 0.01)
    a, b = Memory("a"), Memory("b")
    shop = Coordinator(
        f"sqlite:///{path}", cluster="shop", participants=[a, b], settings=FAST_SETTINGS
    )
    sagas = Sagas(shop)

    @sagas.saga
    async def greet() -> str:
        return "hello"

    async def write(number: int) -> None:
        async with shop.transaction():
            await a.put("alice", number)
            await b.put("bob", number)
            if number == 1:
                disk.write_error = apsw.FullError("no space")

    async with shop:
        with pytest.raises(TransactionAborted, match=rf"the disk of .*{path.name} is full") as full:
            await write(1)
        assert full.value.retryable
        await until(lambda: not (a.store.prepared or b.store.prepared))
        with pytest.raises(LogFull, match="no transaction can begin: the disk of"):
            await write(2)
        with pytest.raises(LogFull, match="can begin: the disk of"):
            await greet()
        disk.write_error = None
        await until(
            lambda: not shop._require_engine().log.full
        )  # the log probes the disk by itself
        await write(3)
        assert await greet() == "hello"
    assert a.committed == {"alice": 3} and b.committed == {"bob": 3}


async def test_full_disk_distinguishes_definite_from_uncertain_failures(
    path: Path, disk: FailingDisk
) -> None:
    """The commit page may be written even though growing the shared-memory file fails."""
    log = SQLiteLog(path)
    identity = await log.open()
    for error, is_definite in (("WRITE", True), ("SHMSIZE", False)):
        raised = apsw.IOError("no space")
        raised.extendedresult = getattr(apsw, f"SQLITE_IOERR_{error}")  # type: ignore[attr-defined]
        assert file.is_certainly_uncommitted(raised) is is_definite
    disk.write_error = apsw.FullError("no space")
    with pytest.raises(LogFull) as full:
        await log.propose(Proposal(transaction_id(identity, 0), ABORT))
    assert full.value.nothing_written
    disk.write_error = None
    await log.close()
