"""SQLAlchemy sessions and connections in a branch, controlled through SQLAlchemy's events.

For an asynchronous object these functions run in SQLAlchemy's greenlet, as the object's own methods
do, so one implementation serves both APIs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

from sqlalchemy import Connection, NullPool, create_engine, event, inspect
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.ext.asyncio import (
    AsyncConnection,
    AsyncSession,
    async_scoped_session,
    create_async_engine,
)
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.util import await_only, greenlet_spawn

from syncpoint.adapter import (
    ConfigurationError,
    Outcome,
    Transaction,
    TransactionAborted,
    TransactionError,
    lend_slot,
)

from .branch import MySQLBranch
from .connection import BlockingMySQLConnection, MySQLConnection
from .drivers import DatabaseUnavailable
from .open_branches import OpenBranches

_FIX = "call its commit() or rollback() before enlist(), even if it has only read"
_enlisted: dict[Session | Connection, _Enlistment] = {}
_borrowed: ContextVar[_BorrowedConnection] = ContextVar("borrowed")


def get_session(branches: OpenBranches, transaction: Transaction, engine: Any) -> Any:
    """Return the branch's session. A new one is on the user's engine, or a pooled connection."""
    branch = _wait(transaction, branches.join(transaction))
    if branch.orm_session is not None:
        branch.ensure_active()
        return branch.orm_session
    with ExitStack() as cleanup:
        if engine is None or engine.dialect.is_async == transaction.blocking:
            pooled = _wait(transaction, branches.connect(transaction))
            if not isinstance(pooled, MySQLConnection | BlockingMySQLConnection):
                raise TransactionError(
                    f"a connection to {branch.name} is enlisted, so session() cannot be used: "
                    "enlist a session instead"
                )
            cleanup.callback(
                _borrowed.reset,
                _borrowed.set(_BorrowedConnection(type(pooled)(branch, found_rows=True))),
            )
            target = f"{branches.database.url} {pooled.get_server_info()}"
            engine = _create_borrowing_engine(target, blocking=transaction.blocking)
        kind = Session if transaction.blocking else AsyncSession
        session = kind(engine, expire_on_commit=False, close_resets_only=False)
        try:
            enlist(branches, transaction, session, closes=True)
        except BaseException:
            getattr(session, "sync_session", session).close()
            raise
    return session


def enlist(
    branches: OpenBranches, transaction: Transaction, candidate: Any, *, closes: bool = False
) -> None:
    """Begin a branch on a session or connection. With `closes`, the end also closes it."""
    is_scoped = isinstance(candidate, scoped_session | async_scoped_session)
    given = candidate() if is_scoped else candidate
    kinds = (Session, Connection) if transaction.blocking else (AsyncSession, AsyncConnection)
    target = getattr(given, "sync_session", None) or getattr(given, "sync_connection", given)
    if not isinstance(given, kinds) or target is None:
        raise ConfigurationError(
            f"cannot enlist this {type(given).__name__}: give a Session or Connection to "
            "blocking.enlist(), and an AsyncSession or a started AsyncConnection to enlist()"
        )
    if (known := _enlisted.get(target)) is not None and known.transaction is not transaction:
        raise TransactionError(
            f"the {type(given).__name__} is enlisted in another transaction: give each its own"
        )
    with lend_slot(transaction):
        connection = target.connection() if isinstance(target, Session) else target
    driver = connection.connection.driver_connection
    driver = driver.borrowed._branch.connection if hasattr(driver, "borrowed") else driver
    try:
        branch = _wait(transaction, branches.enlist(transaction, driver, _FIX))
    except (TransactionError, asyncio.CancelledError) as error:
        is_lost = isinstance(error.__cause__, DatabaseUnavailable)
        if transaction.is_over or is_lost or isinstance(error, asyncio.CancelledError):
            connection.invalidate()  # the next attempt then gets a new connection
            target.rollback()
        raise
    if known is None:
        _Enlistment(branch, target, connection, closes)
        if isinstance(target, Session):
            branch.orm_session = given


def _wait(transaction: Transaction, coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine on the transaction's loop, from the body's thread or greenlet."""
    return transaction.run(coroutine) if transaction.blocking else await_only(coroutine)


