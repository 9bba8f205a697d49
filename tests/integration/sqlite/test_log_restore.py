"""`syncpoint log restore` installs the backup with a raised horizon, even if it is killed."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import apsw
import msgspec
import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log.base import BelowHorizon, Proposal
from syncpoint.coordinator.log.sqlite import SQLiteLog, backup, schema
from syncpoint.coordinator.log.sqlite.backup import RestoreResult, back_up
from syncpoint.coordinator.model import ABORT, Status, TransactionId, id_floor, id_time_ms
from syncpoint.participants.memory import Memory
from tests.faults.crash.sqlite_process import Process
from tests.integration.conformance.log_suite import LogHarness, assert_recorded
from tests.integration.sqlite.log_files import (
    create_log,
    edit,
    kill_at_every_step,
    read_horizon,
    read_identity,
    read_records,
    with_log,
)
from tests.support.waiting import until


def no_progress(done: int, total: int) -> None:
    """Ignore progress reports."""


class RestoreScenario:
    """A log, a backup of it, and what was recorded after the backup."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "service" / "log.db"
        self.backup = directory / "backup.db"
        self.path.parent.mkdir()
        self.known = create_log(self.path)
        back_up(self.path, self.backup, force=False, progress=no_progress)
        self.horizon = read_horizon(self.path)
        self.identity = read_identity(self.path)
        self.lost = self.record_more()

    def record_more(self) -> list[TransactionId]:
        async def record(harness: LogHarness, log: SQLiteLog) -> list[TransactionId]:
            now_ms = time.time_ns() // 1_000_000
            ids = [id_floor(now_ms + number) for number in range(2)]
            for transaction in ids:
                await log.propose(Proposal(transaction, harness.commit(transaction, "orders")))
            # A restore refuses ids of the future.
            await until(lambda: time.time_ns() // 1_000_000 > now_ms + len(ids))
            return ids

        return with_log(self.path, record)

    def restore(self, *, force: bool = True) -> RestoreResult:
        return backup.restore(self.path, self.backup, force=force, progress=no_progress)

    def list_files(self) -> list[str]:
        return sorted(name for name in os.listdir(self.path.parent) if not name.endswith(".lock"))


@pytest.fixture
def stage(tmp_path: Path) -> RestoreScenario:
    return RestoreScenario(tmp_path)


def check_served(stage: RestoreScenario, crashed: bool = False) -> str:
    """Report which log a service would now open: the previous one, the backup, or none.

    `crashed` means that part of the previous log was only in its write-ahead log.
    """
    if not stage.path.exists():
        return "nothing"

    async def inspect(harness: LogHarness, log: SQLiteLog) -> str:
        assert (await log.open()).id == stage.identity.id
        page = await log.scan(None, 1_000, unfinished_only=False)
        stored = [record.transaction for record in page.records]
        if stage.lost[0] in stored:
            assert crashed and len(stored) >= len(stage.known + stage.lost) + 5
            return "the former"
        assert stored == stage.known, "all of the backup"
        for transaction in stage.lost:
            result = await log.propose(Proposal(transaction, ABORT))
            assert isinstance(result, BelowHorizon), "it had committed"
            assert (await log.read(transaction)).record is None
        assert not assert_recorded(await log.propose(Proposal(stage.known[0], ABORT))).created
        return "the backup"

    try:
        return with_log(stage.path, inspect)
    except ConfigurationError:
        return "refused"


def check_restored(stage: RestoreScenario) -> None:
    before_ms = time.time_ns() // 1_000_000
    done = stage.restore()
    assert done.summary.log == stage.identity.id and done.summary.records == len(stage.known)
    assert id_time_ms(read_horizon(stage.path)) > before_ms
    check_served(stage)
    assert done.replaced_path is not None
    kept = [record.transaction for record in read_records(done.replaced_path)]
    assert kept == stage.known + stage.lost, "what was replaced is all there"
    assert read_horizon(done.replaced_path) == stage.horizon
    assert stage.path.stat().st_mode & 0o777 == 0o600


def crash_service(stage: RestoreScenario) -> None:
    """A process that is killed leaves records in the write-ahead log only."""
    with Process("endless", stage.path, 0) as process:
        for _ in range(5):
            process.line()


def damage_service(stage: RestoreScenario) -> None:
    """What is in the write-ahead log makes the file unreadable; without that it looks sound."""
    program = """
import apsw, os, sys
connection = apsw.Connection(sys.argv[1])
connection.execute("PRAGMA writable_schema = ON")
connection.execute("UPDATE sqlite_schema SET sql = 'no table' WHERE name = 'claim'")
os._exit(0)
"""
    subprocess.run([sys.executable, "-c", program, str(stage.path)], check=True)


def check_killed(
    stage: RestoreScenario, spoil: Callable[[RestoreScenario], None], expected: set[str]
) -> None:
    """Kill a restore at each step, and compare the outcomes."""
    directory, outcomes = stage.path.parent, set()
    seen: list[list[bytes]] = []
    spoil(stage)
    previous = {name: (directory / name).read_bytes() for name in ("log.db", "log.db-wal")}

    def prepare() -> Callable[[], object]:
        for entry in directory.iterdir():
            entry.unlink()
        for name, content in previous.items():
            (directory / name).write_bytes(content)
        return stage.restore

    def check() -> None:
        contents = [entry.read_bytes() for entry in sorted(directory.glob("log.db*"))]
        if contents not in seen:
            seen.append(contents)
            outcomes.add(check_served(stage, crashed=spoil is crash_service))

    assert kill_at_every_step(prepare, check) > 12
    assert outcomes == expected
    stage.restore()
    assert check_served(stage) == "the backup"


def check_killed_replacing_crashed_log(stage: RestoreScenario) -> None:
    check_killed(stage, crash_service, {"the former", "the backup"})


def check_killed_replacing_damaged_log(stage: RestoreScenario) -> None:
    check_killed(stage, damage_service, {"refused", "nothing", "the backup"})


def check_kept(stage: RestoreScenario) -> None:
    """Check that the replaced log is kept unchanged, even if it is damaged or incomplete."""
    crash_service(stage)
    done = stage.restore()
    assert done.replaced_path is not None
    assert stage.list_files() == ["log.db", done.replaced_path.name]
    kept = {record.transaction for record in read_records(done.replaced_path)}
    assert kept > set(stage.known + stage.lost)
    done.replaced_path.unlink()

    damage_service(stage)
    previous = [stage.path.read_bytes(), stage.path.with_name("log.db-wal").read_bytes()]
    done = stage.restore()
    assert done.replaced_path is not None
    wal = done.replaced_path.with_name(f"{done.replaced_path.name}-wal")
    assert [done.replaced_path.read_bytes(), wal.read_bytes()] == previous
    assert check_served(stage) == "the backup"

    crash_service(stage)
    wal.unlink()
    done.replaced_path.unlink()
    stage.path.unlink()
    stage.restore(force=False)
    assert check_served(stage) == "the backup"
    assert any(name.endswith("-wal") for name in stage.list_files()), "it is kept all the same"


def check_in_use(stage: RestoreScenario) -> None:
    with Process("endless", stage.path, 0) as process:
        process.line()
        with pytest.raises(ConfigurationError, match="another process has it open"):
            stage.restore()
    with_log(stage.path, lambda harness, log: log.open())
    other_connection = apsw.Connection(str(stage.path))
    other_connection.execute("BEGIN; SELECT * FROM log").fetchall()
    with pytest.raises(ConfigurationError, match="another process has it open"):
        stage.restore()
    other_connection.close()
    assert stage.list_files() == ["log.db"]
    assert len(read_records(stage.path)) > len(stage.known + stage.lost)


CHECKS = (
    check_restored,
    check_killed_replacing_crashed_log,
    check_killed_replacing_damaged_log,
    check_kept,
    check_in_use,
)


@pytest.mark.parametrize("check", CHECKS)
def test_restore_safety(stage: RestoreScenario, check: Callable[[RestoreScenario], None]) -> None:
    check(stage)


def keeps_the_old_horizon(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(backup, "id_floor", lambda unix_ms: id_floor(0))


def raises_horizon_after_rename(patch: pytest.MonkeyPatch) -> None:
    replace = backup._replace

    def planted(path: Path, temporary: Path, previous: object) -> Path | None:
        late = read_horizon(temporary)
        edit(temporary, f"UPDATE log SET horizon = x'{'0' * 32}'")
        kept = replace(path, temporary, previous)  # type: ignore[arg-type]
        edit(path, f"UPDATE log SET horizon = x'{late.replace('-', '')}'")
        return kept

    patch.setattr(backup, "_replace", planted)


def leaves_the_write_ahead_log(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(backup, "remove_with_suffixes", lambda *names: None)


def treats_damaged_log_as_intact(patch: pytest.MonkeyPatch) -> None:
    """Its write-ahead log goes first, and what is left looks sound."""
    close = backup._checkpoint_replaced_log
    patch.setattr(
        backup,
        "_checkpoint_replaced_log",
        lambda path: msgspec.structs.replace(close(path), is_self_contained=True),
    )


def skips_in_use_check(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(backup, "_checkpoint_replaced_log", lambda path: backup._ReplacedLog())


def writes_into_the_log_itself(patch: pytest.MonkeyPatch) -> None:
    @contextmanager
    def planted(path: Path) -> Iterator[Path]:
        path.write_bytes(b"")
        yield path

    patch.setattr(backup, "temporary_sibling", planted)


def keeps_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("syncpoint.coordinator.log.sqlite.backup.os.link", lambda previous, kept: None)


BUGS: dict[Callable[[pytest.MonkeyPatch], None], Callable[[RestoreScenario], None]] = {
    keeps_the_old_horizon: check_restored,
    raises_horizon_after_rename: check_killed_replacing_crashed_log,
    leaves_the_write_ahead_log: check_kept,
    treats_damaged_log_as_intact: check_killed_replacing_damaged_log,
    skips_in_use_check: check_in_use,
    writes_into_the_log_itself: check_killed_replacing_crashed_log,
    keeps_nothing: check_kept,
}


@pytest.mark.parametrize("bug", list(BUGS))
def test_restore_checks_detect_planted_bug(
    stage: RestoreScenario,
    bug: Callable[[pytest.MonkeyPatch], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bug(monkeypatch)
    with pytest.raises((AssertionError, ConfigurationError, pytest.fail.Exception)):
        BUGS[bug](stage)


def test_transactions_can_begin_immediately_after_restore(stage: RestoreScenario) -> None:
    async def use() -> None:
        stock = Memory("stock")
        url = f"sqlite:///{stage.path}"
        async with Coordinator(url, cluster="shop", participants=[stock]) as coordinator:
            async with coordinator.transaction() as transaction:
                await stock.put("apples", 3)
                assert transaction.id > horizon_before
            assert stock.committed == {"apples": 3}
            assert await coordinator.status(stage.lost[0]) is Status.FORGOTTEN
            assert await coordinator.status(stage.known[0]) is Status.COMMITTED

    stage.restore()
    horizon_before = read_horizon(stage.path)
    asyncio.run(use())


def test_restore_includes_write_ahead_log_of_source(stage: RestoreScenario) -> None:
    crash_service(stage)
    moved = stage.path.with_name("moved.db")
    for end in ("", "-wal"):
        os.rename(f"{stage.path}{end}", f"{moved}{end}")
    before = moved.read_bytes()
    backup.restore(stage.path, moved, force=False, progress=no_progress)
    restored = {record.transaction for record in read_records(stage.path)}
    assert restored > set(stage.known + stage.lost), "what was in the write-ahead log too"
    assert moved.read_bytes() == before


def test_restore_rejects_invalid_backup(stage: RestoreScenario, tmp_path: Path) -> None:
    def refused(match: str, source: Path, force: bool = True) -> None:
        before = stage.path.read_bytes()
        with pytest.raises(ConfigurationError, match=match) as caught:
            backup.restore(stage.path, source, force=force, progress=no_progress)
        assert "\n" not in str(caught.value)
        assert stage.list_files() == ["log.db"]
        after = stage.path.read_bytes()
        assert (before[:18], before[100:]) == (after[:18], after[100:])

    refused("there is a log already, which knows more.*--force", stage.backup, force=False)
    refused("does not exist", tmp_path / "absent.db")
    refused("is a directory", tmp_path)
    refused("is the log itself", stage.path)
    other, later = tmp_path / "other.db", schema.VERSION + 1
    other.write_bytes(b"no database at all" * 100)
    refused("other.db cannot be read: .*not a database", other)
    other.write_bytes(b"")
    refused("is empty", other)
    edit(other, "CREATE TABLE theirs (x)")
    refused("another application", other)
    content = stage.backup.read_bytes()
    other.write_bytes(content[: 3 * 4096])
    refused("other.db (is damaged|cannot be read)", other)
    other.write_bytes(content[: 3 * 4096] + b"\xff" * 4096 + content[4 * 4096 :])
    refused("other.db (is damaged|cannot be read)", other)
    for statement, match in (
        (f"PRAGMA user_version = {later}", f"version {later}.*reads version {later - 1}"),
        ("UPDATE log SET id = 'ffffffffffffffff'", "of the log ffffffffffffffff, and the one"),
        (f"UPDATE log SET created_ms = {1 << 45}", "clock is behind the log"),
        ("DELETE FROM log", "id is missing"),
    ):
        other.write_bytes(content)
        edit(other, statement)
        refused(match, other)
    assert [record.transaction for record in read_records(stage.path)] == stage.known + stage.lost


def test_restore_does_not_replace_foreign_file(stage: RestoreScenario) -> None:
    stage.path.unlink()
    edit(stage.path, "CREATE TABLE theirs (x)")
    with pytest.raises(ConfigurationError, match="another application"):
        stage.restore()
    assert stage.list_files() == ["log.db"]


def test_restore_keeps_file_owner(stage: RestoreScenario) -> None:
    if os.geteuid() != 0:
        pytest.skip("only root may give files away")
    os.chown(stage.path, 65534, 65534)
    stage.restore()
    assert (stage.path.stat().st_uid, stage.path.stat().st_gid) == (65534, 65534)
