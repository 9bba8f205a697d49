"""Enlist caller-owned SQLAlchemy sessions and connections in a global transaction.

Until the outcome is known, the underlying psycopg connection stays checked out, and methods that
would end the transaction are rejected. Afterwards the objects are restored.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

import psycopg
from psycopg import BaseConnection
from psycopg.pq import TransactionStatus
from sqlalchemy import Connection, Engine
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.util import greenlet_spawn

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.model import Outcome
from syncpoint.coordinator.transaction.adapter_view import lend_slot
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from ...orm.handover import LocalSettings, SessionHandover, apply_settings, hand_over_connection
from ..connection import driver_session
from ..connection.driver import ConnectionState
from ..connection.driver_session import DriverSession
from .dbapi import BranchConnection, forbidden_method_error
from .driver_connection import GuardedConnection, find_connection_driver
from .expiry import commit_without_expiry, expire_deferred, has_pydantic_objects
from .inspection import PostgresInspector
from .local_commits import build_replacements
from .session import find_dialect_problem, flush_for_commit, wrong_database_error

OWNER = "SQLAlchemy"
"""Names the framework that rolls the psycopg connection back during its error handling."""

_FLUSH_HINT = ". For existing code that calls it, use enlist(..., flush_on_commit=True)"
_OPEN_TRANSACTION = (
    "has an open transaction, whose work so far would not be part of this one: commit it, or "
    "enlist before its first statement"
)
_UNTRACKED_TRANSACTION = (
    "has an open transaction of which SQLAlchemy knows nothing, begun by a listener of its engine "
    "or on its raw connection: call begin() and then commit() on the Connection first"
)


@asynccontextmanager
async def enlist_async(
    candidate: object, transaction: GlobalTransaction
) -> AsyncIterator[psycopg.AsyncConnection[Any] | DriverSession]:
    """Set up an AsyncSession or AsyncConnection for a branch, and yield its psycopg connection.

    The block begins the branch. On success the flush and end hooks are registered; on an exception
    the candidate is restored. A candidate that is already enlisted is left unchanged. SQLAlchemy's
    connection errors propagate.

    Raises:
        ConfigurationError: The candidate cannot be enlisted.
    """
    target = _unwrap_async(candidate)
    if (enlisted := _find_enlisted(target, transaction)) is not None:
        yield enlisted.driver
        return
    enlisted = await greenlet_spawn(_create_enlisted, target, transaction)
    if isinstance(candidate, AsyncSession | async_scoped_session):
        enlisted.offer_session(candidate if isinstance(candidate, AsyncSession) else candidate())
    try:
        yield enlisted.driver
    except BaseException:
        await greenlet_spawn(enlisted.cancel)
        raise

    async def flush() -> None:
        await greenlet_spawn(enlisted.prepare_commit)

    async def end(outcome: Outcome) -> None:
        await greenlet_spawn(enlisted.end, outcome)

    transaction.before_commit(flush)
    transaction.after_end(end)
    enlisted.take_over()


@contextmanager
def enlist_blocking(
    candidate: object, transaction: GlobalTransaction
) -> Iterator[psycopg.Connection[Any] | DriverSession]:
    """Like `enlist_async`, for a Session or Connection."""
    target = candidate() if isinstance(candidate, scoped_session) else candidate
    if isinstance(target, AsyncSession | AsyncConnection | async_scoped_session):
        raise ConfigurationError(
            f"{type(target).__name__} is asynchronous: enlist it with `await "
            "participant.enlist(...)` in an asynchronous function"
        )
    if (enlisted := _find_enlisted(target, transaction)) is not None:
        yield enlisted.driver
        return
    enlisted = _create_enlisted(target, transaction)
    if isinstance(target, Session):
        enlisted.offer_session(target)
    try:
        yield enlisted.driver
    except BaseException:
        enlisted.cancel()
        raise
    transaction.before_commit(enlisted.prepare_commit)
    transaction.after_end(enlisted.end)
    enlisted.take_over()


async def enter_async(candidate: object, *, flush_on_commit: bool) -> None:
    """Prepare an enlisted object for user code, after its fencing tokens have been checked."""
    await greenlet_spawn(enter_blocking, _unwrap_async(candidate), flush_on_commit=flush_on_commit)


def enter_blocking(candidate: Any, *, flush_on_commit: bool) -> None:
    """Like `enter_async`, for a Session or Connection."""
    target: Any = candidate() if isinstance(candidate, scoped_session) else candidate
    enlisted = _enlisted[target]
    if flush_on_commit:
        vars(target).update(build_replacements(target, enlisted.transaction))
    enlisted.enter()


def _unwrap_async(candidate: object) -> object:
    if isinstance(candidate, async_scoped_session):
        candidate = candidate()
    if isinstance(candidate, AsyncSession):
        return candidate.sync_session
    if isinstance(candidate, AsyncConnection):
        if candidate.sync_connection is None:
            raise ConfigurationError(
                "the AsyncConnection was not started: write `await engine.connect()`, or `async "
                "with engine.connect() as connection`"
            )
        return candidate.sync_connection
    if isinstance(candidate, Session | Connection | scoped_session):
        raise ConfigurationError(
            f"{type(candidate).__name__} is synchronous: enlist it with "
            "`participant.blocking.enlist(...)` in a synchronous function"
        )
    return candidate


class _EnlistedConnection:
    """An enlisted SQLAlchemy object with shadowed methods.

    `driver` is its psycopg connection, or a `DriverSession` on asyncpg and psycopg2.
    """

    def __init__(
        self,
        target: Session | Connection,
        connection: Connection,
        transaction: GlobalTransaction,
    ) -> None:
        self.driver: Any = _get_idle_driver(connection, type(target).__name__)
        self._guarded: GuardedConnection | None = None
        if (other := find_connection_driver(connection)) is not None:
            defers_close = target is not connection
            self._guarded = GuardedConnection(connection, other, defers_close=defers_close)
            self.driver = self._guarded.session
        self.transaction = transaction
        self._connection = connection
        self._target = target
        self._wants_close = False
        self.pending_settings: LocalSettings = ()
        self._shadowed: list[str] = []
        self._shadow("close", self._close_later)
        self._shadow("invalidate", self._invalidate)
        for method_name in ("commit", "rollback"):
            method = _forbidden_method(f"{method_name}()", type(target).__name__, _FLUSH_HINT)
            self._shadow(method_name, method)
        _enlisted[target] = self

    def offer_session(self, session: Session | AsyncSession) -> None:
        """Let the participant's `session()` return this session, where it cannot create one."""
        if self._guarded is not None:
            self._guarded.session.orm_session = session

    def restore(self) -> None:
        """Remove the shadowing methods from the user's object."""
        for name in self._shadowed:
            vars(self._target).pop(name, None)
        self._shadowed.clear()
        _enlisted.pop(self._target, None)
        if self._guarded is not None:
            self._guarded.restore()
        elif self.driver.closed and not self._connection.closed:
            self._connection.invalidate()  # or its pool would log a failed rollback

    def take_over(self) -> None:
        """Do nothing: a connection stays with its owner."""

    def enter(self) -> None:
        """Repeat the session-level settings, because a pooler may have changed the backend."""
        settings, self.pending_settings = self.pending_settings, ()
        apply_settings(self._connection, settings)

    def cancel(self) -> None:
        """Return the object to its owner, because the branch could not begin."""
        self.restore()

    def prepare_commit(self) -> None:
        """Do nothing: a connection has nothing to flush."""

    def end(self, outcome: Outcome) -> None:
        """Apply the outcome to SQLAlchemy's state without sending anything."""
        transaction = self._connection.get_transaction()
        try:
            if transaction is not None:
                with self._detach_from_server():
                    if outcome is Outcome.COMMITTED:
                        transaction.commit()
                    else:
                        transaction.rollback()
        finally:
            self.restore()
        if self._wants_close:
            self._target.close()

    def _detach_from_server(self) -> AbstractContextManager[None]:
        """Return a block in which a commit or rollback only updates SQLAlchemy's state."""
        if self._guarded is None:
            return _suppress_commit_and_rollback(self.driver)
        self._guarded.end()
        return nullcontext()

    def _shadow(self, name: str, method: Callable[..., Any]) -> None:
        vars(self._target)[name] = method
        self._shadowed.append(name)

    def _close_later(self) -> None:
        """Defer `close` until the transaction has ended."""
        self._wants_close = True

    def _invalidate(self, exception: BaseException | None = None) -> None:
        """Allow only SQLAlchemy's own invalidation, as after a cancelled statement."""
        if exception is None:
            raise forbidden_method_error("invalidate()", type(self._target).__name__)
        Connection.invalidate(self._connection, exception)


