"""Offline changes to an SQLite log: `syncpoint log copy`, and lowering the horizon.

A log is exported and imported as the keys of a key-value log. No other process has the source file
open during an export. It is marked as moved and never used again.

The *horizon*, the transaction id below which the log rejects new decisions, blocks new transactions
if its timestamp lies in the future. `lower_horizon` resets it to the present.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import apsw
import msgspec

from ...errors import ConfigurationError
from ...model import Claim, LogId, id_floor
from ...runtime.posix import fsync_path
from ...runtime.scheduling import system_ms
from ..base import (
    METADATA_NAME,
    PERMANENT_TIMEOUT_MS,
    Incident,
    LogIdentity,
    OperatorDecision,
    RegisteredResource,
)
from ..codec import TRANSACTION_BYTES, pack_transaction
from ..incidents import restore_incident
from ..kv import claims, journals, tombstones
from ..kv.store import (
    UNRESOLVED,
    KeyRange,
    Keyspace,
    claim_name,
    is_unresolved,
    parse_answer,
    pending_value,
    record_value,
)
from ..rows import AWAITED, pack_id
from . import file, schema
from .backup import hold_file_lock, read_summary, temporary_sibling, translate_write_errors
from .file import (
    check_location,
    read_identity,
    read_schema_version,
    translate_error,
    unusable_log_error,
)
from .store import SQLiteStore

ExportedPairs = Iterator[tuple[bytes, bytes]]


@contextmanager
def open_for_export(path: Path) -> Iterator[apsw.Connection]:
    """Mark the log as moved and yield a connection. That is undone if the block raises.

    This can be repeated after a crash. Raises `ConfigurationError` if another process has the log
    open.
    """
    if not path.exists():
        raise unusable_log_error(path, "it does not exist", "name the log that is to be copied")
    connection: apsw.Connection | None = None
    with hold_file_lock(path) as lock:
        try:
            connection = apsw.Connection(os.fspath(path), flags=apsw.SQLITE_OPEN_READWRITE)
            # Leaving WAL mode succeeds only for the sole connection.
            connection.pragma("journal_mode", "delete")
            was_moved = connection.pragma("user_version") == schema.MOVED_VERSION
            if not was_moved:
                read_schema_version(connection, path)
                log = read_identity(connection, path).id
                file.reject_stale_copy(connection, path, log, lock.read_note())
            connection.pragma("user_version", schema.MOVED_VERSION)
            try:
                yield connection
            except BaseException:
                if not was_moved:  # otherwise the earlier copy may be in use
                    connection.pragma("user_version", schema.VERSION)
                raise
        except (apsw.BusyError, apsw.LockedError) as error:
            raise unusable_log_error(
                path, "another process has it open", "end all that use it, and try again"
            ) from error
        except apsw.Error as error:
            system_errno = 0 if connection is None else connection.system_errno
            raise translate_error(error, system_errno, path) from error
        finally:
            if connection is not None:
                connection.close(True)


def export_keys(connection: apsw.Connection, path: Path, layout: Keyspace) -> ExportedPairs:
    """Yield all data except the identity and the horizon, as keys and values."""
    identity = read_identity(connection, path)
    yield from _export_records(connection, layout)
    yield from _export_claims(connection, layout)
    yield from _export_sagas(connection, layout)
    store = SQLiteStore(connection, identity.id)
    store.begin()
    for resource in store.resources():
        yield layout.resources.key(resource.name.encode()), msgspec.json.encode(resource)
    for name, value in store.read_metadata().items():
        yield layout.metadata.key(name.encode()), value.encode()
    for incident in store.incidents():
        yield layout.incidents.key(incident.gid.encode()), msgspec.json.encode(incident)
    for decision in store.operator_decisions():
        yield (
            layout.operator_decisions.key(decision.subject.encode()),
            msgspec.json.encode(decision),
        )


def read_identity_and_horizon(connection: apsw.Connection, path: Path) -> tuple[LogIdentity, bytes]:
    """Return the log's identity and its packed horizon."""
    horizon: bytes = connection.execute("SELECT horizon FROM log").get
    return read_identity(connection, path), horizon


