"""SQLAlchemy sessions on the connection of a global transaction.

They behave like other sessions but cannot begin or end the transaction. They are flushed before the
vote, and `after_commit` or `after_rollback` fires once the outcome is known. This module needs the
`sqlalchemy` extra, so it is imported on demand.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any, NoReturn, cast

from psycopg import BaseConnection
from sqlalchemy import Connection, Engine, NullPool, create_engine, event
from sqlalchemy.ext.asyncio import (
    AsyncConnection,
    AsyncEngine,
    AsyncSession,
    create_async_engine,
)
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.util import greenlet_spawn

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.model import Outcome
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from syncpoint.coordinator.transaction.unawaited import AwaitTracker

from ..connection.driver_session import OTHER_DRIVERS
from ..connection.server_connection import ServerConnection
from ..managed.async_connection import ManagedAsyncConnection
from ..managed.await_tracking import track_methods
from ..managed.sync_connection import ManagedSyncConnection
from . import sqlalchemy_compat
from .dbapi import (
    AnyManagedConnection,
    AsyncDriverFacade,
    BranchConnection,
    DBAPIProxy,
    ManagedDBAPIProxy,
    SyncDriverFacade,
    adapt_connection,
    forbidden_method_error,
)
from .expiry import load_server_generated

URL = "postgresql+psycopg://"


def find_engine_problem(engine: object) -> str:
    """Return why an engine cannot be used and how to fix it, or an empty string.

    Only its dialect and options are used, so any pool class is acceptable.
    """
    if isinstance(engine, AsyncEngine):
        return find_dialect_problem(engine.sync_engine)
    if not isinstance(engine, Engine):
        return (
            f"{type(engine).__name__} is no engine: give an Engine of create_engine() or an "
            "AsyncEngine of create_async_engine()"
        )
    if engine.dialect.is_async:
        return "it is the inner engine of an AsyncEngine: give the AsyncEngine itself"
    return find_dialect_problem(engine)


def find_dialect_problem(engine: Engine) -> str:
    """Like `find_engine_problem`, for an `TransactionEngine` or the `sync_engine` of an
    `AsyncEngine`.

    Raises:
        ConfigurationError: The installed SQLAlchemy is not supported.
    """
    sqlalchemy_compat.verify()
    driver = f"{engine.dialect.name}+{engine.dialect.driver}"
    if driver not in (f"postgresql+{name}" for name in ("psycopg", *OTHER_DRIVERS)):
        return (
            f"its engine is on {driver}, and only psycopg, asyncpg and psycopg2 are supported: "
            f"create it with a url that begins with {URL}"
        )
    levels = (
        sqlalchemy_compat.configured_isolation_level(engine.dialect),
        engine.get_execution_options().get("isolation_level"),
    )
    if "AUTOCOMMIT" in levels:
        return (
            "its engine has isolation level AUTOCOMMIT, so that nothing could be rolled back: "
            "remove the level, or set it only where it is needed"
        )
    return ""


class BranchSession(sqlalchemy_compat.GuardedSession):
    """A Session inside a global transaction.

    `commit`, `rollback`, `close`, `begin` and the like raise `TransactionError`, which says what to
    do instead; `begin_nested()` is a savepoint. Leaving a `with` block changes nothing.
    """

    def __init__(self, bind: BranchConnection, proxied: ManagedDBAPIProxy, **options: Any) -> None:
        super().__init__(bind, expire_on_commit=False, close_resets_only=False, **options)
        self._branch_connection = bind
        self._proxied = proxied
        self._is_over = False

    def prepare_commit(self) -> None:
        """Flush the session; it sends no statement afterwards."""
        flush_for_commit(self, self._branch_connection)

    def end(self, outcome: Outcome) -> None:
        """Apply the outcome to events and objects, and close the session permanently."""
        self._proxied.end()
        try:
            if outcome is Outcome.COMMITTED:
                super().commit()
            else:
                super().rollback()
        finally:
            super().close()
            self._branch_connection.close_permanently()
            self._is_over = True

    def begin(self, nested: bool = False) -> SessionTransaction:
        if not nested:
            raise self._forbidden_error("begin()")
        return super().begin(nested=True)

    def commit(self) -> NoReturn:
        raise self._forbidden_error("commit()")

    def rollback(self) -> NoReturn:
        raise self._forbidden_error("rollback()")

    def reset(self) -> NoReturn:
        raise self._forbidden_error("reset()")

    def invalidate(self) -> NoReturn:
        raise self._forbidden_error("invalidate()")

    def close(self) -> None:
        """Raise while the transaction is active; afterwards the session is already closed."""
        if not self._is_over:
            raise self._forbidden_error("close()")

    def __exit__(
        self,
        type_: type[BaseException] | None,
        value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Do nothing: the transaction continues after the block."""

    def check_usable(self) -> None:
        if self._is_over:
            raise TransactionError(
                "this session cannot be used any more: its transaction is over. Ask for a new one "
                "inside a running transaction"
            )

    def _forbidden_error(self, method: str) -> TransactionError:
        if self._is_over:
            return TransactionError(f"{method} comes too late: the session's transaction is over")
        return forbidden_method_error(method)