class _EnlistedSession(_EnlistedConnection):
    """An enlisted session, bound to one connection until the transaction ends."""

    def __init__(self, session: Session, transaction: GlobalTransaction) -> None:
        bind = _get_bind(session)
        self._session = session
        self._handover = SessionHandover(session, bind, PostgresInspector)
        bind = self._handover.connection or bind
        self._owns_connection = isinstance(bind, Engine)
        connection = _connect(bind, transaction) if isinstance(bind, Engine) else bind
        try:
            if self._owns_connection and _has_begun(connection):
                connection.connection.commit()  # commit a listener's work
            super().__init__(session, connection, transaction)
        except BaseException:
            if self._owns_connection:
                connection.close()
            raise
        expire_deferred(session)
        self._original_get_bind = session.get_bind
        self._shadow("get_bind", self._get_bind)
        self._shadow("reset", _forbidden_method("reset()", "Session"))

    def restore(self) -> None:
        super().restore()
        if self._owns_connection:
            self._connection.close()

    def take_over(self) -> None:
        self._owns_connection |= self._handover.connection is not None
        self._handover.take_over()

    def enter(self) -> None:
        self._handover.enter()

    def cancel(self) -> None:
        self.restore()
        self._handover.cancel()

    def prepare_commit(self) -> None:
        flush_for_commit(self._session, None if self._can_lazy_load else self._connection)

    @property
    def _can_lazy_load(self) -> bool:
        """True if expired attributes can still be loaded on access after the commit."""
        is_synchronous = not self._connection.dialect.is_async
        return is_synchronous and not self._wants_close and not has_pydantic_objects(self._session)

    def end(self, outcome: Outcome) -> None:
        session = self._session
        try:
            with self._detach_from_server():
                if outcome is not Outcome.COMMITTED:
                    Session.rollback(session)
                elif self._can_lazy_load:
                    Session.commit(session)
                else:
                    commit_without_expiry(session)
        finally:
            self.restore()
            self._handover.leave(restore=outcome is not Outcome.COMMITTED)
        if self._wants_close:
            session.close()

    def _get_bind(self, *args: Any, **options: Any) -> Connection:
        bind = self._original_get_bind(*args, **options)
        if bind.engine.pool is not self._connection.engine.pool:
            raise wrong_database_error(bind.engine)
        return self._connection


