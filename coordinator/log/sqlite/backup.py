"""Backup and restore of an SQLite log: copy it page by page, verify it, and publish it atomically.

Only SQLite may read a log, even to copy it. Any other copy misses the write-ahead log, and closing
the file would drop the process's SQLite locks.

A restored log lacks the decisions made after its backup. A restore therefore raises the *horizon*,
the transaction id below which the log rejects new decisions, so that those transactions cannot be
decided again.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote

import apsw
import msgspec

from ...errors import ConfigurationError, LogUnavailable, one_line
from ...model import LogId, id_floor, id_time_ms
from ...runtime.posix import fsync_path
from ...runtime.scheduling import system_ms
from ...time_format import format_clock
from ..codec import pack_transaction, unpack_transaction
from ..incidents import restore_incident
from . import schema
from .file import (
    BUSY_TIMEOUT_MS,
    check_location,
    close_without_checkpoint,
    damaged_log_error,
    is_disk_full,
    is_fatal,
    read_identity,
    read_schema_version,
    translate_error,
    unusable_log_error,
)
from .lock_file import FileLock, require_file_locks
from .store import SQLiteStore

LOCK_TIMEOUT_SECONDS = 5.0
PAGES_PER_STEP = 1_000

PageCopyProgress = Callable[[int, int], None]
"""Callback that receives the number of copied pages and the total."""

AUXILIARY_SUFFIXES = ("-wal", "-journal", "-shm")
"""Suffixes of the auxiliary files that SQLite keeps next to an open database."""

_FIRST_ID = "\tfirst id"
"""The metadata entry with the id that a restored log had when it was created."""


class LogFileSummary(msgspec.Struct, frozen=True):
    """Summary of the contents of a log file.

    Attributes:
        unfinished: The number of records with incomplete branches.
        newest_ms: The time of the newest id, including the horizon.
        first_id: The id at its creation, which it shares with all its backups and restored copies.
    """

    log: LogId
    version: int
    records: int
    unfinished: int
    newest_ms: int
    first_id: str


def read_summary(connection: apsw.Connection, path: Path) -> LogFileSummary:
    """Summarize a log file. Raises `ConfigurationError` if this release cannot read it."""
    version = read_schema_version(connection, path)
    if version == 0:
        raise ConfigurationError(f"{path} is empty and holds no decision log: name another file")
    identity = read_identity(connection, path)
    records, unfinished, newest = connection.execute(
        "SELECT count(*), ifnull(sum(unfinished), 0), max(ifnull(max(id), x''), "
        "(SELECT horizon FROM log)) FROM record"
    ).get
    newest_ms = max(identity.created_ms, id_time_ms(unpack_transaction(newest)))
    first_id = None
    if connection.table_exists(None, "past"):
        first_id = connection.execute("SELECT past FROM past WHERE name = ?", (_FIRST_ID,)).get
    return LogFileSummary(
        identity.id, version, records, unfinished, newest_ms, first_id or identity.id
    )


def is_foreign(connection: apsw.Connection) -> bool:
    """Return whether the file is another application's database."""
    if connection.pragma("application_id") == schema.APPLICATION_ID:
        return False
    return bool(connection.execute("SELECT count(*) FROM sqlite_schema").get)


@contextmanager
def hold_file_lock(path: Path) -> Iterator[FileLock]:
    """Hold the log's file lock, which keeps other Syncpoint processes from opening or writing it.

    Raises `LogUnavailable` if another process holds it for too long.
    """
    with translate_write_errors(f"the lock {path}.lock"):
        lock = FileLock(path.with_name(path.name + ".lock"))
    try:
        lock.acquire(LOCK_TIMEOUT_SECONDS)
        yield lock
    finally:
        lock.close()


