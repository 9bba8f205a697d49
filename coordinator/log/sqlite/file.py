"""Open and validate the file of an SQLite log, and classify SQLite's errors.

`open_file` returns a connection to a valid, durable Syncpoint log, or raises `ConfigurationError`
that names the file, the problem and the fix. It never writes to another application's file. The
caller must hold the log's file lock.

To detect a file that was replaced by an older copy, the module compares its *horizon*, the
transaction id below which the log rejects new decisions, with the one noted in the lock file.
"""

from __future__ import annotations

import errno
import os
import secrets
from pathlib import Path

import apsw

from ...errors import ConfigurationError, one_line
from ...model import LogId, TransactionId, id_floor
from ...runtime.posix import fsync_path
from ...runtime.scheduling import system_ms
from ..base import METADATA_NAME, LogIdentity
from ..codec import pack_transaction, unpack_transaction
from . import schema
from .file_systems import network_file_system

BUSY_TIMEOUT_MS = 5_000
MAX_PREPARED_STATEMENTS = 256

MAX_QUICK_CHECK_BYTES = 16 * 1024 * 1024
"""Files up to this size are fully checked on opening, which takes 0.1 s. Checking a larger one
would block other processes, so its corruption is detected when a page is read.
"""

MAX_PAGES_TO_INDEX = 16_384
"""A file with up to this many used pages (64 MB) gets a missing index on opening. Indexing a
larger one would block other processes.
"""

_DISK_FULL = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_LOST_AFTER_FSYNC = frozenset({apsw.SQLITE_IOERR_FSYNC, apsw.SQLITE_IOERR_DIR_FSYNC})


LOCAL_DISK_HINT = (
    "put it on a local disk of this machine (of a container: on a volume), or use a log that is "
    "meant for several machines: etcd://HOST:2379/NAME"
)


def describe_network_file_system(kind: str) -> str:
    """Describe the risk of a network file system, for use in a message."""
    return f"on a network file system ({kind}), where neither locks nor fsync can be relied on"


def describe_unknown_file_system(kind: str) -> str:
    """Describe the risk of an unrecognized FUSE file system, for use in a message."""
    return (
        f"on a file system that another program serves ({kind}): if that is on a network, neither "
        "locks nor fsync can be relied on, and decisions may be lost"
    )


def check_location(path: Path) -> None:
    """Raise `ConfigurationError` if the path cannot hold a log. Creates nothing."""
    directory = path.parent
    if not directory.is_dir():
        raise unusable_log_error(
            path, f"there is no directory {directory}", "create it, or correct the path"
        )
    if path.is_dir():
        raise unusable_log_error(path, "it is a directory", "add the name of a file to the path")
    kind = network_file_system(path)
    if kind is not None:
        raise unusable_log_error(
            path, f"it is {describe_network_file_system(kind)}", LOCAL_DISK_HINT
        )


def open_file(path: Path, noted: str = "") -> tuple[apsw.Connection, LogIdentity]:
    """Open or create the log. The caller must hold the file lock.

    `noted` is the note from the lock file, which reveals a stale copy of the log.
    """
    created = _create(path)
    connection: apsw.Connection | None = None
    try:
        connection = apsw.Connection(
            os.fspath(path),
            flags=apsw.SQLITE_OPEN_READWRITE,
            statementcachesize=MAX_PREPARED_STATEMENTS,
        )
        identity = _prepare(connection, path)
        reject_stale_copy(connection, path, identity.id, noted)
    except BaseException as error:
        system_errno = 0
        if connection is not None:
            system_errno = connection.system_errno
            close_without_checkpoint(connection)
        if isinstance(error, apsw.Error):
            raise translate_error(error, system_errno, path) from error
        raise
    if created:
        fsync_path(path.parent)
    return connection, identity


REPLACED = "replaced "
STALE_COPY_MESSAGE = (
    "it is an older copy of the log that was here, and lacks the decisions made since: they could "
    "be made again, and differently"
)


def reject_stale_copy(connection: apsw.Connection, path: Path, log: LogId, noted: str) -> None:
    """Raise `ConfigurationError` if the lock file's note proves that the file is an older copy."""
    horizon = unpack_transaction(connection.execute("SELECT horizon FROM log").get)
    if is_stale_copy(log, horizon, applicable_note(path, noted)):
        raise unusable_log_error(path, STALE_COPY_MESSAGE, stale_copy_hint(path))


def stale_copy_hint(path: Path) -> str:
    """Return the commands that restore a stale copy without allowing decisions to be remade."""
    return (
        f"end all its processes; if the newer file is lost, `mv {path} {path}.older`, then "
        f"`syncpoint log restore {path}.older`"
    )