_enlisted: WeakKeyDictionary[Session | Connection, _EnlistedConnection] = WeakKeyDictionary()
"""The objects that are enlisted in an active transaction."""


def is_enlisted(connection: Connection) -> bool:
    """Return True if the connection belongs to a global transaction."""
    if isinstance(connection, BranchConnection):
        return True
    driver = connection.connection.driver_connection
    # `wait` is shadowed by `ExternalConnection.attach`.
    return "wait" in getattr(driver, "__dict__", ()) or driver_session.is_enlisted(driver)


def _find_enlisted(target: object, transaction: GlobalTransaction) -> _EnlistedConnection | None:
    enlisted = _enlisted.get(target) if isinstance(target, Session | Connection) else None
    if enlisted is not None and enlisted.transaction is not transaction:
        raise TransactionError(
            f"the {type(target).__name__} is already enlisted in another transaction: give each "
            "transaction its own"
        )
    return enlisted


def _create_enlisted(target: object, transaction: GlobalTransaction) -> _EnlistedConnection:
    transaction.has_external_connection = True
    if isinstance(target, Session):
        return _EnlistedSession(target, transaction)
    if isinstance(target, Connection):
        _check_engine(target.engine, target)
        settings = hand_over_connection(target, PostgresInspector)
        enlisted = _EnlistedConnection(target, target, transaction)
        enlisted.pending_settings = settings
        return enlisted
    raise ConfigurationError(
        f"{type(target).__name__} cannot be enlisted: give a connection or session of SQLAlchemy, "
        "or a connection of psycopg, asyncpg or psycopg2"
    )


