"""`syncpoint check` for an SQLite log: location, permissions, disk and unfinished records.

The file is read through a read-only connection while other processes use it. Nothing is created:
neither a missing log nor SQLite's auxiliary files.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

import apsw
import msgspec

from ...config import Settings
from ...model import LogId
from ...participant import Finding, Level, LogCheck
from ..base import Incident
from ..check import check_clock, check_unfinished, must_change
from ..codec import unpack_transaction
from ..incidents import pending_promotions
from . import schema
from .file import (
    BUSY_TIMEOUT_MS,
    LOCAL_DISK_HINT,
    STALE_COPY_MESSAGE,
    applicable_note,
    close_without_checkpoint,
    describe_network_file_system,
    describe_unknown_file_system,
    is_stale_copy,
    stale_copy_hint,
)
from .file_systems import find_file_system_type, network_file_system, unknown_file_system
from .lock_file import require_file_locks

with suppress(ImportError):  # POSIX only
    import pwd

MEGABYTE = 1024 * 1024
MIN_FREE_MEGABYTES = 64
RECOMMENDED_FREE_MEGABYTES = 1024

_WAL_HEADER_BYTES = b"\2\2"
_IN_MEMORY = frozenset({"tmpfs", "ramfs"})
_OTHER_PATH_HINT = "use another path in the log's URL"


def check_log(path: Path, settings: Settings) -> LogCheck:
    """Check the log at an absolute path without opening it for writing. Blocks."""
    require_file_locks()
    directory = path.parent
    if not directory.is_dir():
        message = f"there is no directory {directory}"
        return LogCheck(None, [must_change("place", message, f"create it, or {_OTHER_PATH_HINT}")])
    if path.is_dir():
        return LogCheck(
            None, [must_change("place", f"{path} is a directory", "add a file name to the path")]
        )
    findings = [_check_file_system(path), _check_permissions(path), _check_space(directory)]
    if not path.exists():
        message = f"{path} is not there yet: the first process that opens it creates it"
        return LogCheck(None, [*findings, Finding("file", Level.OK, message)])
    log, contents = _check_file(path, settings)
    return LogCheck(log, findings + contents)


def _check_file_system(path: Path) -> Finding:
    kind = network_file_system(path)
    if kind is not None:
        return must_change(
            "place", f"{path} is {describe_network_file_system(kind)}", LOCAL_DISK_HINT
        )
    if (kind := unknown_file_system(path)) is not None:
        return Finding(
            "place", Level.NOTE, f"{path} is {describe_unknown_file_system(kind)}", LOCAL_DISK_HINT
        )
    with suppress(OSError):
        kind = find_file_system_type(
            os.path.realpath(path), Path("/proc/self/mountinfo").read_text()
        )
    if kind in _IN_MEMORY:
        return Finding(
            "place",
            Level.NOTE,
            f"{path} is in memory ({kind}): its decisions do not survive a restart of the machine",
            "put it on a disk",
        )
    return Finding("place", Level.OK, f"{path}, on this machine" + (f" ({kind})" if kind else ""))


def _check_permissions(path: Path) -> Finding:
    """Check the current user's permissions. The service may run as another user."""
    user = _user_name(os.geteuid())
    auxiliary = [
        path.with_name(path.name + suffix) for suffix in ("-wal", "-shm", ".lock", ".members")
    ]
    unwritable = [file for file in (path, *auxiliary) if file.exists() and not _may_write(file)]
    if not _may_write(path.parent):
        unwritable.append(path.parent)
    if unwritable:
        paths = ", ".join(str(file) for file in unwritable)
        return must_change(
            "rights",
            f"user {user} may not write {paths}",
            "run the check as the service's user; if it is that user, give it permission to "
            "write the file, its auxiliary files and their directory",
        )
    message = f"user {user} may write the file and its directory"
    if path.exists() and (owner := path.stat().st_uid) != os.geteuid():
        message += f"; the file belongs to {_user_name(owner)}"
    return Finding("rights", Level.OK, message)


def _check_space(directory: Path) -> Finding:
    status = os.statvfs(directory)
    free = status.f_bavail * status.f_frsize // MEGABYTE
    message = f"{free} MB are free on its disk"
    if free < MIN_FREE_MEGABYTES:
        return must_change(
            "space", f"{message}: without space nothing can commit", "free up disk space"
        )
    if free < RECOMMENDED_FREE_MEGABYTES:
        return Finding("space", Level.NOTE, message, "free up disk space before it runs out")
    return Finding("space", Level.OK, message)


