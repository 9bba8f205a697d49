"""Export of an SQLite log as the keys of a key-value log, for `syncpoint log copy`.

No other process has the file open during the export. It is marked as moved and never used again.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import apsw
import msgspec

from syncpoint.coordinator.log.base import LogIdentity
from syncpoint.coordinator.log.rows import AWAITED
from syncpoint.coordinator.log.shared import claims, journals, saga_ids
from syncpoint.coordinator.log.shared.layout import (
    Keyspace,
    claim_name,
    pending_value,
    record_value,
)
from syncpoint.coordinator.log.sqlite import schema
from syncpoint.coordinator.log.sqlite.copying import hold_file_lock
from syncpoint.coordinator.log.sqlite.file import (
    read_identity,
    read_schema_version,
    translate_error,
    unusable_log_error,
)
from syncpoint.coordinator.log.sqlite.store import SQLiteStore
from syncpoint.coordinator.model import Claim

ExportedPairs = Iterator[tuple[bytes, bytes]]


@contextmanager
def open_for_export(path: Path) -> Iterator[apsw.Connection]:
    """Mark the log as moved and yield a connection. The mark is undone if the block raises.

    This can be repeated after a crash. Raises `ConfigurationError` if another process has the log
    open.
    """
    if not path.exists():
        raise unusable_log_error(path, "it does not exist", "name the log that is to be copied")
    connection: apsw.Connection | None = None
    with hold_file_lock(path):
        try:
            connection = apsw.Connection(os.fspath(path), flags=apsw.SQLITE_OPEN_READWRITE)
            # Leaving WAL mode succeeds only for the sole connection.
            connection.pragma("journal_mode", "delete")
            if connection.pragma("user_version") != schema.MOVED_VERSION:
                read_schema_version(connection, path)
            connection.pragma("user_version", schema.MOVED_VERSION)
            try:
                yield connection
            except BaseException:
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
    for name, value in store.remembered().items():
        yield layout.metadata.key(name.encode()), value.encode()
    for incident in store.incidents():
        yield layout.incidents.key(incident.gid.encode()), msgspec.json.encode(incident)
    for word in store.words():
        yield layout.operator_decisions.key(word.subject.encode()), msgspec.json.encode(word)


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
        yield layout.attempts_by_age.key(id + name), b""


def _export_sagas(connection: apsw.Connection, layout: Keyspace) -> ExportedPairs:
    rows = connection.execute("SELECT run, id, definition, body, awaits, ended_ms FROM saga")
    for run, saga, definition, body, awaits, ended_ms in rows:
        yield layout.sagas.key(saga.encode()), run
        yield layout.runs.key(run), journals.encode_run(saga, definition, body, awaits or b"")
        if awaits:
            yield layout.awaiting.key(awaits + run), saga.encode()
        elif ended_ms is None:
            yield layout.active_runs.key(run), b""
        else:
            for put in journals.build_end_puts(run, ended_ms, layout):
                yield put.key, put.value
    for run, system_errno, entry in connection.execute("SELECT run, number, entry FROM entry"):
        yield journals.entry_key(run, system_errno, layout), entry
    rows = connection.execute("SELECT id, run, definition, body, ended_ms FROM saga_id")
    for saga, run, definition, body, ended_ms in rows:
        for put in saga_ids.build_puts(saga, run, definition, body, ended_ms, layout):
            yield put.key, put.value