def _connect(engine: Engine, transaction: GlobalTransaction) -> Connection:
    """Wait for the engine's pool, whose connections may be held by those who wait for a slot."""
    with lend_slot(transaction):
        return engine.connect()


def _get_bind(session: Session) -> Engine | Connection:
    if session.twophase:
        raise ConfigurationError(
            "the session has twophase=True, SQLAlchemy's own two-phase commit: create it without"
        )
    try:
        bind = session.get_bind()
    except UnboundExecutionError as error:
        raise ConfigurationError(
            "the session is not bound to one engine: give it the engine of the participant's "
            "database with Session(bind=...)"
        ) from error
    _check_engine(bind.engine, session)
    if isinstance(bind, Connection) and bind.in_transaction():
        raise ConfigurationError(
            f"the Connection to which the session is bound {_OPEN_TRANSACTION}"
        )
    return bind


def _check_engine(engine: Engine, target: object) -> None:
    if problem := find_dialect_problem(engine):
        raise ConfigurationError(f"the {type(target).__name__} cannot be enlisted: {problem}")


def _get_idle_driver(connection: Connection, object_name: str) -> Any:
    """Return the driver's connection; raise unless it is open and idle."""
    if connection.closed or connection.invalidated:
        raise ConfigurationError(f"the connection of the {object_name} is closed: make a new one")
    driver: Any = connection.connection.driver_connection
    if connection.connection.autocommit:
        raise ConfigurationError(
            f"the {object_name} has isolation level AUTOCOMMIT, so that nothing could be "
            "rolled back: "
            "enlist one without"
        )
    if _has_begun(connection):
        problem = _OPEN_TRANSACTION if connection.in_transaction() else _UNTRACKED_TRANSACTION
        raise ConfigurationError(f"the {object_name} {problem}")
    return driver


def _has_begun(connection: Connection) -> bool:
    """Return True if a transaction is open on the server, even if SQLAlchemy is unaware."""
    if (other := find_connection_driver(connection)) is not None:
        return other.state is ConnectionState.IN_TRANSACTION
    driver: Any = connection.connection.driver_connection
    return driver.info.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR)


@contextmanager
def _suppress_commit_and_rollback(driver: BaseConnection[Any]) -> Iterator[None]:
    """Make the connection's `commit` and `rollback` no-ops for the duration of the block."""
    attributes = vars(driver)
    previous = {name: attributes.get(name) for name in ("commit", "rollback")}

    async def nothing_async() -> None: ...

    def nothing() -> None: ...

    attributes.update(
        dict.fromkeys(
            previous, nothing_async if isinstance(driver, psycopg.AsyncConnection) else nothing
        )
    )
    try:
        yield
    finally:
        for name, method in previous.items():
            del attributes[name]
            if method is not None:
                attributes[name] = method


def _forbidden_method(method: str, object_name: str, hint: str = "") -> Callable[..., NoReturn]:
    def refuse(*_: object, **__: object) -> NoReturn:
        raise TransactionError(f"{forbidden_method_error(method, object_name)}{hint}")

    return refuse
