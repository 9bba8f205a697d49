"""Run the outbox's INSERT on a session or connection of SQLAlchemy. Imported on demand."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine, event, table
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.schema.interface import SchemaTarget
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ...local.adapters import is_instance
from ...orm.sqlalchemy.auto_enlist import join_connection
from ...orm.sqlalchemy.scope import other_transaction_error
from ...orm.sqlalchemy.sqlalchemy_compat import get_write_bind, list_model_binds
from .connections import (
    WRITE_BOTH,
    CallerConnection,
    bind_binary,
    bind_hexadecimal,
    find_branch_owner,
    is_connected_to,
)
from .table import CommitSignal, Insert, OutboxTable
from .uncommitted import track_record

if TYPE_CHECKING:
    from ...orm.sqlalchemy.enlisted_connection import ConnectionGuard

_ASYNCIO = "sqlalchemy.ext.asyncio"
"""Not imported here, because it needs greenlet."""
_DRIVERS = ("psycopg", "psycopg2", "asyncpg")
_unannounced: WeakKeyDictionary[Session, set[CommitSignal]] = WeakKeyDictionary()
"""For each session that has the commit listener, the outboxes in which it has stored rows."""


class SQLAlchemyCaller(CallerConnection):
    """A `Session` or `Connection`, which may be scoped."""

    _guard: ConnectionGuard | None = None

    def __init__(self, given: Any, outbox: OutboxTable) -> None:
        is_scoped = hasattr(given, "session_factory") and callable(given)
        super().__init__(given() if is_scoped else given, outbox)
        self._target: Session | Connection = self._given

    async def _run[T](self, function: Callable[..., T], *arguments: Any) -> T:
        return function(*arguments)

    async def find_participant(self, transaction: RunningTransaction) -> Any:
        return await self._run(self._join, transaction)

    def _join(self, transaction: RunningTransaction) -> Any:
        connection = self._connect()
        self.runs_in_greenlet = connection.dialect.is_async
        guard = join_connection(connection)
        if guard is not None and guard.transaction is transaction:
            self._guard = guard
            return guard.shared.database.participant
        if guard is not None and not guard.is_over:
            raise other_transaction_error(self._target)
        return find_branch_owner(transaction, connection.connection.driver_connection)

    async def before_joined_send(self) -> None:
        if self._guard is not None:
            await self._run(self._guard.before_direct_write)

    def after_joined_send(self) -> None:
        if self._guard is not None:
            self._guard.after_direct_write()

    async def require_transaction(self) -> None:
        await self._run(self._reject_autocommit)

    def _reject_autocommit(self) -> None:
        if getattr(self._connect().connection.dbapi_connection, "autocommit", False):
            fix = f"{WRITE_BOTH} on an engine with another isolation level"
            raise self._autocommit_error("has the isolation level AUTOCOMMIT", fix)

    async def fetch(self, query: str) -> Any:
        return await self._run(lambda: self._connect().exec_driver_sql(query).all())

    async def execute(self, insert: Insert) -> int:
        connection = self._connection
        driver = connection.dialect.driver
        is_asyncpg = driver == "asyncpg"
        bound = bind_hexadecimal(insert) if is_asyncpg else bind_binary(insert, sys.modules[driver])
        result = await self._run(connection.exec_driver_sql, *bound)
        if result.rowcount and self._guard is None:
            track_record(self._outbox, self._target, connection)
        return result.rowcount

    def wake_reader(self, signal: CommitSignal) -> None:
        transaction = self._target.get_transaction()
        if not isinstance(transaction, SessionTransaction):
            super().wake_reader(signal)  # a connection's only event precedes its commit
            return
        session = transaction.session  # the target may be a proxy
        if session not in _unannounced:
            _unannounced[session] = set()
            event.listen(session, "after_commit", _wake_readers)
        _unannounced[session].add(signal)

    def has_address(self, database: object, address: SchemaTarget) -> bool:
        return is_connected_to(self._connection.connection.driver_connection, address)

    def _connect(self) -> Connection:
        """Return the connection. A session then sends the savepoints that it has deferred."""
        target = self._target
        bind = target if isinstance(target, Connection) else self._choose_bind(target)
        if bind.dialect.name != "postgresql" or bind.dialect.driver not in _DRIVERS:
            raise self._vendor_error(f"{bind.dialect.name}+{bind.dialect.driver}")
        self._connection: Connection = (
            target if isinstance(target, Connection) else target.connection({"bind": bind})
        )
        return self._connection

    def _choose_bind(self, session: Session) -> Engine | Connection:
        binds = _list_binds(session)
        if len(binds) > 1 and (databases := self._outbox.list_databases()):
            binds = {bind for each in databases for bind in _select_binds(binds, each)}
            if len(binds) == 1:
                return binds.pop()
        elif len(binds) <= 1 and not _is_sharded(session):
            try:
                return get_write_bind(session, _build_routed_clause(self._outbox.table))
            except UnboundExecutionError:
                if binds:
                    return binds.pop()
        raise ConfigurationError(
            f"{self._outbox.name}: connection is a session without a single bind for "
            f"{self._outbox.database_name}. Fix: pass the connection that writes the rows, such as "
            'session.connection(bind_arguments={"mapper": Order})'
        )


class AsyncSQLAlchemyCaller(SQLAlchemyCaller):
    """An `AsyncSession` or `AsyncConnection`, which may be scoped."""

    is_async = True

    async def _run[T](self, function: Callable[..., T], *arguments: Any) -> T:
        def call(target: Session | Connection) -> T:
            self._target = target
            return function(*arguments)

        result: T = await self._given.run_sync(call)
        return result


def find_sqlalchemy_class(given: object) -> type[SQLAlchemyCaller] | None:
    """Return the class for an object of SQLAlchemy, or None if the object has no transaction."""
    if isinstance(given, Session | Connection | scoped_session):
        return SQLAlchemyCaller
    names = ("AsyncSession", "AsyncConnection", "async_scoped_session")
    return AsyncSQLAlchemyCaller if any(is_instance(given, _ASYNCIO, n) for n in names) else None


def _wake_readers(session: Session) -> None:
    signals = _unannounced[session]
    while signals and not session.in_nested_transaction():
        signals.pop().wake()


@cache
def _build_routed_clause(name: str) -> Any:
    """Return a statement that shows a session's own `get_bind` that the caller writes."""
    return table(name).insert()


def _select_binds(binds: set[Engine | Connection], database: Any) -> set[Engine | Connection]:
    """Return the binds that lead to a participant's database."""
    drivers = database._outbox_drivers
    dialect = drivers.engine and drivers.engine.dialect  # an engine's copies share it
    own = {bind for bind in binds if bind.dialect is dialect}
    return own or {bind for bind in binds if bind.engine.url.database == drivers.dbname}


def _list_binds(session: Session) -> set[Engine | Connection]:
    if is_instance(session, "flask_sqlalchemy.session", "Session"):
        return set(sys.modules["flask"].current_app.extensions["sqlalchemy"].engines.values())
    return set(filter(None, (session.bind, *list_model_binds(session))))


def _is_sharded(session: Session) -> bool:
    return is_instance(session, "sqlalchemy.ext.horizontal_shard", "ShardedSession")