def _export_records(connection: apsw.Connection, layout: Keyspace) -> ExportedPairs:
    rows = connection.execute(
        "SELECT id, CAST(decision AS BLOB), CAST(unmarked AS BLOB), answer, unfinished FROM record"
    )
    for id, decision, pending, answer, unfinished in rows:
        yield layout.records.key(id), record_value(answer, decision)
        if unfinished:
            yield layout.pending.key(id), pending_value(answer, pending)


def _export_claims(connection: apsw.Connection, layout: Keyspace) -> ExportedPairs:
    rows = connection.execute(
        "SELECT space, key, holder, attachment, answer FROM claim "
        "LEFT JOIN record ON record.id = holder"
    )
    for space, key, holder, attachment, answer in rows:
        name = claim_name(Claim(space, key))
        state = AWAITED if answer == AWAITED else None
        yield layout.claims.key(name), record_value(state, holder + attachment)
        yield layout.claims_by_age.key(holder + name), b""
    rows = connection.execute("SELECT space, key, id, timeout_ms, member FROM attempt")
    for space, key, id, timeout_ms, member in rows:
        name = claim_name(Claim(space, key))
        yield layout.attempts.key(name), claims.encode_attempt(id, timeout_ms, member)
        if timeout_ms < PERMANENT_TIMEOUT_MS:  # this index would get a permanent attempt purged
            yield layout.attempts_by_age.key(id + name), b""


def _export_sagas(connection: apsw.Connection, layout: Keyspace) -> ExportedPairs:
    has_due_times = connection.table_exists("main", "saga_due")
    due = "(SELECT due_ms FROM saga_due WHERE run = saga.run)" if has_due_times else "0"
    rows = connection.execute(
        f"SELECT run, id, definition, body, awaits, ended_ms, ifnull({due}, 0), "
        "(SELECT ifnull(max(number) + 1, 0) FROM entry WHERE run = saga.run) FROM saga"
    )
    for run, saga, definition, body, awaits, ended_ms, due_ms, entries in rows:
        if ended_ms is None:
            yield journals.due_key(run, due_ms, layout), definition.encode()
        yield layout.sagas.key(saga.encode()), run
        yield layout.runs.key(run), journals.encode_run(saga, definition, body, awaits or b"")
        if awaits:
            yield layout.awaiting.key(awaits + run), saga.encode()
        elif ended_ms is None:
            yield layout.active_runs.key(run), journals.encode_due_time(due_ms, entries)
        else:
            for put in journals.build_end_puts(run, ended_ms, layout):
                yield put.key, put.value
    for run, number, entry in connection.execute("SELECT run, number, entry FROM entry"):
        yield journals.entry_key(run, number, layout), entry
    rows = connection.execute("SELECT id, run, definition, body, ended_ms FROM saga_id")
    for saga, run, definition, body, ended_ms in rows:
        for put in tombstones.build_puts(saga, run, definition, body, ended_ms, layout):
            yield put.key, put.value


KEYSPACE = Keyspace("log")
"""The key layout in which the importer expects its input."""


def check_target(path: Path) -> None:
    """Raise `ConfigurationError` if the path exists or cannot hold a log."""
    check_location(path)
    if path.exists():
        raise unusable_log_error(path, "it is there already", "name a new file")


@contextmanager
def open_importer(path: Path) -> Iterator[SQLiteImporter]:
    """Yield an importer, and move the new log to `path` if the block succeeds.

    Raises `ConfigurationError` if the path exists or cannot hold a log.
    """
    with hold_file_lock(path), temporary_sibling(path) as temporary:
        check_target(path)
        connection = apsw.Connection(os.fspath(temporary), flags=apsw.SQLITE_OPEN_READWRITE)
        try:
            yield SQLiteImporter(connection)
            connection.pragma("journal_mode", "wal")
        except apsw.Error as error:
            raise translate_error(error, connection.system_errno, path) from error
        finally:
            connection.close(True)
        with translate_write_errors(str(path)):
            fsync_path(temporary)
            os.rename(temporary, path)
            fsync_path(path.parent)


