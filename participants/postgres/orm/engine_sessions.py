"""Sessions that a participant creates on its engine, if that uses asyncpg or psycopg2."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

from sqlalchemy import Engine, Pool, QueuePool, exc
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from syncpoint.coordinator.errors import TransactionAborted, TransactionError, one_line
from syncpoint.coordinator.passwords import mask_passwords
from syncpoint.coordinator.runtime import fork
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from ..connection.driver_session import explain_foreign_loop
from .session import BranchAsyncSession

_pool_processes: WeakKeyDictionary[Pool, int] = WeakKeyDictionary()
"""The process in which each pool first served a session."""
_inherited_pools: list[Pool] = []
"""Kept alive, because asyncpg would end the parent's sessions when they are garbage collected."""


def _replace_inherited_pool(engine: Engine) -> None:
    """Give a forked child a new pool, so that two processes never share a server session."""
    pool = engine.pool
    if _pool_processes.setdefault(pool, fork.number) != fork.number:
        _inherited_pools.append(pool)
        engine.dispose(close=False)
        _pool_processes[engine.pool] = fork.number


def count_idle_connections(engine: Engine | AsyncEngine) -> int:
    """Return how many dead connections the pool could provide, as after a server's restart."""
    return engine.pool.checkedin() if isinstance(engine.pool, QueuePool) else 1


def create_session(engine: Engine) -> Session:
    """Create a session that cannot be used again once it is closed."""
    _replace_inherited_pool(engine)
    return Session(engine, expire_on_commit=False, close_resets_only=False)


def create_async_session(engine: AsyncEngine, transaction: GlobalTransaction) -> AsyncSession:
    """Like `create_session`; the transaction detects calls on it that are not awaited."""
    _replace_inherited_pool(engine.sync_engine)
    session = BranchAsyncSession(
        engine, sync_session_class=Session, expire_on_commit=False, close_resets_only=False
    )
    session.handed_out = transaction.hooks.await_tracker
    return session


@contextmanager
def translate_checkout_errors(
    participant: str, engine: Engine | AsyncEngine
) -> Iterator[Callable[[], None]]:
    """Make errors retryable aborts, until the yielded function is called."""
    has_connection = False

    def checked_out() -> None:
        nonlocal has_connection
        has_connection = True

    try:
        yield checked_out
    except Exception as error:
        if has_connection or isinstance(error, TransactionError):
            raise
        cause = explain_foreign_loop(error) or one_line(error)
        cause = mask_passwords(cause, filter(None, [engine.url.password]))
        if isinstance(error, exc.TimeoutError):
            reason = f"no connection to {participant} came free in its engine's pool: {cause}"
        else:
            reason = f"{participant} cannot be reached: {type(error).__name__}: {cause}"
        raise TransactionAborted(reason, retryable=True) from error