def format_note(log: LogId, horizon: TransactionId) -> str:
    """Format the note for the lock file. All such notes have the same length."""
    return f"{log} {horizon}\n"


def replaced_note(log: LogId, horizon: TransactionId, inode: int) -> str:
    """Return the note of a process whose open file, with this inode, was replaced.

    The suffix sorts after the horizon itself, so every release refuses a copy with that horizon.
    """
    return f"{format_note(log, horizon)}{REPLACED}{inode}"


def applicable_note(path: Path, noted: str) -> str:
    """Return the note without its `REPLACED` suffix if the original file is back in place."""
    note, _, inode = noted.partition(REPLACED)
    return note if inode and inode == str(path.stat().st_ino) else noted


def is_stale_copy(log: LogId, horizon: TransactionId, noted: str) -> bool:
    """Return whether the note has a higher horizon for this log, which proves a stale copy."""
    known, _, highest = noted.strip().partition(" ")
    return known == log and highest > horizon


def close_without_checkpoint(connection: apsw.Connection) -> None:
    """Close a connection that must not write to the file any more. Never raises."""
    try:
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        connection.close(True)
    except apsw.Error:
        pass  # nothing was written, and the descriptors are closed at exit


def is_disk_full(error: apsw.Error, system_errno: int) -> bool:
    """Return whether the error is a lack of disk space, which a later retry may overcome.

    A failed fsync never counts, whatever its cause, because the data that it lost is unknown.
    """
    if isinstance(error, apsw.FullError):
        return True
    return (
        isinstance(error, apsw.IOError)
        and getattr(error, "extendedresult", 0) not in _LOST_AFTER_FSYNC
        and system_errno in _DISK_FULL
    )


def is_certainly_uncommitted(error: apsw.Error) -> bool:
    """Return whether a disk-full error proves that the transaction did not commit.

    The transaction's last page commits it. That page may be written even though a write to SQLite's
    auxiliary files then fails.
    """
    is_write = getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_WRITE
    return is_write or isinstance(error, apsw.FullError)


def is_fatal(error: apsw.Error, system_errno: int) -> bool:
    """Return whether the error means that this process can no longer trust the file."""
    if isinstance(error, apsw.CorruptError | apsw.NotADBError):
        return True
    return isinstance(error, apsw.IOError) and not is_disk_full(error, system_errno)


def _create(path: Path) -> bool:
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except FileExistsError:
        return False
    except OSError as error:
        raise unusable_log_error(
            path, f"it cannot be created: {error.strerror}", "fix that, or choose another path"
        ) from error
    # No connection of this process has the new file open, so closing it drops no locks.
    os.close(descriptor)
    return True


def _prepare(connection: apsw.Connection, path: Path) -> LogIdentity:
    connection.set_busy_timeout(BUSY_TIMEOUT_MS)
    if connection.readonly("main"):
        raise unusable_log_error(
            path, "it can only be read", "give this user permission to write it"
        )
    version = read_schema_version(connection, path)
    if connection.pragma("journal_mode", "wal") != "wal":
        raise unusable_log_error(
            path, "its file system allows no write-ahead log", "put it on a local disk"
        )
    # fullfsync is for macOS, whose fsync does not reach the disk.
    for setting in ("synchronous = FULL", "fullfsync = ON", "trusted_schema = OFF"):
        connection.execute(f"PRAGMA {setting}")
    # The writer runs checkpoints itself, because automatic ones ignore errors.
    connection.wal_autocheckpoint(0)
    if version == 0:
        _create_tables(connection)
    _checkpoint_fully(connection, path)
    if path.stat().st_size <= MAX_QUICK_CHECK_BYTES:
        result = connection.pragma("quick_check", 1)
        if result != "ok":
            raise damaged_log_error(path, str(result))
    connection.execute(schema.METADATA_TABLE)
    for table, statements in (("saga_id", schema.TOMBSTONE_TABLE), ("saga_due", schema.DUE_TABLE)):
        if not connection.table_exists("main", table):
            connection.execute(f"BEGIN IMMEDIATE; {statements} COMMIT")
    connection.execute(schema.FUNCTION_INDEX)
    if connection.pragma("page_count") - connection.pragma("freelist_count") <= MAX_PAGES_TO_INDEX:
        connection.execute(schema.FINISHED_INDEX)
    return read_identity(connection, path)


def read_identity(connection: apsw.Connection, path: Path) -> LogIdentity:
    """Read the log's identity. Raises `ConfigurationError` if its row is damaged."""
    row = connection.execute("SELECT id, created_ms, horizon FROM log").get
    if row is None:
        raise damaged_log_error(path, "the row that holds the log's id is missing")
    identity, created_ms, horizon = row
    try:
        unpack_transaction(horizon)
    except (TypeError, ValueError) as error:
        raise damaged_log_error(path, f"its horizon cannot be read: {error}") from error
    former_ms = None
    if connection.table_exists("main", "past"):
        former_ms = connection.execute("SELECT past FROM past WHERE name = ?", (METADATA_NAME,)).get
    return LogIdentity(LogId(identity), created_ms, int(former_ms or 0))


