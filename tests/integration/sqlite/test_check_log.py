"""Findings of `syncpoint check` for an SQLite log; checking leaves the log unchanged."""

from __future__ import annotations

import os
import pwd
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import apsw
import pytest

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.log.base import Incident, Proposal
from syncpoint.coordinator.log.codec import pack_transaction
from syncpoint.coordinator.log.sqlite import SQLiteLog, check
from syncpoint.coordinator.log.sqlite.check import check_log
from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    Decision,
    LogId,
    MemberId,
    Verdict,
    Xid,
    id_floor,
)
from syncpoint.coordinator.participant import Finding, Level

MUST, NOTE, OK = Level.MUST_CHANGE, Level.NOTE, Level.OK


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "log.db"


def look(path: Path, settings: Settings | None = None) -> dict[str, Finding]:
    findings = check_log(path, settings or Settings()).findings
    assert len({finding.subject for finding in findings}) == len(findings)
    assert all(finding.fix or finding.level is OK for finding in findings)
    return {finding.subject: finding for finding in findings}


def wrong(findings: dict[str, Finding]) -> set[str]:
    return {finding.subject for finding in findings.values() if finding.level is MUST}


def edit(path: Path, *statements: str) -> None:
    """Run SQL directly on a log file that is not open."""
    connection = apsw.Connection(str(path))
    for statement in statements:
        connection.execute(statement)
    connection.close()


def contents(directory: Path) -> dict[str, bytes]:
    """Return the contents of every file except `-shm`, where SQLite tracks readers."""
    files = (entry for entry in directory.iterdir() if entry.is_file())
    return {entry.name: entry.read_bytes() for entry in files if not entry.name.endswith("-shm")}


async def create(path: Path) -> LogId:
    log = SQLiteLog(path)
    identity = await log.open()
    await log.close()
    return identity.id


async def commit(log: SQLiteLog, identity: LogId, created_ms: int) -> None:
    """Record an unfinished commit."""
    transaction = id_floor(created_ms)
    branch = Branch(Xid(identity, MemberId("0" * 16), transaction, BranchId("0" * 16)), "accounts")
    await log.propose(Proposal(transaction, Decision(Verdict.COMMIT, (branch,))))


async def test_a_log_that_is_not_there_yet_is_not_created(path: Path) -> None:
    findings = look(path)
    assert wrong(findings) == set() and "not there yet" in findings["file"].message
    assert list(path.parent.iterdir()) == []


async def test_a_closed_log_is_read_and_left_as_it_was(path: Path) -> None:
    identity = await create(path)
    before = contents(path.parent)
    checked = check_log(path, Settings())
    assert checked.log == identity
    assert {finding.level for finding in checked.findings} == {OK}
    assert contents(path.parent) == before
    assert await create(path) == identity


async def test_a_log_in_use_is_read_as_it_is_now(path: Path) -> None:
    log = SQLiteLog(path)
    identity = (await log.open()).id
    for number in (1, 2):
        await commit(log, identity, time.time_ns() // 1_000_000 + number * 1000)
        before = contents(path.parent)
        assert f"{number} decisions" in look(path)["unfinished"].message
        assert contents(path.parent) == before
    await log.close()


async def test_what_is_left_unfinished_for_long(path: Path) -> None:
    identity = await create(path)
    two_hours_ago = time.time_ns() // 1_000_000 - 7_200_000
    horizon = pack_transaction(id_floor(0)).hex()
    edit(path, f"UPDATE log SET horizon = x'{horizon}'")
    log = SQLiteLog(path)
    await log.open()
    await commit(log, identity, two_hours_ago)
    await log.report(Incident("gid", "accounts", None, "prepared", two_hours_ago))
    await log.close()
    findings = look(path)
    assert wrong(findings) == set()
    assert findings["unfinished"].level is findings["incidents"].level is NOTE
    assert (
        "1 decisions" in findings["unfinished"].message
        and "2:00:" in findings["unfinished"].message
    )
    assert "syncpoint recover" in findings["unfinished"].fix
    assert look(path, Settings(timeout_max=8000))["unfinished"].level is OK


async def test_a_clock_behind_the_horizon(path: Path) -> None:
    await create(path)
    log = SQLiteLog(path)
    await log.open()
    await log.raise_horizon(id_floor(time.time_ns() // 1_000_000 + 3_600_000))
    await log.close()
    findings = look(path)
    assert wrong(findings) == {"clock"} and "behind the log's horizon" in findings["clock"].message


def test_a_missing_directory_and_a_directory(path: Path) -> None:
    absent = look(path / "absent" / "log.db")
    assert wrong(absent) == {"place"} and "no directory" in absent["place"].message
    assert wrong(look(path.parent)) == {"place"}


@pytest.mark.parametrize(
    ("statements", "said"),
    [
        (("CREATE TABLE mine (a)",), "another application"),
        (("PRAGMA user_version = 99",), "version 99"),
        (("PRAGMA journal_mode = delete",), "journal is not a write-ahead log"),
        (("DELETE FROM log",), "damaged"),
    ],
)
async def test_files_that_are_not_as_they_must_be(
    path: Path, statements: tuple[str, ...], said: str
) -> None:
    if "mine" not in statements[0]:
        await create(path)
    edit(path, *statements)
    before = contents(path.parent)
    findings = look(path)
    finding = findings["durability"] if "journal" in said else findings["file"]
    assert said in finding.message and finding.level is (NOTE if "journal" in said else MUST)
    assert contents(path.parent) == before


def test_what_is_no_database(path: Path) -> None:
    path.write_bytes(b"no database " * 1000)
    assert "not an SQLite database" in look(path)["file"].message
    path.write_bytes(b"")
    assert "empty" in look(path)["file"].message and wrong(look(path)) == set()


@contextmanager
def as_nobody() -> Iterator[None]:
    """Switch to an unprivileged user, since root passes all permission checks."""
    user = os.geteuid()
    if user == 0:
        os.seteuid(pwd.getpwnam("nobody").pw_uid)
    try:
        yield
    finally:
        os.seteuid(user)


async def test_rights_that_are_missing(tmp_path: Path) -> None:
    public = Path("/tmp") / f"syncpoint-check-{os.getpid()}"
    public.mkdir(mode=0o777)
    try:
        path = public / "log.db"
        await create(path)
        os.chmod(path, 0o444)
        os.chmod(public, 0o555)
        with as_nobody():
            findings = look(path)
        assert "rights" in wrong(findings)
        message = findings["rights"].message
        assert f"{path}, " in message and message.endswith(str(public)) and ".lock" in message
        assert look(path)["rights"].level is (OK if os.geteuid() == 0 else MUST)
    finally:
        os.chmod(public, 0o755)
        shutil.rmtree(public)


def test_a_disk_that_is_nearly_full(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert look(path)["space"].level is OK
    free = int(look(path)["space"].message.partition(" ")[0])
    monkeypatch.setattr(check, "RECOMMENDED_FREE_MEGABYTES", free * 2)
    assert look(path)["space"].level is NOTE
    monkeypatch.setattr(check, "MIN_FREE_MEGABYTES", free * 2)
    assert wrong(look(path)) == {"space"}


def test_file_systems_that_do_not_keep_a_log(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(check, "find_file_system_type", lambda path, mounts: "tmpfs")
    assert look(path)["place"].level is NOTE and "in memory" in look(path)["place"].message
    monkeypatch.setattr(check, "network_file_system", lambda path: "nfs4")
    assert wrong(look(path)) == {"place"} and "nfs4" in look(path)["place"].message
