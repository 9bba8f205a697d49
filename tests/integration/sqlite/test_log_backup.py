"""`syncpoint log backup` is online, consistent and atomic."""

from __future__ import annotations

import errno
import json
import os
import resource
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from syncpoint._operations.cli import main
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log.sqlite import backup, schema
from syncpoint.coordinator.log.sqlite.backup import back_up
from tests.faults.crash.sqlite_process import Process, transaction_id
from tests.integration.sqlite.log_files import (
    create_log,
    edit,
    kill_at_every_step,
    query_file,
    read_identity,
    read_records,
    start_child,
    wait_for_child,
)


def no_progress(done: int, total: int) -> None:
    """Ignore progress reports."""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "service").mkdir()
    (tmp_path / "kept").mkdir()
    return tmp_path / "service" / "log.db"


@pytest.fixture
def target(tmp_path: Path) -> Path:
    return tmp_path / "kept" / "backup.db"


@pytest.fixture
def config(tmp_path: Path, path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A configuration that names the log, in the working directory."""
    monkeypatch.chdir(tmp_path)
    config = tmp_path / "syncpoint.toml"
    config.write_text(f'cluster = "shop"\nlog = "sqlite:///{path}"\n')
    return config


def test_backup_is_one_complete_file(path: Path, target: Path) -> None:
    ids = create_log(path, commits=3, aborts=1)
    before = path.read_bytes()
    summary = back_up(path, target, force=False, progress=no_progress)
    assert path.read_bytes() == before
    assert sorted(os.listdir(path.parent)) == ["log.db", "log.db.lock"]
    assert os.listdir(target.parent) == ["backup.db"]
    assert target.stat().st_mode & 0o777 == 0o600
    identity = read_identity(path)
    assert (summary.log, summary.version, summary.records) == (identity.id, schema.VERSION, 4)
    assert summary.unfinished == 3 and summary.newest_ms >= identity.created_ms + 4
    assert [record.transaction for record in read_records(target)] == ids
    assert read_records(target) == read_records(path)
    assert read_identity(target) == identity


def check_includes_write_ahead_log(path: Path, target: Path) -> None:
    create_log(path)
    with Process("endless", path, 0) as process:
        acknowledged = [int(process.line().split()[0]) for _ in range(20)]
    assert path.with_name("log.db-wal").stat().st_size > 0, "it was killed"
    back_up(path, target, force=False, progress=no_progress)
    stored = {record.transaction for record in read_records(target)}
    identity = read_identity(target)
    assert stored >= {transaction_id(identity, number) for number in acknowledged}


def check_atomic_when_killed(path: Path, target: Path) -> None:
    create_log(path)
    expected = read_records(path)
    seen = set()

    def prepare() -> Callable[[], object]:
        for entry in target.parent.iterdir():
            entry.unlink()
        return lambda: back_up(path, target, force=False, progress=no_progress)

    def check() -> None:
        seen.add(target.exists())
        assert not target.exists() or read_records(target) == expected

    assert kill_at_every_step(prepare, check) > 6
    assert seen == {False, True}
    assert read_records(path) == expected


CHECKS = (
    check_includes_write_ahead_log,
    check_atomic_when_killed,
)


@pytest.mark.parametrize("check", CHECKS)
def test_backup_crash_safety(check: Callable[[Path, Path], None], path: Path, target: Path) -> None:
    check(path, target)


def copied_without_sqlite(path: Path, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        backup, "copy_pages", lambda source, copied, progress: shutil.copyfile(path, copied)
    )


def written_under_its_name(path: Path, patch: pytest.MonkeyPatch) -> None:
    @contextmanager
    def planted(target: Path) -> Iterator[Path]:
        target.touch()
        yield target

    patch.setattr(backup, "temporary_sibling", planted)
    patch.setattr(backup.os, "link", lambda temporary, target: None)


@pytest.mark.parametrize(
    ("bug", "check"),
    list(zip((copied_without_sqlite, written_under_its_name), CHECKS, strict=True)),
)
def test_backup_checks_detect_planted_bug(
    bug: Callable[[Path, pytest.MonkeyPatch], None],
    check: Callable[[Path, Path], None],
    path: Path,
    target: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bug(path, monkeypatch)
    with pytest.raises((AssertionError, ConfigurationError)):
        check(path, target)


def test_backup_is_consistent_under_concurrent_writes(
    path: Path, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_log(path, commits=600)
    identity = read_identity(path)
    monkeypatch.setattr(backup, "PAGES_PER_STEP", 1)
    with Process("endless", path, 0) as process:
        before = {int(process.line().split()[0]) for _ in range(30)}
        meanwhile: list[int] = []

        def progress(done: int, total: int) -> None:
            """During the copy, let the service commit more records than the log held before."""
            assert 0 < done <= total
            if not meanwhile:
                records = query_file(path, "SELECT count(*) FROM record")
                while not meanwhile or meanwhile[-1] <= records:
                    meanwhile.append(int(process.line().split()[0]))

        back_up(path, target, force=False, progress=progress)
    stored = {record.transaction for record in read_records(target)}
    held = [number for number in range(10_000) if transaction_id(identity, number) in stored]
    assert set(held) >= before, "all records acknowledged before the backup"
    assert held == list(range(len(held))), "without gaps"
    assert meanwhile[-1] not in held, "and nothing that came later"
    assert query_file(target, "PRAGMA integrity_check") == "ok"


def interrupted(done: int, total: int) -> None:
    raise KeyboardInterrupt


def terminated(done: int, total: int) -> None:
    signal.raise_signal(signal.SIGINT)


@pytest.mark.parametrize("progress", [interrupted, terminated])
@pytest.mark.parametrize("force", [False, True])
def test_interrupted_backup_leaves_nothing(
    path: Path,
    target: Path,
    progress: Callable[[int, int], None],
    force: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    create_log(path)
    monkeypatch.setattr(backup, "PAGES_PER_STEP", 2)
    if force:
        target.write_bytes(b"the former backup")
    with pytest.raises(KeyboardInterrupt):
        back_up(path, target, force=force, progress=progress)
    assert os.listdir(target.parent) == (["backup.db"] if force else [])
    assert not force or target.read_bytes() == b"the former backup"
    assert sorted(os.listdir(path.parent)) == ["log.db", "log.db.lock"]
    assert len(read_records(path)) == 4


def test_backup_reports_full_disk_and_leaves_nothing(path: Path, target: Path) -> None:
    create_log(path, commits=300)

    def work() -> None:
        # The limit is on the size of each file; reaching it is what a full disk looks like.
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, resource.RLIM_INFINITY))
        with pytest.raises(ConfigurationError, match=r"backup.db cannot be written: .*full; "):
            back_up(path, target, force=False, progress=no_progress)

    assert wait_for_child(start_child(work)) == 0
    assert os.listdir(target.parent) == []


def test_backup_rejects_damaged_log(path: Path, target: Path) -> None:
    create_log(path, commits=100)
    with path.open("r+b") as opened:
        opened.seek(3 * 4096)
        opened.write(b"\xff" * 4096)
    with pytest.raises(ConfigurationError, match=r"log.db .*damaged.*syncpoint log restore"):
        back_up(path, target, force=False, progress=no_progress)
    assert os.listdir(target.parent) == []


def test_backup_rejects_invalid_source_or_target(path: Path, target: Path, tmp_path: Path) -> None:
    def refused(match: str, source: Path, file: Path, force: bool = False) -> None:
        with pytest.raises(ConfigurationError, match=match):
            back_up(source, file, force=force, progress=no_progress)

    refused("no decision log at", path, target)
    assert os.listdir(path.parent) == [], "none was made"
    create_log(path)
    refused("is no directory|there is no directory", path, tmp_path / "absent" / "backup.db")
    refused("is a directory", path, target.parent)
    for name in ("log.db", "log.db-wal", "log.db-shm", "log.db.lock", "log.db.members"):
        refused("belongs to the log itself", path, path.with_name(name), force=True)
    link = tmp_path / "link.db"
    link.symlink_to(path)
    refused("belongs to the log itself", path, link, force=True)
    target.write_bytes(b"mine")
    refused("exists: name another file, or replace it with --force", path, target)
    assert target.read_bytes() == b"mine"
    back_up(path, target, force=True, progress=no_progress)
    assert len(read_records(target)) == 4
    edit(path, "PRAGMA user_version = 77")
    refused("version 77", path, target, force=True)
    other = tmp_path / "other.db"
    edit(other, "CREATE TABLE theirs (x)")
    refused("another application", other, target, force=True)
    assert len(read_records(target)) == 4


def test_backup_never_replaces_special_file(path: Path, target: Path) -> None:
    """Root could otherwise replace a device with a regular file."""
    create_log(path)
    os.mkfifo(target)
    with pytest.raises(ConfigurationError, match=r"backup\.db is a device, a pipe or a socket"):
        back_up(path, target, force=True, progress=no_progress)
    assert target.is_fifo() and os.listdir(target.parent) == ["backup.db"]


@pytest.mark.parametrize("force", [False, True])
def test_backup_follows_symbolic_link(path: Path, target: Path, force: bool) -> None:
    create_log(path)
    disk = target.with_name("disk.db")
    if force:
        disk.write_text("an older backup")
    target.symlink_to(disk)
    back_up(path, target, force=force, progress=no_progress)
    assert target.is_symlink() and not disk.is_symlink()
    assert read_records(disk) == read_records(path)


def test_backup_does_not_replace_file_created_meanwhile(path: Path, target: Path) -> None:
    create_log(path)

    def progress(done: int, total: int) -> None:
        target.write_bytes(b"another backup")

    pages_per_step, backup.PAGES_PER_STEP = backup.PAGES_PER_STEP, 2
    try:
        with pytest.raises(ConfigurationError, match=os.strerror(errno.EEXIST)):
            back_up(path, target, force=False, progress=progress)
    finally:
        backup.PAGES_PER_STEP = pages_per_step
    assert target.read_bytes() == b"another backup"


def test_backup_command(
    config: Path, path: Path, target: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["log", "backup", str(target)]) == 2
    assert "nothing to back up" in capsys.readouterr().err
    create_log(path)
    assert main(["log", "backup", str(target)]) == 0
    output = capsys.readouterr()
    assert output.err == ""
    assert "4 records" in output.out and "Of its commits 3 are unfinished" in output.out
    assert "quarantined for an operator" in output.out and "keys used since" in output.out
    assert main(["log", "backup", str(target)]) == 2
    assert "--force" in capsys.readouterr().err
    assert main(["log", "backup", str(target), "--force", "--json"]) == 0
    plain = json.loads(capsys.readouterr().out)
    assert (plain["file"], plain["records"], plain["unfinished"]) == (str(target), 4, 3)
    assert plain["log"] == read_identity(path).id


def test_backup_and_restore_reject_memory_log(
    config: Path, target: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config.write_text('cluster = "shop"\nlog = "memory:"\n')
    for command in ("backup", "restore"):
        assert main(["log", command, str(target)]) == 2
        error = capsys.readouterr().err
        assert error.count("\n") == 1 and "memory" in error and "sqlite:///" in error


def test_backup_and_restore_of_etcd_log_suggest_etcdctl(
    config: Path, target: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config.write_text('cluster = "shop"\nlog = "etcd://user:secret@a:2379,b:2379/shop"\n')
    for command in ("backup", "restore"):
        assert main(["log", command, str(target)]) == 2
        error = capsys.readouterr().err
        assert "etcdctl --endpoints a:2379 snapshot save" in error and "secret" not in error
