"""Behaviour specific to the SQLite log: paths, errors, performance and sharing."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import pytest

from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable, ProtocolError
from syncpoint.coordinator.log.base import (
    KeyAttempt,
    KeyState,
    Proposal,
    Recorded,
    UndecodableRecord,
)
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.model import ABORT, Claim, Decision, TransactionId, Verdict
from tests.integration.conformance.log_suite import KEY, MEMBER, LogHarness, assert_recorded
from tests.integration.sqlite.log_files import create_log, edit
from tests.support.tools import ROOT
from tests.support.waiting import PATIENCE


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "log.db"


def assert_open_fails(path: Path, match: str) -> None:
    """Opening fails with an error that names the file; nothing in it is changed."""
    before = path.read_bytes() if path.is_file() else None
    with pytest.raises(ConfigurationError, match=match) as caught:
        asyncio.run(SQLiteLog(path).open())
    assert str(path) in str(caught.value)
    assert (path.read_bytes() if path.is_file() else None) == before


async def test_log_files_are_private(path: Path) -> None:
    log = SQLiteLog(path)
    await log.open()
    for suffix in ("", "-wal", "-shm", ".lock"):
        assert os.stat(f"{path}{suffix}").st_mode & 0o777 == 0o600, suffix
    await log.close()
    assert set(os.listdir(path.parent)) == {"log.db", "log.db.lock"}


def test_open_rejects_missing_directory(path: Path) -> None:
    assert_open_fails(path.parent / "absent" / "log.db", "no directory")


def test_open_rejects_directory(path: Path) -> None:
    path.mkdir()
    assert_open_fails(path, "is a directory")


def test_open_rejects_non_database_file(path: Path) -> None:
    path.write_bytes(b"These are a person's notes, and must stay. " * 100)
    assert_open_fails(path, "not an SQLite database")


def test_open_rejects_foreign_database(path: Path) -> None:
    edit(path, "CREATE TABLE theirs (x)")
    assert_open_fails(path, "another application")
    edit(path, "DROP TABLE theirs", "PRAGMA application_id = 7")
    assert_open_fails(path, "another application")


def test_open_initializes_empty_file(path: Path) -> None:
    path.touch()
    create_log(path)


def test_open_rejects_truncated_file(path: Path) -> None:
    create_log(path)
    os.truncate(path, path.stat().st_size - 4096)
    assert_open_fails(path, "damaged.*restore a backup")


def test_open_rejects_overwritten_page(path: Path) -> None:
    create_log(path)
    with path.open("r+b") as opened:
        opened.seek(2 * 4096)
        opened.write(b"\xff" * 4096)
    assert_open_fails(path, "damaged")


def test_open_rejects_log_without_identity(path: Path) -> None:
    create_log(path)
    edit(path, "DELETE FROM log")
    assert_open_fails(path, "id is missing")


OPEN = """
import asyncio, os, sys
import syncpoint.coordinator.log.sqlite
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log.sqlite import SQLiteLog
async def main():
    try:
        await SQLiteLog(sys.argv[1]).open()
    except ConfigurationError as error:
        print(error)
if os.geteuid() == 0:  # root may write everything
    os.setgid(65534)
    os.setuid(65534)