class SQLiteImporter:
    """A `LogImporter` for SQLite. Keys must arrive in the order of `Keyspace.copied_ranges`."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._handlers: dict[KeyRange, Callable[[bytes, bytes], object]] = {
            KEYSPACE.records: self._import_record,
            KEYSPACE.pending: self._import_pending,
            KEYSPACE.claims: self._import_claim,
            KEYSPACE.attempts: self._import_attempt,
            KEYSPACE.runs: self._import_run,
            KEYSPACE.entries: self._import_entry,
            KEYSPACE.active_runs: self._import_active_run,
            KEYSPACE.ended: self._import_end_time,
            KEYSPACE.tombstones: self._import_tombstone,
            KEYSPACE.metadata: self._import_metadata,
        }
        self.count = 0

    async def begin(self, log: LogId) -> None:
        """Create the tables. The file is new, so there can be no conflict."""
        # `open_importer` deletes the file after any error, and syncs it at the end.
        for setting in ("journal_mode = OFF", "synchronous = OFF"):
            self._connection.execute(f"PRAGMA {setting}")
        tables = schema.TABLES, schema.METADATA_TABLE, schema.TOMBSTONE_TABLE, schema.FINISHED_INDEX
        self._connection.execute(f"BEGIN; {' '.join(tables)} {schema.DUE_TABLE}")
        self._execute("INSERT INTO log VALUES (1, ?, 0, x'')", log)
        self._store = SQLiteStore(self._connection, log)

    async def add(self, key: bytes, value: bytes) -> None:
        self.count += 1
        key_range = next(
            candidate
            for candidate in KEYSPACE.copied_ranges
            if candidate.start <= key < candidate.end
        )
        if key_range in self._handlers:
            self._handlers[key_range](key_range.name(key), value)
        elif key_range == KEYSPACE.resources:
            self._import_resource(msgspec.json.decode(value, type=RegisteredResource))
        elif key_range == KEYSPACE.incidents:
            self._store.report(msgspec.json.decode(value, type=Incident))
        elif key_range == KEYSPACE.operator_decisions:
            self._store.record_operator_decision(msgspec.json.decode(value, type=OperatorDecision))
        # The other ranges are indexes of the same data.

    async def end(self, identity: LogIdentity, horizon: bytes) -> None:
        """Write the horizon and the file header, which makes the file a valid log."""
        # An interrupted purge in the original may have left entries without their run.
        self._execute("DELETE FROM entry WHERE run NOT IN (SELECT run FROM saga)")
        self._execute("UPDATE log SET created_ms = ?, horizon = ?", identity.created_ms, horizon)
        for setting in (
            f"application_id = {schema.APPLICATION_ID}",
            f"user_version = {schema.VERSION}",
        ):
            self._connection.execute(f"PRAGMA {setting}")
        self._connection.execute("COMMIT")

    def _execute(self, statement: str, *values: str | int | bytes | None) -> None:
        self._connection.execute(statement, values)

    def _import_record(self, id: bytes, value: bytes) -> None:
        insert = "INSERT INTO record VALUES (?, ?, x'', ?, 0)"
        self._execute(insert, id, value[1:], parse_answer(value))

    def _import_pending(self, id: bytes, value: bytes) -> None:
        branches = value.removeprefix(UNRESOLVED) if is_unresolved(value) else value
        self._execute("UPDATE record SET unmarked = ?, unfinished = 1 WHERE id = ?", branches, id)

    def _import_claim(self, name: bytes, value: bytes) -> None:
        space, _, key = name.decode().partition("\0")
        holder = value[1 : 1 + TRANSACTION_BYTES]
        attachment = value[1 + TRANSACTION_BYTES :]
        self._execute("INSERT INTO claim VALUES (?, ?, ?, ?)", space, key, holder, attachment)

    def _import_attempt(self, name: bytes, value: bytes) -> None:
        space, _, key = name.decode().partition("\0")
        attempt = claims.decode_attempt(value)
        id = pack_id(attempt.transaction)
        insert = "INSERT INTO attempt VALUES (?, ?, ?, ?, ?)"
        self._execute(insert, space, key, id, attempt.timeout_ms, attempt.member)

    def _import_run(self, run: bytes, value: bytes) -> None:
        start = journals.decode_run(value)
        insert = "INSERT INTO saga VALUES (?, ?, ?, ?, ?, NULL)"
        awaits = start.awaits or None
        self._execute(insert, run, start.saga, start.definition, start.body, awaits)

    def _import_entry(self, name: bytes, entry: bytes) -> None:
        run = name[:TRANSACTION_BYTES]
        number = int.from_bytes(name[TRANSACTION_BYTES:], "big")
        self._execute("INSERT INTO entry VALUES (?, ?, ?)", run, number, entry)

    def _import_active_run(self, run: bytes, value: bytes) -> None:
        self._execute("UPDATE saga SET awaits = NULL WHERE run = ?", run)
        due_ms, entries = journals.decode_due_time(value)
        self._store.journals.set_due_time(run, entries, due_ms)

    def _import_end_time(self, run: bytes, when: bytes) -> None:
        ended_ms = int.from_bytes(when, "big")
        self._execute("UPDATE saga SET awaits = NULL, ended_ms = ? WHERE run = ?", ended_ms, run)

    def _import_tombstone(self, name: bytes, value: bytes) -> None:
        tombstone = tombstones.decode(name.decode(), value)
        start = tombstone.start
        run = pack_id(tombstone.start.run)
        insert = "INSERT INTO saga_id VALUES (?, ?, ?, ?, ?)"
        self._execute(insert, start.saga, run, start.definition, start.body, tombstone.ended_ms)

    def _import_metadata(self, name: bytes, value: bytes) -> None:
        self._store.set_metadata(name.decode(), value.decode())

    def _import_resource(self, resource: RegisteredResource) -> None:
        clear = pack_transaction(resource.clear)
        insert = "INSERT INTO resource VALUES (?, ?, ?, ?)"
        self._execute(insert, resource.name, resource.identity, clear, resource.swept_ms)


def lower_horizon(path: Path) -> bool:
    """Set the horizon to now if it or a record lies in the future; return False otherwise.

    Raises `ConfigurationError` if the file is not a decision log, or another process has it open.

    `predates_lowering` has the rules that apply afterwards.
    """
    if not path.exists():
        raise file.unusable_log_error(path, "it does not exist", "correct the log's URL")
    with (
        hold_file_lock(path) as lock,
        translate_write_errors(str(path)),
        closing(apsw.Connection(os.fspath(path), flags=apsw.SQLITE_OPEN_READWRITE)) as connection,
    ):
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
        try:
            connection.execute("PRAGMA synchronous = FULL; BEGIN EXCLUSIVE")
        except apsw.BusyError as error:
            fix = "end all processes that use it, and try again"
            raise file.unusable_log_error(path, "another process has it open", fix) from error
        ahead_ms = read_summary(connection, path).newest_ms
        present_ms = system_ms() + 1
        if ahead_ms < present_ms:
            return False
        identity = file.read_identity(connection, path)
        present = id_floor(present_ms)
        try:
            file.reject_stale_copy(connection, path, identity.id, lock.read_note())
        except ConfigurationError:  # `log restore` rejects it too, and the new note hides it
            cause = f"the decision log {path} was replaced by an older copy"
            SQLiteStore(connection, identity.id).report(restore_incident(cause, 0, present_ms))
        former_ms = max(ahead_ms, identity.former_horizon_ms) + 1
        values = pack_transaction(present), present_ms
        connection.execute("UPDATE log SET horizon = ?, created_ms = ?", values)
        connection.execute(
            "UPDATE resource SET clear = ?1, swept_ms = ?2 WHERE swept_ms > ?2", values
        )
        connection.execute(
            "INSERT OR REPLACE INTO past VALUES (?, ?)", (METADATA_NAME, str(former_ms))
        )
        # Write the note before the commit, or a crash in between would make the file look stale.
        lock.write_note(file.format_note(identity.id, present))
        connection.execute("COMMIT")
    return True
