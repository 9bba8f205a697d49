"""Enlist caller-owned SQLAlchemy sessions and connections in a global transaction.

Until the outcome is known, the underlying psycopg connection stays checked out, and methods that
would end the transaction are rejected. Afterwards the objects are restored.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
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
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from syncpoint.participants.postgres import sqlalchemy_compat
from syncpoint.participants.postgres.readable import (
    commit_readable,
    is_read_without_asking,
    read_anew,
)
from syncpoint.participants.postgres.session_views import refusal_of
from syncpoint.participants.postgres.sessions import dialect_problem, other_database, prepare

OWNER = "SQLAlchemy"
"""Names the framework that rolls the psycopg connection back during its error handling."""

_OPEN = (
    "has an open transaction, whose work so far would not be part of this one: commit it, or "
    "enlist before its first statement"
)
_UNSEEN = (
    "has an open transaction of which SQLAlchemy knows nothing, begun by a listener of its engine "
    "or on its raw connection: call begin() and then commit() on the Connection first"
)


@asynccontextmanager
async def joining(
    candidate: object, transaction: GlobalTransaction
) -> AsyncIterator[psycopg.AsyncConnection[Any]]:
    """Set up an AsyncSession or AsyncConnection for a branch, and yield its psycopg connection.

    The block begins the branch. On success the flush and end hooks are registered; on an exception
    the candidate is restored. A candidate that is already enlisted is left unchanged. SQLAlchemy's
    connection errors propagate.

    Raises:
        ConfigurationError: The candidate cannot be enlisted.
    """
    target = _target_of_async(candidate)
    if (enlisted := _taking_part(target, transaction)) is not None:
        yield enlisted.driver
        return
    enlisted = await greenlet_spawn(_guest_of, target, transaction)
    try:
        yield enlisted.driver
    except BaseException:
        await greenlet_spawn(enlisted.leave)
        raise

    async def flush() -> None:
        await greenlet_spawn(enlisted.prepare_commit)

    async def end(outcome: Outcome) -> None:
        await greenlet_spawn(enlisted.end, outcome)

    transaction.before_commit(flush)
    transaction.after_end(end)


@contextmanager
def joining_blocking(
    candidate: object, transaction: GlobalTransaction
) -> Iterator[psycopg.Connection[Any]]:
    """Like `enlist_async`, for a Session or Connection."""
    target = candidate() if isinstance(candidate, scoped_session) else candidate
    if isinstance(target, AsyncSession | AsyncConnection | async_scoped_session):
        raise ConfigurationError(
            f"{type(target).__name__} is asynchronous: enlist it with `await "
            "participant.enlist(...)` in an asynchronous function"
        )
    if (enlisted := _taking_part(target, transaction)) is not None:
        yield enlisted.driver
        return
    enlisted = _guest_of(target, transaction)
    try:
        yield enlisted.driver
    except BaseException:
        enlisted.leave()
        raise
    transaction.before_commit(enlisted.prepare_commit)
    transaction.after_end(enlisted.end)


def _target_of_async(candidate: object) -> object:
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


class _Guest:
    """An enlisted SQLAlchemy object with shadowed methods; `driver` is its psycopg connection."""

    def __init__(
        self,
        target: Session | Connection,
        connection: Connection,
        transaction: GlobalTransaction,
    ) -> None:
        self.driver: Any = _driver_at_rest(connection, type(target).__name__)
        self.transaction = transaction
        self._connection = connection
        self._target = target
        self._wants_close = False
        self._shadowed: list[str] = []
        self._shadow("close", self._close_later)
        self._shadow("invalidate", self._invalidate)
        for method_name in ("commit", "rollback"):
            self._shadow(method_name, _refusing(f"{method_name}()", type(target).__name__))
        _guests[target] = self

    def leave(self) -> None:
        """Remove the shadowing methods from the user's object."""
        for name in self._shadowed:
            vars(self._target).pop(name, None)
        self._shadowed.clear()
        _guests.pop(self._target, None)
        if self.driver.closed and not self._connection.closed:
            self._connection.invalidate()  # or its pool would log a failed rollback

    def prepare_commit(self) -> None:
        """Do nothing: a connection has nothing to flush."""

    def end(self, outcome: Outcome) -> None:
        """Apply the outcome to SQLAlchemy's state without sending anything."""
        transaction = self._connection.get_transaction()
        try:
            if transaction is not None:
                with _silent(self.driver):
                    if outcome is Outcome.COMMITTED:
                        transaction.commit()
                    else:
                        transaction.rollback()
        finally:
            self.leave()
        if self._wants_close:
            self._target.close()

    def _shadow(self, name: str, method: Callable[..., Any]) -> None:
        vars(self._target)[name] = method
        self._shadowed.append(name)

    def _close_later(self) -> None:
        """Defer `close` until the transaction has ended."""
        self._wants_close = True

    def _invalidate(self, exception: BaseException | None = None) -> None:
        """Allow only SQLAlchemy's own invalidation, as after a cancelled statement."""
        if exception is None:
            raise refusal_of("invalidate()", type(self._target).__name__)
        Connection.invalidate(self._connection, exception)