def _check_file(path: Path, settings: Settings) -> tuple[LogId | None, list[Finding]]:
    try:
        before = _read_file_state(path)
        if not before.in_use:
            # A normal reader would leave a write-ahead log behind. Without one, the main file is
            # complete.
            result = _check_snapshot(path, settings, immutable=True)
            if _read_file_state(path) == before:
                return result
        return _check_snapshot(path, settings, immutable=False)
    except apsw.NotADBError:
        return None, [must_change("file", f"{path} is not an SQLite database", _OTHER_PATH_HINT)]
    except apsw.Error as error:
        message = f"{path} cannot be read: {error}"
        fix = "give this user permission to read and write it; else restore it from a backup"
        return None, [must_change("file", message, fix)]


class _FileState(msgspec.Struct, frozen=True):
    """File attributes that change when any process opens or writes the log."""

    in_use: bool
    size: int
    written_ns: int


def _read_file_state(path: Path) -> _FileState:
    status = path.stat()
    in_use = path.with_name(path.name + "-wal").exists()
    return _FileState(in_use, status.st_size, status.st_mtime_ns)


def _check_snapshot(
    path: Path, settings: Settings, *, immutable: bool
) -> tuple[LogId | None, list[Finding]]:
    url = f"file:{quote(os.fspath(path))}" + ("?immutable=1" if immutable else "")
    flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
    connection = apsw.Connection(url, flags=flags)
    try:
        connection.set_busy_timeout(BUSY_TIMEOUT_MS)
        connection.execute("BEGIN")  # read everything from one snapshot
        return _check_tables(connection, path, settings)
    finally:
        close_without_checkpoint(connection)


def _check_tables(
    connection: apsw.Connection, path: Path, settings: Settings
) -> tuple[LogId | None, list[Finding]]:
    application = connection.pragma("application_id")
    version = connection.pragma("user_version")
    tables = connection.execute("SELECT count(*) FROM sqlite_schema").get
    if application == version == tables == 0:
        message = "it is empty: the first process that opens it creates its tables"
        return None, [Finding("file", Level.OK, message)]
    if application != schema.APPLICATION_ID:
        message = f"{path} is the SQLite database of another application"
        return None, [must_change("file", message, _OTHER_PATH_HINT)]
    if version != schema.VERSION:
        message = f"its tables have version {version}, and this program reads {schema.VERSION}"
        is_newer = version > schema.VERSION
        fix = "run the version of Syncpoint that wrote it" if is_newer else _OTHER_PATH_HINT
        return None, [must_change("file", message, fix)]
    row = connection.execute("SELECT id, horizon FROM log").get
    if row is None:
        message = "it is damaged: the row that holds the log's id is missing"
        return None, [must_change("file", message, "restore it from a backup")]
    identity, horizon = row
    file = Finding("file", Level.OK, f"decision log {identity}, schema version {version}")
    with suppress(OSError):
        noted = path.with_name(path.name + ".lock").read_text(errors="replace")
        if is_stale_copy(identity, unpack_transaction(horizon), applicable_note(path, noted)):
            file = must_change("file", f"{path}: {STALE_COPY_MESSAGE}", stale_copy_hint(path))
    findings = [
        file,
        _check_durability(connection),
        *check_clock(unpack_transaction(horizon)),
        *_check_unfinished_records(connection, settings),
    ]
    return LogId(identity), findings


def _check_durability(connection: apsw.Connection) -> Finding:
    # `PRAGMA journal_mode` is wrong for a file opened as immutable, so read the header.
    _, header = connection.read("main", 0, 0, 100)
    if header[18:20] != _WAL_HEADER_BYTES:
        return Finding(
            "durability",
            Level.NOTE,
            "another program has changed journal_mode, so the file no longer uses a write-ahead "
            "log",
            "do not let other programs modify the file; Syncpoint restores the mode when it "
            "opens the log",
        )
    message = "write-ahead log; every process sets synchronous = FULL when it opens the file"
    return Finding("durability", Level.OK, message)


def _check_unfinished_records(connection: apsw.Connection, settings: Settings) -> Iterator[Finding]:
    count, oldest = connection.execute(
        "SELECT count(*), min(id) FROM record WHERE unfinished = 1"
    ).get
    rows = connection.execute("SELECT gid, participant, evidence, noticed_ms FROM incident")
    incidents = [Incident(gid, name, None, evidence, ms) for gid, name, evidence, ms in rows]
    if connection.table_exists("main", "past"):
        incidents += pending_promotions(dict(connection.execute("SELECT name, past FROM past")))
    return check_unfinished(
        count, None if oldest is None else unpack_transaction(oldest), incidents, settings
    )


def _may_write(path: Path) -> bool:
    mode = os.R_OK | os.W_OK | (os.X_OK if path.is_dir() else 0)
    return os.access(path, mode, effective_ids=os.access in os.supports_effective_ids)


def _user_name(user: int) -> str:
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return str(user)
