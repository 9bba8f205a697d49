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


def run_check(path: Path, settings: Settings | None = None) -> dict[str, Finding]:
    findings = check_log(path, settings or Settings()).findings
    assert len({finding.subject for finding in findings}) == len(findings)
    assert all(finding.fix or finding.level is OK for finding in findings)
    return {finding.subject: finding for finding in findings}


def must_change(findings: dict[str, Finding]) -> set[str]:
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


async def test_check_does_not_create_missing_log(path: Path) -> None:
    findings = run_check(path)
    assert must_change(findings) == set() and "not there yet" in findings["file"].message
    assert list(path.parent.iterdir()) == []


async def test_check_leaves_closed_log_unchanged(path: Path) -> None:
    identity = await create(path)
    before = contents(path.parent)
    checked = check_log(path, Settings())
    assert checked.log == identity
    assert {finding.level for finding in checked.findings} == {OK}
    assert contents(path.parent) == before
    assert await create(path) == identity


async def test_check_reads_current_state_of_open_log(path: Path) -> None:
    log = SQLiteLog(path)
    identity = (await log.open()).id
    for number in (1, 2):
        await commit(log, identity, time.time_ns() // 1_000_000 + number * 1000)
        before = contents(path.parent)
        assert f"{number} decision" in run_check(path)["unfinished"].message
        assert contents(path.parent) == before
    await log.close()


async def test_check_notes_old_unfinished_decisions(path: Path) -> None:
    identity = await create(path)
    two_hours_ago = time.time_ns() // 1_000_000 - 7_200_000
    horizon = pack_transaction(id_floor(0)).hex()
    edit(path, f"UPDATE log SET horizon = x'{horizon}'")
    log = SQLiteLog(path)
    await log.open()
    await commit(log, identity, two_hours_ago)
    await log.report(Incident("gid", "accounts", None, "prepared", two_hours_ago))
    await log.close()
    findings = run_check(path)
    assert must_change(findings) == set()
    assert findings["unfinished"].level is findings["incidents"].level is NOTE
    assert (
        "1 decision has" in findings["unfinished"].message
        and "is 2 h old" in findings["unfinished"].message
    )
    assert "syncpoint recover" in findings["unfinished"].fix
    assert run_check(path, Settings(max_timeout=8000))["unfinished"].level is OK


async def test_check_reports_clock_behind_horizon(path: Path) -> None:
    await create(path)
    log = SQLiteLog(path)
    await log.open()
    await log.raise_horizon(id_floor(time.time_ns() // 1_000_000 + 3_600_000))
    await log.close()
    findings = run_check(path)
    assert (
        must_change(findings) == {"clock"}
        and "behind the log's horizon" in findings["clock"].message
    )


def test_check_reports_invalid_path(path: Path) -> None:
    absent = run_check(path / "absent" / "log.db")
    assert must_change(absent) == {"place"} and "no directory" in absent["place"].message
    assert must_change(run_check(path.parent)) == {"place"}


@pytest.mark.parametrize(
    ("statements", "said"),
    [
        (("CREATE TABLE mine (a)",), "another application"),
        (("PRAGMA user_version = 99",), "version 99"),
        (("PRAGMA journal_mode = delete",), "has changed journal_mode"),
        (("DELETE FROM log",), "damaged"),
    ],
)
async def test_check_reports_invalid_file(
    path: Path, statements: tuple[str, ...], said: str
) -> None:
    if "mine" not in statements[0]:
        await create(path)
    edit(path, *statements)
    before = contents(path.parent)
    findings = run_check(path)
    finding = findings["durability"] if "journal" in said else findings["file"]
    assert said in finding.message and finding.level is (NOTE if "journal" in said else MUST)
    assert contents(path.parent) == before


def test_check_reports_non_database_file(path: Path) -> None:
    path.write_bytes(b"no database " * 1000)
    assert "not an SQLite database" in run_check(path)["file"].message
    path.write_bytes(b"")
    assert "empty" in run_check(path)["file"].message and must_change(run_check(path)) == set()


@contextmanager
def as_unprivileged_user() -> Iterator[None]:
    """Switch to an unprivileged user, since root passes all permission checks."""
    user = os.geteuid()
    if user == 0:
        os.seteuid(pwd.getpwnam("nobody").pw_uid)
    try:
        yield
    finally:
        os.seteuid(user)


async def test_check_reports_missing_permissions(tmp_path: Path) -> None:
    public = Path("/tmp") / f"syncpoint-check-{os.getpid()}"
    public.mkdir(mode=0o777)
    try:
        path = public / "log.db"
        await create(path)
        os.chmod(path, 0o444)
        os.chmod(public, 0o555)
        with as_unprivileged_user():
            findings = run_check(path)
        assert "rights" in must_change(findings)
        message = findings["rights"].message
        assert f"{path}, " in message and message.endswith(str(public)) and ".lock" in message
        assert run_check(path)["rights"].level is (OK if os.geteuid() == 0 else MUST)
    finally:
        os.chmod(public, 0o755)
        shutil.rmtree(public)


def test_check_reports_low_disk_space(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_check(path)["space"].level is OK
    free = int(run_check(path)["space"].message.partition(" ")[0])
    monkeypatch.setattr(check, "RECOMMENDED_FREE_MEGABYTES", free * 2)
    assert run_check(path)["space"].level is NOTE
    monkeypatch.setattr(check, "MIN_FREE_MEGABYTES", free * 2)
    assert must_change(run_check(path)) == {"space"}


def test_check_reports_unsuitable_file_system(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(check, "find_file_system_type", lambda path, mounts: "tmpfs")
    assert (
        run_check(path)["place"].level is NOTE and "in memory" in run_check(path)["place"].message
    )
    monkeypatch.setattr(check, "network_file_system", lambda path: "nfs4")
    assert must_change(run_check(path)) == {"place"} and "nfs4" in run_check(path)["place"].message
