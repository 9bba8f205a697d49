"""Atomic creation of an SQLite log from the keys of a key-value log, for `syncpoint log copy`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import apsw
import msgspec

from syncpoint.coordinator.log.base import Incident, LogIdentity, RegisteredResource, Word
from syncpoint.coordinator.log.codec import TRANSACTION_BYTES, pack_transaction
from syncpoint.coordinator.log.rows import pack_id
from syncpoint.coordinator.log.shared import claims, journals, saga_ids
from syncpoint.coordinator.log.shared.layout import (
    UNRESOLVED,
    KeyRange,
    Keyspace,
    is_unresolved,
    parse_answer,
)
from syncpoint.coordinator.log.sqlite import schema
from syncpoint.coordinator.log.sqlite.copying import (
    hold_file_lock,
    temporary_sibling,
    translate_write_errors,
)
from syncpoint.coordinator.log.sqlite.file import (
    check_location,
    translate_error,
    unusable_log_error,
)
from syncpoint.coordinator.log.sqlite.store import SQLiteStore
from syncpoint.coordinator.model import LogId
from syncpoint.coordinator.runtime.files import fsync_path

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
        self._connection.execute(f"BEGIN; {' '.join(tables)}")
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
            self._store.give_word(msgspec.json.decode(value, type=Word))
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
        holder, attachment = value[1 : 1 + TRANSACTION_BYTES], value[1 + TRANSACTION_BYTES :]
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
        run, number = name[:TRANSACTION_BYTES], int.from_bytes(name[TRANSACTION_BYTES:], "big")
        self._execute("INSERT INTO entry VALUES (?, ?, ?)", run, number, entry)

    def _import_active_run(self, run: bytes, _: bytes) -> None:
        self._execute("UPDATE saga SET awaits = NULL WHERE run = ?", run)

    def _import_end_time(self, run: bytes, when: bytes) -> None:
        ended_ms = int.from_bytes(when, "big")
        self._execute("UPDATE saga SET awaits = NULL, ended_ms = ? WHERE run = ?", ended_ms, run)

    def _import_tombstone(self, name: bytes, value: bytes) -> None:
        tombstone = saga_ids.decode(name.decode(), value)
        start, run = tombstone.start, pack_id(tombstone.start.run)
        insert = "INSERT INTO saga_id VALUES (?, ?, ?, ?, ?)"
        self._execute(insert, start.saga, run, start.definition, start.body, tombstone.ended_ms)

    def _import_metadata(self, name: bytes, value: bytes) -> None:
        self._store.remember(name.decode(), value.decode())

    def _import_resource(self, resource: RegisteredResource) -> None:
        clear = pack_transaction(resource.clear)
        insert = "INSERT INTO resource VALUES (?, ?, ?, ?)"
        self._execute(insert, resource.name, resource.identity, clear, resource.swept_ms)
