"""Refuse the statements on a snapshot's database that would not read the snapshot.

A statement belongs to a `snapshot()` block if it runs in the block's context, or if the block has
adopted its session or connection. The latter covers an object that a synchronous FastAPI dependency
yields from the block, because the endpoint runs in another context. The other sessions of that
request cannot query the database either.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sqlalchemy import Connection, Dialect
from sqlalchemy.orm import Session

from syncpoint.coordinator.errors import usage_error
from syncpoint.coordinator.transaction.context import (
    SnapshotBlock,
    current_snapshot,
    open_snapshots,
)

from ...sql_scanner import CONTROLS, scan
from ..interface import (
    ORMReader,
    SQLDatabase,
    list_request_readers,
    reject_beside_request,
    unwrap_proxy,
)
from .state import ORMConnectionState
from .targets import find_target


class _Source(NamedTuple):
    database: SQLDatabase
    dialect: Dialect | None


def adopt(target: Session | Connection) -> None:
    """Let the current block adopt a session or connection that is created in it."""
    if (block := current_snapshot()) is not None:
        block.adopt(target)


def check_statement(connection: Connection, statement: str) -> None:
    """Raise `TransactionError` if the statement belongs to a snapshot that it would not read."""
    dialect = connection.dialect.name
    current = current_snapshot()
    block = current if current is not None and current.is_open else _find_adopter(connection)
    if block is None:
        if reader := _find_bypassed(list_request_readers(statement, dialect), connection):
            reject_beside_request("this session or connection", reader)
        return
    if CONTROLS.issuperset(scan(statement, dialect).commands):
        return
    readers = [each for each in block.readers.values() if isinstance(each, ORMReader)]
    if (reader := _find_bypassed(readers, connection)) is None:
        return
    name = reader.database.participant.name
    session = f"{name}.blocking.session()" if block.blocking else f"await {name}.session()"
    if block is current:
        raise usage_error(
            f"this session or connection would use {name} outside the snapshot: use `{session}`, "
            'or give the participant the engine with auto_enlist="strict". Do other work before '
            "or after the snapshot() block"
        )
    raise usage_error(
        f"this session or connection has left the context of its snapshot() block, as in a `def` "
        f"dependency of FastAPI, and would use {name} outside the snapshot: pass on `{session}` "
        "instead, or take the snapshot in the function that runs the queries"
    )


def _find_bypassed(readers: Sequence[ORMReader], connection: Connection) -> ORMReader | None:
    """Return the reader of the connection's database, unless the connection reads a snapshot."""
    if not readers or any(_reads_through(each, connection) for each in readers):
        return None
    sources = [_Source(each.database, each.engine and each.engine.dialect) for each in readers]
    source = find_target(sources, connection.engine, connection)
    return None if source is None else readers[sources.index(source)]


def _find_adopter(connection: Connection) -> SnapshotBlock | None:
    reference = ORMConnectionState.of(connection).last_session
    session = reference and reference()
    blocks = open_snapshots.copy()
    return next((b for b in blocks if b.has_adopted(connection) or b.has_adopted(session)), None)


def _reads_through(reader: ORMReader, connection: Connection) -> bool:
    reference = ORMConnectionState.of(connection).reader
    if reference is not None and reference() is reader:
        return True
    driver_connection = unwrap_proxy(connection.connection.driver_connection)
    return reader.is_own(getattr(driver_connection, "borrowed", driver_connection))