class _GuestSession(_Guest):
    """An enlisted session, bound to one connection until the transaction ends."""

    def __init__(self, session: Session, transaction: GlobalTransaction) -> None:
        bind = _bind_of(session)
        self._session = session
        self._is_borrowed = isinstance(bind, Engine)
        connection = bind.connect() if isinstance(bind, Engine) else bind
        try:
            if self._is_borrowed and _has_begun(connection):
                connection.connection.commit()  # commit a listener's work
            super().__init__(session, connection, transaction)
        except BaseException:
            if self._is_borrowed:
                connection.close()
            raise
        read_anew(session)
        self._find = session.get_bind
        self._shadow("get_bind", self._get_bind)
        self._shadow("reset", _refusing("reset()", "Session"))

    def leave(self) -> None:
        super().leave()
        if self._is_borrowed:
            self._connection.close()

    def prepare_commit(self) -> None:
        prepare(self._session, None if self._can_ask_later else self._connection)

    @property
    def _can_ask_later(self) -> bool:
        """True if expired attributes can still be loaded on access after the commit."""
        is_synchronous = isinstance(self.driver, psycopg.Connection)
        return (
            is_synchronous and not self._wants_close and not is_read_without_asking(self._session)
        )

    def end(self, outcome: Outcome) -> None:
        session = self._session
        try:
            with _silent(self.driver):
                if outcome is not Outcome.COMMITTED:
                    Session.rollback(session)
                elif self._can_ask_later:
                    Session.commit(session)
                else:
                    commit_readable(session)
        finally:
            self.leave()
        if self._wants_close:
            session.close()

    def _get_bind(self, *args: Any, **options: Any) -> Connection:
        bind = self._find(*args, **options)
        if bind.engine.pool is not self._connection.engine.pool:
            raise other_database(bind.engine)
        return self._connection


_guests: WeakKeyDictionary[Session | Connection, _Guest] = WeakKeyDictionary()
"""The objects that are enlisted in an active transaction."""


def _taking_part(target: object, transaction: GlobalTransaction) -> _Guest | None:
    enlisted = _guests.get(target) if isinstance(target, Session | Connection) else None
    if enlisted is not None and enlisted.transaction is not transaction:
        raise TransactionError(
            f"the {type(target).__name__} is already enlisted in another transaction: give each "
            "transaction its own"
        )
    return enlisted


def _guest_of(target: object, transaction: GlobalTransaction) -> _Guest:
    if isinstance(target, Session):
        return _GuestSession(target, transaction)
    if isinstance(target, Connection):
        _check_engine(target.engine, target)
        return _Guest(target, target, transaction)
    raise ConfigurationError(
        f"{type(target).__name__} cannot be enlisted: give a connection or session of SQLAlchemy, "
        "or a connection of psycopg"
    )


def _bind_of(session: Session) -> Engine | Connection:
    transaction = session.get_transaction()
    has_begun = transaction is not None and sqlalchemy_compat.has_connection(transaction)
    if has_begun or session.in_nested_transaction():
        raise ConfigurationError(f"the {type(session).__name__} {_OPEN}")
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
        raise ConfigurationError(f"the Connection to which the session is bound {_OPEN}")
    return bind


def _check_engine(engine: Engine, target: object) -> None:
    if problem := dialect_problem(engine):
        raise ConfigurationError(f"the {type(target).__name__} cannot be enlisted: {problem}")


def _driver_at_rest(connection: Connection, object_name: str) -> Any:
    """Return the underlying psycopg connection; raise unless it is open and idle."""
    if connection.closed or connection.invalidated:
        raise ConfigurationError(f"the connection of the {object_name} is closed: make a new one")
    driver: Any = connection.connection.driver_connection
    if driver.autocommit:
        raise ConfigurationError(
            f"the {object_name} has isolation level AUTOCOMMIT, so that nothing could be "
            "rolled back: "
            "enlist one without"
        )
    if _has_begun(connection):
        problem = _OPEN if connection.in_transaction() else _UNSEEN
        raise ConfigurationError(f"the {object_name} {problem}")
    return driver


def _has_begun(connection: Connection) -> bool:
    """Return True if a transaction is open on the server, even if SQLAlchemy is unaware."""
    driver: Any = connection.connection.driver_connection
    return driver.info.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR)


@contextmanager
def _silent(driver: BaseConnection[Any]) -> Iterator[None]:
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


def _refusing(method: str, object_name: str) -> Callable[..., NoReturn]:
    def refuse(*_: object, **__: object) -> NoReturn:
        raise refusal_of(method, object_name)

    return refuse