@contextmanager
def temporary_sibling(path: Path) -> Iterator[Path]:
    """Yield a new private file next to `path`, and delete it on exit unless it was renamed."""
    require_file_locks()
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}.part")
    with translate_write_errors(str(path)):
        os.close(os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
    try:
        yield temporary
    finally:
        remove_with_suffixes(temporary, "", *AUXILIARY_SUFFIXES)


def copy_pages(source: apsw.Connection, target: Path, progress: PageCopyProgress) -> None:
    """Copy a snapshot of `source` to a single file without a journal.

    An exception from `progress` aborts the copy.

    Raises:
        apsw.Error: The source cannot be read.
        OSError: The disk is full.
    """
    connection = apsw.Connection(os.fspath(target), flags=apsw.SQLITE_OPEN_READWRITE)
    try:
        # The caller deletes the file after any error, and syncs it at the end.
        for setting in ("journal_mode = OFF", "synchronous = OFF"):
            connection.execute(f"PRAGMA {setting}")
        with connection.backup("main", source, "main") as backup:
            while not backup.step(PAGES_PER_STEP):
                progress(backup.page_count - backup.remaining, backup.page_count)
        connection.pragma("journal_mode", "delete")
    except apsw.Error as error:
        if is_disk_full(error, connection.system_errno):
            raise OSError(0, "its disk is full") from error
        raise
    finally:
        connection.close(True)


def find_corruption(connection: apsw.Connection) -> str:
    """Return the first problem that `PRAGMA integrity_check` finds, or an empty string."""
    result = connection.pragma("integrity_check", 1)
    return "" if result == "ok" else str(result)


def remove_with_suffixes(path: Path, *suffixes: str) -> None:
    """Delete the files named `path` plus each suffix, if they exist."""
    for suffix in suffixes:
        path.with_name(path.name + suffix).unlink(missing_ok=True)


@contextmanager
def translate_write_errors(subject: str) -> Iterator[None]:
    """Convert an `OSError` into a `ConfigurationError` about `subject`."""
    try:
        yield
    except OSError as error:
        raise ConfigurationError(
            f"{subject} cannot be written: {error.strerror or error}; fix that, or choose another "
            "location"
        ) from error


# `syncpoint log backup`.


def back_up(path: Path, target: Path, *, force: bool, progress: PageCopyProgress) -> LogFileSummary:
    """Copy the log at `path` to `target`, atomically and durably.

    An existing regular file is replaced only with `force`, and any other kind of file never. A
    symbolic link is followed. After any error, including one from `progress`, no file is left
    behind.

    All pages are read in one read transaction, which blocks no writer. Meanwhile the write-ahead
    log cannot be truncated, and a process that opens the log waits up to SQLite's busy timeout.

    A backup that is killed can leave a `.part` file, which may be deleted.

    Raises:
        ConfigurationError: The log or the target cannot be used.
        LogUnavailable: The log's file lock could not be acquired.
    """
    if not path.exists():
        raise ConfigurationError(f"there is no decision log at {path}: there is nothing to back up")
    _check_target(path, target, force)
    target = Path(os.path.realpath(target))  # a rename would replace the link itself
    with temporary_sibling(target) as temporary:
        with _open_snapshot(path) as source, translate_write_errors(str(target)):
            copy_pages(source, temporary, progress)
        summary = _verify_copy(temporary, path)
        with translate_write_errors(str(target)):
            fsync_path(temporary)
            if force:
                os.replace(temporary, target)
            else:
                os.link(temporary, target)  # unlike a rename it never replaces a file
            fsync_path(target.parent)
    return summary


def write_copy(
    source: apsw.Connection, path: Path, target: Path, progress: PageCopyProgress
) -> None:
    """Copy a read transaction on the log at `path` into an empty file, verify it and sync it."""
    try:
        with translate_write_errors(str(target)):
            copy_pages(source, target, progress)
            _verify_copy(target, path)
            fsync_path(target)
    except apsw.Error as error:
        raise translate_error(error, source.system_errno, path) from error


def _check_target(path: Path, target: Path, force: bool) -> None:
    if not target.parent.is_dir():
        raise ConfigurationError(f"{target}: there is no directory {target.parent}; create it")
    if target.is_dir():
        raise ConfigurationError(f"{target} is a directory: add a file's name to it")
    if target.exists() and not target.is_file():
        raise ConfigurationError(f"{target} is a device, a pipe or a socket: name a file")
    log_files = {f"{path}{suffix}" for suffix in ("", ".lock", ".members", *AUXILIARY_SUFFIXES)}
    if os.path.realpath(target) in log_files:
        raise ConfigurationError(f"{target} belongs to the log itself: name another file")
    if target.exists() and not force:
        raise ConfigurationError(f"{target} exists: name another file, or replace it with --force")


@contextmanager
def _open_snapshot(path: Path) -> Iterator[apsw.Connection]:
    """Yield a connection with a read transaction on the log."""
    connection: apsw.Connection | None = None
    try:
        # Opening the first connection and closing the last one write to the file, so both need the
        # lock.
        with hold_file_lock(path):
            connection = apsw.Connection(os.fspath(path), flags=apsw.SQLITE_OPEN_READWRITE)
            connection.set_busy_timeout(BUSY_TIMEOUT_MS)
            connection.execute("BEGIN")
            read_summary(connection, path)
        yield connection
    except apsw.Error as error:
        system_errno = 0 if connection is None else connection.system_errno
        raise translate_error(error, system_errno, path) from error
    finally:
        if connection is not None:
            _close(connection, path)


def _close(connection: apsw.Connection, path: Path) -> None:
    try:
        with hold_file_lock(path):
            connection.close()
    except LogUnavailable, apsw.Error:
        close_without_checkpoint(connection)


def _verify_copy(copied: Path, path: Path) -> LogFileSummary:
    connection = apsw.Connection(os.fspath(copied), flags=apsw.SQLITE_OPEN_READONLY)
    try:
        corruption = find_corruption(connection)
        if corruption:
            raise damaged_log_error(path, corruption)
        return read_summary(connection, path)
    finally:
        connection.close(True)


# `syncpoint log restore`.


class RestoreResult(msgspec.Struct, frozen=True):
    """A summary of the restored log, and the new path of the replaced log, if there was one."""

    summary: LogFileSummary
    replaced_path: Path | None


class _ReplacedLog(msgspec.Struct, frozen=True):
    """The log that a restore replaces.

    Attributes:
        log: Its id, or None if it cannot be read.
        is_self_contained: True if all its data is in the main file and none in auxiliary files.
    """

    log: LogId | None = None
    newest_ms: int = 0
    is_self_contained: bool = False
    first_id: str | None = None


def restore(
    path: Path,
    source: Path,
    *,
    force: bool,
    progress: PageCopyProgress,
    verified: Mapping[str, str] = {},
) -> RestoreResult:
    """Restore the backup `source` to `path`. An existing log is replaced only with `force`.

    No process may have the log open. After any error, including one from `progress`, the existing
    log is untouched.

    The backup lacks later decisions. A still prepared branch of such a transaction would be rolled
    back as undecided, so no decision may ever be recorded for it. The horizon is therefore raised
    in a temporary file before that file becomes the log. If the restore is killed, the path holds
    the old log, the restored log with its new horizon, or nothing.

    The restored log has an incident, or else `verified`: the metadata of a restore that a manifest
    has verified. That restore gives the log a new id. Any other keeps the id of the replaced log,
    whose branches are still in the databases.

    Raises:
        ConfigurationError: The backup or the path cannot be used.
        LogUnavailable: The log's file lock could not be acquired.
    """
    check_location(path)
    _check_source(path, source)
    if path.exists() and not force:
        raise unusable_log_error(
            path,
            "there is a log already, which knows more than its backups",
            "if that log cannot be used, replace it with --force, which keeps it under "
            "another name",
        )
    with hold_file_lock(path):
        replaced = _checkpoint_replaced_log(path) if path.exists() else _ReplacedLog()
        with temporary_sibling(path) as temporary:
            with _open_backup(source) as backup, translate_write_errors(str(path)):
                copy_pages(backup, temporary, progress)
            summary = _verify_and_raise_horizon(temporary, source, replaced, verified)
            with translate_write_errors(str(path)):
                if path.exists():
                    _copy_ownership(path, temporary)
                fsync_path(temporary)
                replaced_path = _replace(path, temporary, replaced)
    return RestoreResult(summary, replaced_path)


def _check_source(path: Path, source: Path) -> None:
    if not source.is_file():
        problem = "is a directory" if source.is_dir() else "does not exist"
        raise ConfigurationError(f"the backup {source} {problem}: name a backup's file")
    if path.exists() and os.path.samefile(path, source):
        raise ConfigurationError(f"{source} is the log itself: name a backup of it")


def _checkpoint_replaced_log(path: Path) -> _ReplacedLog:
    """Move all data of the old log into its main file. Raises if another process has it open."""
    connection: apsw.Connection | None = None
    try:
        connection = apsw.Connection(os.fspath(path), flags=apsw.SQLITE_OPEN_READWRITE)
        if is_foreign(connection):
            raise unusable_log_error(
                path, "it is the SQLite database of another application", "choose another path"
            )
        # Leaving WAL mode succeeds only for the sole connection.
        mode = connection.pragma("journal_mode", "delete")
        is_self_contained = mode == "delete"
        try:
            summary = read_summary(connection, path)
        except apsw.Error, ConfigurationError:  # damaged, or of a later version
            return _ReplacedLog(is_self_contained=is_self_contained)
        return _ReplacedLog(summary.log, summary.newest_ms, is_self_contained, summary.first_id)
    except (apsw.BusyError, apsw.LockedError) as error:
        raise unusable_log_error(
            path, "another process has it open", "end all that use it, and try again"
        ) from error
    except apsw.Error as error:
        system_errno = 0 if connection is None else connection.system_errno
        if not is_fatal(error, system_errno):
            raise translate_error(error, system_errno, path) from error
        return _ReplacedLog()
    finally:
        if connection is not None:
            close_without_checkpoint(connection)


@contextmanager
def _open_backup(source: Path) -> Iterator[apsw.Connection]:
    """Open a backup, or a log that an earlier restore replaced, with its auxiliary files."""
    auxiliary = [source.with_name(source.name + suffix) for suffix in ("-wal", "-journal")]
    is_single_file = not any(file.exists() for file in auxiliary)
    connection: apsw.Connection | None = None
    try:
        # Open a single file as immutable, so that it may be in a read-only directory.
        url = f"file:{quote(os.fspath(source.absolute()))}" + (
            "?immutable=1" if is_single_file else ""
        )
        flags = apsw.SQLITE_OPEN_READONLY if is_single_file else apsw.SQLITE_OPEN_READWRITE
        connection = apsw.Connection(url, flags=flags | apsw.SQLITE_OPEN_URI)
        read_summary(connection, source)
        yield connection
    except apsw.Error as error:
        raise ConfigurationError(
            f"the backup {source} cannot be read: {error}; use another one"
        ) from error
    finally:
        if connection is not None:
            close_without_checkpoint(connection)


def _verify_and_raise_horizon(
    copied: Path, source: Path, replaced: _ReplacedLog, verified: Mapping[str, str]
) -> LogFileSummary:
    """Verify the copy, raise its horizon, and return its summary."""
    connection = apsw.Connection(os.fspath(copied), flags=apsw.SQLITE_OPEN_READWRITE)
    try:
        corruption = find_corruption(connection)
        if corruption:
            raise ConfigurationError(
                f"the backup {source} is damaged: {one_line(corruption)}; use another one"
            )
        summary = read_summary(connection, source)
        if replaced.first_id not in (None, summary.first_id):
            raise ConfigurationError(
                f"the backup {source} is of the log {summary.log}, and the one to be replaced is "
                f"{replaced.log}: name a backup of that one, or move its file away first"
            )
        # Ids of the current millisecond may be in use.
        present_ms = system_ms() + 1
        newest_ms = max(summary.newest_ms, replaced.newest_ms)
        if newest_ms >= present_ms:
            raise ConfigurationError(
                "this machine's clock is behind the log, which knows of "
                f"{format_clock(newest_ms)}: "
                "set the clock right, then restore"
            )
        log = LogId(secrets.token_hex(8)) if verified else replaced.log or summary.log
        connection.execute(
            "UPDATE log SET id = ?, horizon = ?, created_ms = ?",
            (log, pack_transaction(id_floor(present_ms)), present_ms),
        )
        store = SQLiteStore(connection, log)
        if log != summary.first_id:
            store.set_metadata(_FIRST_ID, summary.first_id)
        for name, value in verified.items():
            store.set_metadata(name, value)
        if not verified:
            cause = f"the decision log was restored from the backup {source}"
            store.report(restore_incident(cause, summary.newest_ms, present_ms))
        connection.pragma("journal_mode", "wal")
        return summary
    except apsw.Error as error:
        raise ConfigurationError(
            f"the backup {source} cannot be made a log: {error}; check the disk, or use another one"
        ) from error
    finally:
        connection.close(True)


def _copy_ownership(path: Path, temporary: Path) -> None:
    """Copy the old log's owner and mode, so that services can open a log restored by root."""
    before = path.stat()
    now = temporary.stat()
    if (before.st_uid, before.st_gid) != (now.st_uid, now.st_gid):
        os.chown(temporary, before.st_uid, before.st_gid)
    os.chmod(temporary, before.st_mode & 0o777)


def _replace(path: Path, temporary: Path, replaced: _ReplacedLog) -> Path | None:
    """Keep the old log under another name, and move the new one into its place."""
    stamp = datetime.now(UTC).strftime("%Y%m%dT%H%M%S.%fZ")
    replaced_path = path.with_name(f"{path.name}.replaced-{stamp}")
    for suffix in ("", "-wal", "-journal"):
        existing = path.with_name(path.name + suffix)
        if existing.exists():
            os.link(existing, replaced_path.with_name(replaced_path.name + suffix))
    fsync_path(path.parent)
    if not replaced.is_self_contained:
        # Without its auxiliary files, it would look like a valid log but lack decisions.
        path.unlink(missing_ok=True)
        fsync_path(path.parent)
    # SQLite would apply the old log's auxiliary files to the new one.
    remove_with_suffixes(path, *AUXILIARY_SUFFIXES)
    fsync_path(path.parent)
    os.rename(temporary, path)
    fsync_path(path.parent)
    return replaced_path if replaced_path.exists() else None
