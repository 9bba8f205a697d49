"""Open a transaction's branch on asyncpg or psycopg2: by `enlist`, or on the participant's engine.

An engine on one of these drivers serves `session()` from its own pool. `connection()` always uses
psycopg, and a transaction can have only one of the two.

Fencing and the Kafka outbox use the connection that the transaction already has; if it has none,
the outbox opens `session()`. `session()` skips connections that died in the engine's pool, and
gives a forked child a new pool.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakKeyDictionary

from syncpoint.coordinator.errors import TransactionAborted
from syncpoint.coordinator.locks.lock import LockHandle
from syncpoint.coordinator.transaction.context import required
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from .connection.driver import ConnectionState
from .connection.driver_session import (
    BlockingDriverExecutor,
    DriverExecutor,
    DriverSession,
    restore_sessions,
    restore_sessions_blocking,
)
from .enlistment import Enlistment
from .managed.external import enlist_error, unwrap_connection, unwrap_sync_connection
from .resource_manager import PostgresResourceManager

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncSession
    from sqlalchemy.orm import Session

_PROBLEMS = {
    ConnectionState.CLOSED: ("it is closed or broken", "Open a new one"),
    ConnectionState.BUSY: ("a statement is running on it", "Wait for it to finish"),
    ConnectionState.IN_TRANSACTION: (
        "it is a session with an open transaction, whose work would be left out",
        "Commit it, or enlist it before its first statement",
    ),
}

_sessions: WeakKeyDictionary[GlobalTransaction, list[DriverSession]] = WeakKeyDictionary()
"""The sessions of each transaction in all participants, which are restored together."""


@asynccontextmanager
async def _detect_exhausted_pooler(
    manager: PostgresResourceManager, transaction: GlobalTransaction
) -> AsyncIterator[None]:
    """Behind a pooler, lower the concurrency if the block is slow, and explain its timeout."""
    if not manager.pool.is_behind_pooler:
        yield
        return
    try:
        with manager.pool.capacity.detect_exhaustion(manager._count_in_use):
            yield
    except (TimeoutError, TransactionAborted) as error:
        if isinstance(error, TimeoutError) or isinstance(error.__cause__, TimeoutError):
            raise manager._no_connection_error(transaction) from error
        raise


@asynccontextmanager
async def _limit_pooler_wait(
    manager: PostgresResourceManager, transaction: GlobalTransaction
) -> AsyncIterator[None]:
    """Limit an engine's checkout, whose setup queries wait in an exhausted pooler."""
    deadline = manager._connection_deadline(transaction) if manager.pool.is_behind_pooler else None
    async with _detect_exhausted_pooler(manager, transaction), asyncio.timeout_at(deadline):
        yield


def _was_found_dead(session: object) -> bool:
    return isinstance(session, DriverSession) and session.found_dead