class BranchAsyncSession(AsyncSession):
    """An AsyncSession inside a global transaction; see `BranchSession`.

    Like any AsyncSession it serves one task. Concurrent tasks should share `connection()`.
    """

    sync_session_class = BranchSession
    handed_out: AwaitTracker | None = None

    async def __aexit__(self, type_: Any, value: Any, traceback: Any) -> None:
        """Do nothing: the transaction continues after the block."""


_TRACKED_METHODS = [
    name
    for name, method in vars(AsyncSession).items()
    if name[0] != "_" and inspect.iscoroutinefunction(method)
]
for _verb, _method in track_methods(AsyncSession, _TRACKED_METHODS, "handed_out").items():
    setattr(BranchAsyncSession, _verb, _method)


@event.listens_for(BranchSession, "after_begin")
def _reject_other_connections(
    session: Session, transaction: SessionTransaction, connection: Connection
) -> None:
    if connection is not session.bind:
        raise wrong_database_error(connection.engine)


def wrong_database_error(engine: Engine) -> TransactionError:
    return TransactionError(
        f"the session was led to {engine.url.render_as_string()}, which is not the "
        "database of its branch: ask the participant of that database for a session"
    )


def flush_for_commit(session: Session, connection: Connection | None) -> None:
    """Run SQLAlchemy's part of a commit: `before_commit`, savepoint release and flush.

    If `connection` is given, server-generated values are loaded too, because they cannot be loaded
    later. SQLAlchemy rejects further statements, which could not be part of the branch. A session
    that has rolled back is skipped: its branch is rollback-only, and the vote gives the reason.
    """
    transaction = session.get_transaction() or Session.begin(session)
    if session.is_active:
        sqlalchemy_compat.prepare_transaction(transaction)
        if connection is not None:
            load_server_generated(session, connection)