class _Enlistment:
    """Keeps a session or connection from ending its branch, and gives it the outcome."""

    def __init__(
        self,
        branch: MySQLBranch,
        target: Session | Connection,
        connection: Connection,
        closes: bool,
    ) -> None:
        transaction = self.transaction = branch.transaction
        self.branch, self._server_session = branch, branch.session
        self._target, self._connection, self._closes = target, connection, closes
        self._cleanup, self._is_flushing = ExitStack(), False
        if not connection.in_transaction():
            connection.begin()  # so that close() fires the event `rollback`
        self._listen(connection, "commit", self._refuse_commit)
        self._listen(connection, "rollback", self._abort)
        self._listen(connection, "before_cursor_execute", self._check_statement)
        self._listen(connection, "after_cursor_execute", self._note_success)
        if isinstance(target, Session):
            self._listen(target, "before_commit", self._refuse_session_commit)
            self._listen(target, "after_begin", self._refuse_other_connection)
        if not event.contains(connection.dialect, "handle_error", _note_error):
            event.listen(connection.dialect, "handle_error", _note_error)
        for key in {target, connection}:
            _enlisted[key] = self
            self._cleanup.callback(_enlisted.pop, key)
        run: Any = (lambda call, *args: call(*args)) if transaction.blocking else greenlet_spawn
        if isinstance(target, Session):
            transaction.before_commit(lambda: run(self._flush, target))
        transaction.after_end(lambda outcome: run(self._end, outcome))

    def _listen(self, target: Session | Connection, name: str, listener: Any) -> None:
        event.listen(target, name, listener, insert=True)
        self._cleanup.callback(event.remove, target, name, listener)

    def _refuse_session_commit(self, session: Session) -> None:
        if not (session.in_nested_transaction() or self._is_flushing):
            self._refuse_commit(session)

    def _refuse_commit(self, target: object) -> None:
        if target is self._connection:  # SQLAlchemy would not roll it back afterwards
            self._abort(target)
        raise TransactionError(
            f"commit() was called on an enlisted {type(self._target).__name__}: remove the call or "
            "use flush(), since the transaction commits when its function or block ends"
        )

    def _abort(self, _: object) -> None:
        """End the branch first, because the server refuses ROLLBACK inside one."""
        reason = (
            f"the {type(self._target).__name__} of {self.branch.name} was rolled back or closed "
            "inside the transaction: put its block around the function, and recover from errors "
            "with begin_nested()"
        )
        _wait(self.transaction, self._abort_branch(reason))

    async def _abort_branch(self, reason: str) -> None:
        async with self.branch.lock:
            await self.branch.abort(reason)

    def _refuse_other_connection(self, _: object, __: object, connection: Connection) -> None:
        if connection is not self._connection:
            connection.invalidate()  # or the session would use it for the next statement
            self.branch.before_statement("")
            error = TransactionAborted(
                f"the session of {self.branch.name} was led to {connection.engine.url!r}: use one "
                "session for each participant"
            )
            self.transaction.doom(error)
            raise error

    def _check_statement(self, _: object, __: object, statement: str, *___: object) -> None:
        self.branch.before_statement(statement)

    def _note_success(self, _: object, __: object, statement: str, *___: object) -> None:
        self.branch.after_statement(statement)

    def _flush(self, session: Session) -> None:
        """Do SQLAlchemy's part of a commit, and load the values that cannot be loaded later."""
        if not session.is_active or self.branch.session is None:
            return  # the vote has the reason
        while (savepoint := session.get_nested_transaction()) is not None:
            savepoint.commit()
        self._is_flushing = True
        session.dispatch.before_commit(session)
        self._is_flushing = False
        session.flush()
        session.flush()  # what `after_flush` listeners have added
        if self._closes or not self.transaction.blocking:
            for instance in session:
                state = inspect(instance)
                names = state.expired_attributes.intersection(state.mapper.column_attrs.keys())
                if names and not state.expired:
                    session.refresh(instance, names)

    def _end(self, outcome: Outcome) -> None:
        """Update SQLAlchemy's state. The branch has left the connection idle or closed."""
        target, connection = self._target, self._connection
        is_lost = self._server_session is None or self._server_session.is_closed
        finish: Callable[[], None] = target.rollback
        try:
            with self._cleanup:
                if is_lost and not connection.closed:
                    connection.invalidate()
                if outcome is Outcome.COMMITTED and isinstance(target, Session):
                    finish = partial(_release_committed, target, self.transaction.blocking)
                    target.dispatch.after_commit(target)
                elif outcome is Outcome.COMMITTED and not is_lost:
                    finish = target.commit
        finally:
            finish()
            if self._closes:
                target.close()


def _note_error(context: ExceptionContext) -> None:
    if context.connection is not None and (enlistment := _enlisted.get(context.connection)):
        enlistment.branch.note_error(context.original_exception)


def _release_committed(session: Session, can_lazy_load: bool) -> None:
    """Return the connection to its pool. `commit()` would call the listeners a second time."""
    if (transaction := session.get_transaction()) is not None:
        transaction.close()
    if session.expire_on_commit and can_lazy_load:
        session.expire_all()
    elif session.expire_on_commit:
        event.listen(session, "after_begin", _expire_unmodified, once=True)


def _expire_unmodified(session: Session, *_: object) -> None:
    for instance in list(session.identity_map.values()):
        if not inspect(instance).modified:
            session.expire(instance)


class _BorrowedConnection:
    """A pooled connection for SQLAlchemy, which sets up, resets and closes its connections."""

    def __init__(self, connection: Any) -> None:
        self.borrowed = connection

    def __getattr__(self, name: str) -> Any:
        return getattr(self.borrowed, name)

    def character_set_name(self) -> None:
        """Return nothing, so that SQLAlchemy does not send SET NAMES in each transaction."""

    def rollback(self) -> Any:
        """Do nothing: the branch does this."""
        return asyncio.sleep(0) if isinstance(self.borrowed, MySQLConnection) else None

    ensure_closed = rollback


def _borrow() -> _BorrowedConnection:
    if (connection := _borrowed.get(None)) is None:
        raise TransactionError("the session was rolled back, which has aborted its transaction")
    return connection


@cache
def _create_borrowing_engine(target: str, *, blocking: bool) -> Any:
    """Create an engine for each database and server version, which its dialect remembers."""
    if blocking:
        return create_engine("mysql+pymysql://", poolclass=NullPool, creator=_borrow)

    async def borrow() -> _BorrowedConnection:
        return _borrow()

    return create_async_engine("mysql+aiomysql://", poolclass=NullPool, async_creator=borrow)
