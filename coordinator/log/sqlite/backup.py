"""`syncpoint log backup`: a consistent copy of a log file while it is in use.

All pages are read in one read transaction, which blocks no writer. Meanwhile the write-ahead log
cannot be truncated, and a process that opens the log waits up to SQLite's busy timeout.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import apsw

from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log.sqlite.copying import (
    BESIDE,
    Contents,
    Progress,
    contents,
    copy,
    damage,
    locked,
    temporary_beside,
    told,
)
from syncpoint.coordinator.log.sqlite.file import (
    BUSY_TIMEOUT_MS,
    close_without_checkpoint,
    damaged,
    explained,
)
from syncpoint.coordinator.runtime.files import make_durable


def back_up(path: Path, target: Path, *, force: bool, progress: Progress) -> Contents:
    """Copy the log at `path` to `target`, atomically and durably.

    An existing regular file is replaced only with `force`, and any other kind of file never. A
    symbolic link is followed. After any error, including one from `progress`, no file is left
    behind.

    Raises:
        ConfigurationError: The log or the target cannot be used.
        LogUnavailable: The log's file lock could not be acquired.
    """
    if not path.exists():
        raise ConfigurationError(f"there is no decision log at {path}: there is nothing to back up")
    _check_target(path, target, force)
    target = Path(os.path.realpath(target))  # a rename would replace the link itself
    with temporary_beside(target) as temporary:
        with _reading(path) as source, told(str(target)):
            copy(source, temporary, progress)
        summary = _checked(temporary, path)
        with told(str(target)):
            make_durable(temporary)
            if force:
                os.replace(temporary, target)
            else:
                os.link(temporary, target)  # unlike a rename it never replaces a file
            make_durable(target.parent)
    return summary


def _check_target(path: Path, target: Path, force: bool) -> None:
    if not target.parent.is_dir():
        raise ConfigurationError(f"{target}: there is no directory {target.parent}; create it")
    if target.is_dir():
        raise ConfigurationError(f"{target} is a directory: add a file's name to it")
    if target.exists() and not target.is_file():
        raise ConfigurationError(f"{target} is a device, a pipe or a socket: name a file")
    log_files = {f"{path}{suffix}" for suffix in ("", ".lock", ".members", *BESIDE)}
    if os.path.realpath(target) in log_files:
        raise ConfigurationError(f"{target} belongs to the log itself: name another file")
    if target.exists() and not force:
        raise ConfigurationError(f"{target} exists: name another file, or replace it with --force")


@contextmanager
def _reading(path: Path) -> Iterator[apsw.Connection]:
    """Yield a connection with a read transaction on the log."""
    connection: apsw.Connection | None = None
    try:
        # Opening the first connection and closing the last one write to the file, so both need the
        # lock.
        with locked(path):
            connection = apsw.Connection(os.fspath(path), flags=apsw.SQLITE_OPEN_READWRITE)
            connection.set_busy_timeout(BUSY_TIMEOUT_MS)
            connection.execute("BEGIN")
            contents(connection, path)
        yield connection
    except apsw.Error as error:
        system_errno = 0 if connection is None else connection.system_errno
        raise explained(error, system_errno, path) from error
    finally:
        if connection is not None:
            _close(connection, path)


def _close(connection: apsw.Connection, path: Path) -> None:
    try:
        with locked(path):
            connection.close()
    except (LogUnavailable, apsw.Error):
        close_without_checkpoint(connection)


def _checked(copied: Path, path: Path) -> Contents:
    connection = apsw.Connection(os.fspath(copied), flags=apsw.SQLITE_OPEN_READONLY)
    try:
        corruption = damage(connection)
        if corruption:
            raise damaged(path, corruption)
        return contents(connection, path)
    finally:
        connection.close(True)