class DriverBranches:
    """The branches of one participant that may run on asyncpg or psycopg2.

    `engine` is the participant's engine if it uses one of these drivers, and otherwise None.
    """

    def __init__(
        self, name: str, engine: Any, get_manager: Callable[[], PostgresResourceManager]
    ) -> None:
        self._name = name
        self._engine = engine
        self._get_manager = get_manager
        self._session_locks: WeakKeyDictionary[GlobalTransaction, Any] = WeakKeyDictionary()
        """Locks that let only one task or thread create a transaction's session."""

    async def enlist(self, transaction: GlobalTransaction, session: DriverSession) -> Enlistment:
        """Open the branch on the session, unless it is open there already.

        Call `check_locks` next, once a failure no longer returns the connection to its pool.
        """
        manager = self._get_manager()
        entry = manager.find_open(transaction)
        if entry is None:
            entry = await self._open_branch(manager, transaction, session)
        if entry.driver is None or entry.driver.driver.raw is not session.driver.raw:
            raise manager.second_connection_error(entry)
        return entry

    async def _open_branch(
        self,
        manager: PostgresResourceManager,
        transaction: GlobalTransaction,
        session: DriverSession,
    ) -> Enlistment:
        if not session.claim():
            raise enlist_error(
                self._name,
                "it is already enlisted in a transaction",
                "Give each transaction its own connection",
            )
        try:
            # SQLAlchemy's pool also provides closed connections; they fail retryably at BEGIN.
            is_stale = session.closed and session.defers_guard
            if not is_stale and (problem := _PROBLEMS.get(session.driver.state)):
                raise enlist_error(self._name, *problem)
            async with _detect_exhausted_pooler(manager, transaction):
                entry = await manager.enlist_driver(transaction, session)
        except BaseException:
            await session.restore()
            if session.closed:
                session.driver.close()
            raise
        sessions = _sessions.setdefault(transaction, [])
        sessions.append(session)
        restore = (
            partial(restore_sessions_blocking, sessions, transaction.loop)
            if transaction.blocking
            else partial(restore_sessions, sessions)
        )
        transaction.after_end(restore, first=True)  # later hooks may use the connection
        return entry

    async def check_locks(
        self, transaction: GlobalTransaction, entry: Enlistment, lock: LockHandle | None
    ) -> None:
        """Check the fencing tokens that the branch has not checked, and mark it as used."""
        if lock is not None or transaction.guarding:
            await self._get_manager().fences.check_tokens(transaction, entry, lock)
        entry.is_used = True

    # Sessions.

    def _uses_engine(self, transaction: GlobalTransaction) -> bool:
        """Return True if the engine has the transaction's API, so that its sessions can run."""
        return self._engine is not None and self._engine.dialect.is_async != transaction.blocking

    def _find_session(self, transaction: GlobalTransaction) -> tuple[Enlistment, Any] | None:
        """Return the SQLAlchemy session of an open branch, or None if one can still be created."""
        manager = self._get_manager()
        entry = manager.find_open(transaction)
        if entry is None or (entry.driver is None and not self._uses_engine(transaction)):
            return None
        if entry.driver is None or entry.driver.orm_session is None:
            raise manager.second_connection_error(entry)
        return entry, entry.driver.orm_session

    async def session(
        self, transaction: GlobalTransaction, lock: LockHandle | None
    ) -> AsyncSession:
        """Return the transaction's SQLAlchemy session, on whichever driver it has to use."""
        if not self._uses_engine(transaction) and self._find_session(transaction) is None:
            return await self._get_manager().session(transaction, lock)
        async with self._get_session_lock(transaction, asyncio.Lock):
            if existing := self._find_session(transaction):
                await self.check_locks(transaction, existing[0], lock)
                return cast("AsyncSession", existing[1])
            await transaction.admit()
            session, entry = await self._open_session(transaction)
            session.sync_session.close()  # deferred until the transaction ends
            await self.check_locks(transaction, entry, lock)
            return session

    def blocking_session(self, transaction: GlobalTransaction, lock: LockHandle | None) -> Session:
        """Like `session`, in a thread of a synchronous transaction."""
        if not self._uses_engine(transaction) and self._find_session(transaction) is None:
            return self._get_manager().blocking_session(transaction, lock)
        with self._get_session_lock(transaction, threading.Lock):
            if existing := self._find_session(transaction):
                transaction.run(self.check_locks(transaction, existing[0], lock))
                return cast("Session", existing[1])
            transaction.run(transaction.admit())
            session, entry = self._open_blocking_session(transaction)
            session.close()  # deferred until the transaction ends
            transaction.run(self.check_locks(transaction, entry, lock))
            return session

    async def _open_session(
        self, transaction: GlobalTransaction
    ) -> tuple[AsyncSession, Enlistment]:
        """Enlist a new session of the engine, skipping the connections that died in its pool."""
        from .orm import engine_sessions

        retries = engine_sessions.count_idle_connections(self._engine)
        while True:
            session = engine_sessions.create_async_session(self._engine, transaction)
            driver_session = None
            try:
                with engine_sessions.translate_checkout_errors(self._name, self._engine) as done:
                    async with (
                        _limit_pooler_wait(self._get_manager(), transaction),
                        unwrap_connection(session, transaction) as (driver_session, _),
                    ):
                        done()
                        assert isinstance(driver_session, DriverSession)
                        return session, await self.enlist(transaction, driver_session)
            except TransactionAborted:
                if not (retries and _was_found_dead(driver_session)):
                    raise
                retries -= 1

    def _open_blocking_session(self, transaction: GlobalTransaction) -> tuple[Session, Enlistment]:
        """Like `_open_session`, in a thread of a synchronous transaction."""
        from .orm import engine_sessions

        retries = engine_sessions.count_idle_connections(self._engine)
        while True:
            session = engine_sessions.create_session(self._engine)
            driver_session = None
            try:
                with (
                    engine_sessions.translate_checkout_errors(self._name, self._engine) as done,
                    unwrap_sync_connection(session, transaction) as (driver_session, _),
                ):
                    done()
                    assert isinstance(driver_session, DriverSession)
                    return session, transaction.run(self.enlist(transaction, driver_session))
            except TransactionAborted:
                if not (retries and _was_found_dead(driver_session)):
                    raise
                retries -= 1

    def _get_session_lock(self, transaction: GlobalTransaction, create: Callable[[], Any]) -> Any:
        return self._session_locks.setdefault(transaction, create())

    # Statements of other participants, such as the rows of an outbox.

    async def executor(self) -> Any:
        """Return an object whose `execute(statement, parameters)` runs in the current branch."""
        transaction = required(f"{self._name}.connection()", blocking=False)
        manager = self._get_manager()
        if self._uses_engine(transaction) and manager.find_open(transaction) is None:
            await self.session(transaction, None)
        entry = manager.find_open(transaction)
        if entry is None or entry.driver is None:
            return await manager.get_connection(transaction)
        await self.check_locks(transaction, entry, None)
        return DriverExecutor(entry.driver)

    def blocking_executor(self) -> Any:
        """Like `executor`, for a synchronous transaction."""
        transaction = required(f"{self._name}.blocking.connection()", blocking=True)
        manager = self._get_manager()
        if self._uses_engine(transaction) and manager.find_open(transaction) is None:
            self.blocking_session(transaction, None)
        entry = manager.find_open(transaction)
        if entry is None or entry.driver is None:
            return manager.get_sync_connection(transaction)
        transaction.run(self.check_locks(transaction, entry, None))
        return BlockingDriverExecutor(entry.driver, transaction)
