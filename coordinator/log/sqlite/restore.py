"""`syncpoint log restore`: replace the log with a backup whose horizon is raised to the present.

The backup lacks later decisions. A still prepared branch of such a transaction would be rolled back
as undecided, so no decision may ever be recorded for it. The horizon is therefore raised in a
temporary file before that file becomes the log. If the restore is killed, the path holds the old
log, the restored log with its new horizon, or nothing.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote

import apsw
import msgspec

from ...errors import ConfigurationError, one_line
from ...model import LogId, id_floor
from ...runtime.files import fsync_path
from ..codec import pack_transaction
from .file import (
    check_location,
    close_without_checkpoint,
    is_fatal,
    translate_error,
    unusable_log_error,
)
from .file_copy import (
    AUXILIARY_SUFFIXES,
    LogFileSummary,
    PageCopyProgress,
    copy_pages,
    find_corruption,
    hold_file_lock,
    is_foreign,
    read_summary,
    remove_with_suffixes,
    temporary_sibling,
    translate_write_errors,
)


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


def restore(path: Path, source: Path, *, force: bool, progress: PageCopyProgress) -> RestoreResult:
    """Restore the backup `source` to `path`. An existing log is replaced only with `force`.

    No process may have the log open. After any error, including one from `progress`, the existing
    log is untouched.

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
            summary = _verify_and_raise_horizon(temporary, source, replaced)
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
        except (apsw.Error, ConfigurationError):  # damaged, or of a later version
            return _ReplacedLog(is_self_contained=is_self_contained)
        return _ReplacedLog(summary.log, summary.newest_ms, is_self_contained)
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


def _verify_and_raise_horizon(copied: Path, source: Path, replaced: _ReplacedLog) -> LogFileSummary:
    """Verify the copy, raise its horizon, and return its summary."""
    connection = apsw.Connection(os.fspath(copied), flags=apsw.SQLITE_OPEN_READWRITE)
    try:
        corruption = find_corruption(connection)
        if corruption:
            raise ConfigurationError(
                f"the backup {source} is damaged: {one_line(corruption)}; use another one"
            )
        summary = read_summary(connection, source)
        if replaced.log not in (None, summary.log):
            raise ConfigurationError(
                f"the backup {source} is of the log {summary.log}, and the one to be replaced is "
                f"{replaced.log}: name a backup of that one, or move its file away first"
            )
        # Ids of the current millisecond may be in use.
        present_ms = time.time_ns() // 1_000_000 + 1
        newest_ms = max(summary.newest_ms, replaced.newest_ms)
        if newest_ms >= present_ms:
            raise ConfigurationError(
                "this machine's clock is behind the log, which knows of "
                f"{_format_time(newest_ms)}: "
                "set the clock right, then restore"
            )
        connection.execute(
            "UPDATE log SET horizon = ?, created_ms = ?",
            (pack_transaction(id_floor(present_ms)), present_ms),
        )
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
    before, now = path.stat(), temporary.stat()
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


def _format_time(unix_ms: int) -> str:
    return datetime.fromtimestamp(unix_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