class BranchSessionFactory:
    """Factory of SQLAlchemy sessions for one open participant.

    `engine` supplies the dialect, events and options. For the other API, such as a synchronous
    session with an AsyncEngine, a second engine is created with the same JSON functions and
    execution options. A dialect is initialized on a separate connection, because its queries would
    fix a transaction's snapshot and it then rolls back.
    """

    def __init__(self, participant: str, engine: Engine | AsyncEngine | None) -> None:
        self._participant = participant
        self._user_engine = engine
        self._async_engine: AsyncEngine | None = None
        self._engine: Engine | None = None
        self._async_lock = asyncio.Lock()
        self._lock = threading.Lock()
        sqlalchemy_compat.verify()  # also imports the dialect, here in a thread

    async def open_session(
        self,
        managed: ManagedAsyncConnection[Any],
        transaction: GlobalTransaction,
        connect: Callable[[], Awaitable[ServerConnection]],
    ) -> AsyncSession:
        """Create a session that is flushed before the commit and ends with the transaction.

        `connect` opens a connection on which to initialize the dialect; its errors propagate.
        """
        if self._async_engine is None:
            async with self._async_lock:
                self._async_engine = self._async_engine or await self._set_up_async_engine(connect)
        engine = self._async_engine
        session = await greenlet_spawn(_create_async_session, engine, managed)

        async def flush() -> None:
            await session.run_sync(cast(Any, BranchSession.prepare_commit))

        async def end(outcome: Outcome) -> None:
            await session.run_sync(cast(Any, BranchSession.end), outcome)

        transaction.before_commit(flush)
        transaction.after_end(end)
        return session

    def open_blocking_session(
        self,
        managed: ManagedSyncConnection[Any],
        transaction: GlobalTransaction,
        connect: Callable[[], ServerConnection],
    ) -> Session:
        """Like `open_session`, for a synchronous transaction."""
        with self._lock:
            if self._engine is None:
                engine: Engine = self._select_engine(create_engine, is_async=False)
                if _needs_initialization(engine):
                    spare = connect()
                    try:
                        _initialize_dialect(engine, spare.raw)
                    finally:
                        spare.close()
                self._engine = engine
        session = _create_session(
            self._engine, SyncDriverFacade(managed, self._engine.dialect), managed
        )
        transaction.before_commit(session.prepare_commit)
        transaction.after_end(session.end)
        return session

    async def _set_up_async_engine(
        self, connect: Callable[[], Awaitable[ServerConnection]]
    ) -> AsyncEngine:
        engine: AsyncEngine = self._select_engine(create_async_engine, is_async=True)
        if _needs_initialization(engine.sync_engine):
            spare = await connect()
            try:
                await greenlet_spawn(_initialize_dialect, engine.sync_engine, spare.raw)
            finally:
                spare.close()
        return engine

    def _select_engine(self, create: Callable[..., Any], *, is_async: bool) -> Any:
        """Return the user's engine if it has the requested API, or else create one."""
        user_engine = self._user_engine
        if user_engine is None:
            return create(URL, poolclass=NullPool)
        if problem := find_engine_problem(user_engine):
            raise ConfigurationError(f"participant {self._participant!r}: {problem}")
        if isinstance(user_engine, AsyncEngine) == is_async:
            return user_engine
        return create(
            URL if user_engine.dialect.driver in OTHER_DRIVERS else user_engine.url,
            poolclass=NullPool,
            execution_options=user_engine.get_execution_options(),
            **sqlalchemy_compat.json_options(user_engine.dialect),
        )


def _needs_initialization(engine: Engine) -> bool:
    """Return True if the engine has never connected, so its dialect is uninitialized."""
    return getattr(engine.dialect, "server_version_info", None) is None


def _initialize_dialect(engine: Engine, raw: BaseConnection[Any]) -> None:
    """Initialize the dialect, as an engine does on its first connection."""
    connection = sqlalchemy_compat.setup_connection(
        engine, DBAPIProxy(adapt_connection(engine, raw), raw)
    )
    engine.dialect.initialize(connection)


def _create_session(engine: Engine, view: object, managed: AnyManagedConnection) -> BranchSession:
    proxied = ManagedDBAPIProxy(adapt_connection(engine, view), managed)
    return BranchSession(BranchConnection(engine, proxied), proxied=proxied)


def _create_async_session(engine: AsyncEngine, managed: AnyManagedConnection) -> BranchAsyncSession:
    synchronous = engine.sync_engine
    proxied = ManagedDBAPIProxy(
        adapt_connection(synchronous, AsyncDriverFacade(managed, synchronous.dialect)), managed
    )
    connection = AsyncConnection(engine, BranchConnection(synchronous, proxied))
    session = BranchAsyncSession(connection, proxied=proxied)
    session.handed_out = managed.terms.handed_out
    return session
