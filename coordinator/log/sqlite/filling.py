"""Atomic creation of an SQLite log from the keys of a key-value log, for `syncpoint log copy`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import apsw
import msgspec

from syncpoint.coordinator.log.base import Incident, LogIdentity, Resource, Word
from syncpoint.coordinator.log.codec import TRANSACTION_BYTES, pack_transaction
from syncpoint.coordinator.log.rows import key_of
from syncpoint.coordinator.log.shared import claims, journals, saga_ids
from syncpoint.coordinator.log.shared.layout import OPEN, Layout, Range, answer_of, is_open
from syncpoint.coordinator.log.sqlite import schema
from syncpoint.coordinator.log.sqlite.copying import locked, temporary_beside, told
from syncpoint.coordinator.log.sqlite.file import check_place, explained, refuse
from syncpoint.coordinator.log.sqlite.store import Store
from syncpoint.coordinator.model import LogId
from syncpoint.coordinator.runtime.files import make_durable

LAYOUT = Layout("log")
"""The key layout in which the importer expects its input."""


def check_free(path: Path) -> None:
    """Raise `ConfigurationError` if the path exists or cannot hold a log."""
    check_place(path)
    if path.exists():
        raise refuse(path, "it is there already", "name a new file")


@contextmanager
def filling(path: Path) -> Iterator[FileFilling]:
    """Yield an importer, and move the new log to `path` if the block succeeds.

    Raises `ConfigurationError` if the path exists or cannot hold a log.
    """
    with locked(path), temporary_beside(path) as temporary:
        check_free(path)
        connection = apsw.Connection(os.fspath(temporary), flags=apsw.SQLITE_OPEN_READWRITE)
        try:
            yield FileFilling(connection)
            connection.pragma("journal_mode", "wal")
        except apsw.Error as error:
            raise explained(error, connection.system_errno, path) from error
        finally:
            connection.close(True)
        with told(str(path)):
            make_durable(temporary)
            os.rename(temporary, path)
            make_durable(path.parent)


class FileFilling:
    """A `LogImporter` for SQLite. Keys must arrive in the order of `Keyspace.copied_ranges`."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._add: dict[Range, Callable[[bytes, bytes], object]] = {
            LAYOUT.records: self._record,
            LAYOUT.left: self._left,
            LAYOUT.claims: self._claim,
            LAYOUT.attempts: self._attempt,
            LAYOUT.runs: self._run,
            LAYOUT.entries: self._entry,
            LAYOUT.going: self._going,
            LAYOUT.ended: self._ended,
            LAYOUT.forgotten: self._forgotten,
            LAYOUT.pasts: self._past,
        }
        self.count = 0

    async def begin(self, log: LogId) -> None:
        """Create the tables. The file is new, so there can be no conflict."""
        # `open_importer` deletes the file after any error, and syncs it at the end.
        for setting in ("journal_mode = OFF", "synchronous = OFF"):
            self._connection.execute(f"PRAGMA {setting}")
        tables = schema.TABLES, schema.BESIDE, schema.IDS, schema.FINISHED
        self._connection.execute(f"BEGIN; {' '.join(tables)}")
        self._execute("INSERT INTO log VALUES (1, ?, 0, x'')", log)
        self._store = Store(self._connection, log)

    async def add(self, key: bytes, value: bytes) -> None:
        self.count += 1
        key_range = next(
            candidate for candidate in LAYOUT.kept if candidate.start <= key < candidate.end
        )
        if key_range in self._add:
            self._add[key_range](key_range.name(key), value)
        elif key_range == LAYOUT.resources:
            self._resource(msgspec.json.decode(value, type=Resource))
        elif key_range == LAYOUT.incidents:
            self._store.report(msgspec.json.decode(value, type=Incident))
        elif key_range == LAYOUT.words:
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

    def _record(self, id: bytes, value: bytes) -> None:
        insert = "INSERT INTO record VALUES (?, ?, x'', ?, 0)"
        self._execute(insert, id, value[1:], answer_of(value))

    def _left(self, id: bytes, value: bytes) -> None:
        branches = value.removeprefix(OPEN) if is_open(value) else value
        self._execute("UPDATE record SET unmarked = ?, unfinished = 1 WHERE id = ?", branches, id)

    def _claim(self, name: bytes, value: bytes) -> None:
        space, _, key = name.decode().partition("\0")
        holder, attachment = value[1 : 1 + TRANSACTION_BYTES], value[1 + TRANSACTION_BYTES :]
        self._execute("INSERT INTO claim VALUES (?, ?, ?, ?)", space, key, holder, attachment)

    def _attempt(self, name: bytes, value: bytes) -> None:
        space, _, key = name.decode().partition("\0")
        attempt = claims.attempt_of(value)
        id = key_of(attempt.transaction)
        insert = "INSERT INTO attempt VALUES (?, ?, ?, ?, ?)"
        self._execute(insert, space, key, id, attempt.timeout_ms, attempt.member)

    def _run(self, run: bytes, value: bytes) -> None:
        start = journals.run_of(value)
        insert = "INSERT INTO saga VALUES (?, ?, ?, ?, ?, NULL)"
        awaits = start.awaits or None
        self._execute(insert, run, start.saga, start.definition, start.body, awaits)

    def _entry(self, name: bytes, entry: bytes) -> None:
        run, number = name[:TRANSACTION_BYTES], int.from_bytes(name[TRANSACTION_BYTES:], "big")
        self._execute("INSERT INTO entry VALUES (?, ?, ?)", run, number, entry)

    def _going(self, run: bytes, _: bytes) -> None:
        self._execute("UPDATE saga SET awaits = NULL WHERE run = ?", run)

    def _ended(self, run: bytes, when: bytes) -> None:
        ended_ms = int.from_bytes(when, "big")
        self._execute("UPDATE saga SET awaits = NULL, ended_ms = ? WHERE run = ?", ended_ms, run)

    def _forgotten(self, name: bytes, value: bytes) -> None:
        tombstone = saga_ids.read(name.decode(), value)
        start, run = tombstone.start, key_of(tombstone.start.run)
        insert = "INSERT INTO saga_id VALUES (?, ?, ?, ?, ?)"
        self._execute(insert, start.saga, run, start.definition, start.body, tombstone.ended_ms)

    def _past(self, name: bytes, value: bytes) -> None:
        self._store.remember(name.decode(), value.decode())

    def _resource(self, resource: Resource) -> None:
        clear = pack_transaction(resource.clear)
        insert = "INSERT INTO resource VALUES (?, ?, ?, ?)"
        self._execute(insert, resource.name, resource.identity, clear, resource.swept_ms)