asyncio.run(main())
"""


def open_unprivileged(path: Path) -> str:
    """Return the error that an unprivileged user gets, even if the tests run as root."""
    command = [sys.executable, "-c", OPEN, str(path)]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_open_reports_missing_write_permission() -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)
        path, lock = directory / "log.db", directory / "log.db.lock"
        create_log(path)
        path.chmod(0o444)
        lock.chmod(0o666)
        assert "can only be read" in open_unprivileged(path)
        path.chmod(0o666)
        directory.chmod(0o555)
        assert "permission to write the file and its directory" in open_unprivileged(path)
        lock.chmod(0o444)
        assert "log.db.lock cannot be opened for writing" in open_unprivileged(path)
        assert "new.db" in open_unprivileged(directory / "new.db")
        directory.chmod(0o755)


async def test_one_unreadable_record_parks_only_itself(path: Path) -> None:
    harness = LogHarness(lambda: SQLiteLog(path))
    log = await harness.open()
    ids = [harness.draw() for _ in range(3)]
    for transaction in ids:
        await log.propose(Proposal(transaction, harness.commit(transaction, "orders")))
    await harness.close()
    edit(path, f"UPDATE record SET decision = x'02ff' WHERE id = x'{ids[1].replace('-', '')}'")
    log = await harness.open()
    page = await log.scan(None, 10)
    assert [type(record) is UndecodableRecord for record in page.records] == [False, True, False]
    unreadable = page.records[1]
    assert isinstance(unreadable, UndecodableRecord)
    assert unreadable.transaction == ids[1] and "format 2" in unreadable.reason
    for call in (log.propose(Proposal(ids[1], ABORT)), log.read(ids[1])):
        with pytest.raises(LogUnavailable, match=ids[1]):
            await call
    assert not assert_recorded(await log.propose(Proposal(ids[0], ABORT))).created
    await log.register("stock", "old", 0)
    with pytest.raises(ConfigurationError):
        await log.register("stock", "new", 0)
    await log.raise_horizon(harness.draw())
    assert await log.forget(10) == 0, "it is unfinished, whatever it says"
    await harness.close()


async def test_invalid_write_does_not_affect_its_batch(path: Path) -> None:
    harness = LogHarness(lambda: SQLiteLog(path))
    log = await harness.open()
    transaction, other = harness.draw(), harness.draw()
    commit = harness.commit(transaction, "orders")
    unnamed, attempt = Claim("key", "\ud800"), KeyAttempt(transaction, 1_000, MEMBER)
    *results, no_text, fine = await asyncio.gather(
        log.propose(Proposal(transaction, commit, attachment=b"x" * 2_000_000)),
        log.propose(Proposal(other, commit)),
        log.swept("unregistered", other, 1),
        log.name_attempt(unnamed, attempt, None),
        log.name_attempt(KEY, KeyAttempt(TransactionId("no id"), 1_000, MEMBER), None),
        log.read_key(unnamed),
        log.register("\ud800", "a name that is no text", 0),
        log.propose(Proposal(other, ABORT)),
        return_exceptions=True,
    )
    for result in results:
        assert isinstance(result, ProtocolError), result
    assert isinstance(no_text, UnicodeEncodeError)
    assert assert_recorded(fine).created
    assert (await log.read(transaction)).record is None
    assert await log.read_key(KEY) == KeyState()
    await harness.close()


async def test_concurrent_decisions_share_a_write(path: Path) -> None:
    earlier_threads = set(threading.enumerate())
    harness = LogHarness(lambda: SQLiteLog(path))
    logs = [SQLiteLog(path), SQLiteLog(path)]
    for log in logs:
        await log.open()
    await harness.open()
    before = logs[0].statistics.write_transactions
    ids = [harness.draw() for _ in range(640)]

    async def propose(log: SQLiteLog, number: int) -> None:
        for transaction in ids[number::64]:
            assert assert_recorded(await log.propose(Proposal(transaction, ABORT))).created

    await asyncio.gather(*(propose(logs[number % 2], number) for number in range(64)))
    assert logs[0].statistics.proposals == 640
    assert logs[0].statistics.write_transactions - before <= 64
    new_threads = set(threading.enumerate()) - earlier_threads
    (writer,) = (thread for thread in new_threads if thread.name == "decision log log.db")
    for log in logs:
        await log.close()
    await harness.close()
    assert not writer.is_alive()


async def test_the_write_ahead_log_stays_short(path: Path) -> None:
    harness = LogHarness(lambda: SQLiteLog(path))
    log = await harness.open()
    attachment = b"x" * 20_000
    for _ in range(30):
        ids = [harness.draw() for _ in range(50)]
        await asyncio.gather(
            *(
                log.propose(Proposal(transaction, harness.commit(transaction), (), attachment))
                for transaction in ids
            )
        )
    assert os.stat(f"{path}-wal").st_size < 12 * 1024 * 1024, "of 30 MB that were written"
    await harness.close()


def test_event_loops_of_several_threads_share_the_writer(path: Path) -> None:
    harness = LogHarness(lambda: SQLiteLog(path))
    asyncio.run(harness.open())
    ids = [harness.draw() for _ in range(50)]
    won: list[int] = []

    async def race() -> None:
        log = SQLiteLog(path)
        await log.open()
        results = await asyncio.gather(
            *(log.propose(Proposal(transaction, ABORT)) for transaction in ids)
        )
        won.append(sum(isinstance(finding, Recorded) and finding.created for finding in results))
        await log.close()

    threads = [threading.Thread(target=lambda: asyncio.run(race())) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(won) == 4 and sum(won) == 50
    asyncio.run(harness.close())


@pytest.mark.parametrize("quiet", [False, True])
@pytest.mark.parametrize("suffix", ["", ".lock"])
async def test_file_replaced_while_open_is_detected(path: Path, suffix: str, quiet: bool) -> None:
    harness = LogHarness(lambda: SQLiteLog(path))
    log = await harness.open()
    if quiet:  # if the directory has not changed for long, only its timestamp is checked
        os.utime(path.parent, (1, 1))
        for _ in range(2):
            await log.propose(Proposal(harness.draw(), ABORT))
    os.rename(f"{path}{suffix}", path.with_name("moved"))
    for _ in range(2):
        with pytest.raises(LogUnavailable, match="moved, deleted or replaced"):
            await log.propose(Proposal(harness.draw(), ABORT))
    await log.close()


def test_importing_log_interface_does_not_load_sqlite() -> None:
    script = "import sys, syncpoint.coordinator.log.base; assert 'apsw' not in sys.modules"
    subprocess.run([sys.executable, "-c", script], check=True, cwd=ROOT)


def test_unclosed_log_is_closed_at_exit(path: Path) -> None:
    script = """
import asyncio, sys
from syncpoint.coordinator.log.sqlite import SQLiteLog
asyncio.run(SQLiteLog(sys.argv[1]).open())
"""
    subprocess.run(
        [sys.executable, "-W", "error", "-c", script, str(path)],
        check=True,
        timeout=PATIENCE,
        cwd=ROOT,
    )
    assert not Path(f"{path}-wal").exists(), "it was closed in order"


async def test_delegated_decision_is_kept_until_resolved(path: Path) -> None:
    harness = LogHarness(lambda: SQLiteLog(path))
    log = await harness.open()
    transaction = harness.draw()
    await log.propose(Proposal(transaction, harness.delegated(transaction)))
    await log.raise_horizon(harness.draw())
    assert await log.forget(10) == 0
    assert await log.record_answer(transaction, Verdict.COMMIT) is Verdict.COMMIT
    assert await log.forget(10) == 1
    await harness.close()


async def test_commit_without_branches_is_finished(path: Path) -> None:
    harness = LogHarness(lambda: SQLiteLog(path))
    log = await harness.open()
    transaction = harness.draw()
    record = assert_recorded(
        await log.propose(Proposal(transaction, Decision(Verdict.COMMIT)))
    ).record
    assert record.finished
    assert (await log.scan(None, 10)).records == ()
    await harness.close()