def read_schema_version(connection: apsw.Connection, path: Path) -> int:
    """Return the schema version, or 0 for an empty file. Writes nothing.

    Raises `ConfigurationError` if the file is not a log that this release can read.
    """
    application = connection.pragma("application_id")
    version: int = connection.pragma("user_version")
    tables = connection.execute("SELECT count(*) FROM sqlite_schema").get
    if application == version == tables == 0:
        return 0
    if application != schema.APPLICATION_ID:
        raise unusable_log_error(
            path, "it is the SQLite database of another application", "choose another path"
        )
    if version == schema.MOVED_VERSION:
        raise unusable_log_error(
            path, "it was copied to another place", "name that one in the log's URL"
        )
    if version > schema.VERSION:
        raise unusable_log_error(
            path,
            f"its tables have version {version}, made by a newer version of Syncpoint, and this "
            f"one reads version {schema.VERSION}",
            "upgrade Syncpoint here as well",
        )
    if version < 1:
        raise damaged_log_error(path, f"its tables have version {version}, which never existed")
    if version < schema.VERSION:
        raise unusable_log_error(
            path,
            f"its tables have version {version}, made before the first release of Syncpoint",
            "choose another path",
        )
    return version


def _create_tables(connection: apsw.Connection) -> None:
    """Create the schema and the identity of a new log in one transaction."""
    created_ms = system_ms()
    with connection:
        connection.execute(schema.TABLES)
        connection.execute(f"PRAGMA application_id = {schema.APPLICATION_ID}")
        connection.execute(f"PRAGMA user_version = {schema.VERSION}")
        connection.execute(
            "INSERT INTO log VALUES (1, ?, ?, ?)",
            (secrets.token_hex(8), created_ms, pack_transaction(id_floor(created_ms))),
        )


def _checkpoint_fully(connection: apsw.Connection, path: Path) -> None:
    """Copy and fsync every frame of the write-ahead log into the main file.

    After a failed fsync, a frame may be readable although it is only in memory, so nothing is
    trusted before this checkpoint. The file lock keeps other Syncpoint processes out. Another
    program's open read makes SQLite report busy. That is accepted if all frames were copied, since
    the read then prevented only the truncation.
    """
    try:
        connection.wal_checkpoint("main", apsw.SQLITE_CHECKPOINT_TRUNCATE)
    except apsw.BusyError as error:
        frames, copied = connection.wal_checkpoint("main", apsw.SQLITE_CHECKPOINT_PASSIVE)
        if frames != copied:
            raise unusable_log_error(
                path,
                "another program is still reading it, so that it cannot be checked",
                "end that program (a shell, a backup) and try again",
            ) from error


def translate_error(error: apsw.Error, system_errno: int, path: Path) -> ConfigurationError:
    """Convert an SQLite error into a `ConfigurationError` with the cause and the fix."""
    if is_disk_full(error, system_errno):
        return unusable_log_error(path, "its disk is full", "make space")
    if isinstance(error, apsw.NotADBError):
        return unusable_log_error(
            path,
            "it is not an SQLite database",
            "choose another path, or restore a backup if this was one: `syncpoint log restore FILE "
            "--force`",
        )
    if isinstance(error, apsw.CorruptError):
        return damaged_log_error(path, str(error))
    if isinstance(error, apsw.ReadOnlyError | apsw.CantOpenError | apsw.PermissionsError):
        reason = f" ({os.strerror(system_errno)})" if system_errno else ""
        return unusable_log_error(
            path,
            f"it cannot be opened for writing{reason}",
            "give this user permission to write the file and its directory, where SQLite keeps "
            "two auxiliary files",
        )
    if isinstance(error, apsw.BusyError):
        return unusable_log_error(
            path, "another program holds a lock on it", "end that program and try again"
        )
    return unusable_log_error(
        path, f"SQLite says: {error}", "check its disk, or restore it from a backup"
    )


def damaged_log_error(path: Path, detail: str) -> ConfigurationError:
    """Build the error for a corrupt log file."""
    return unusable_log_error(
        path,
        f"it is damaged: {one_line(detail)}",
        "end all its processes, and restore a backup: `syncpoint log restore FILE --force` keeps "
        "this file under another name",
    )


def unusable_log_error(path: Path, problem: str, fix: str) -> ConfigurationError:
    """Build the standard error for a log file that cannot be used."""
    return ConfigurationError(f"the decision log {path} cannot be used: {problem}; {fix}")
