"""All uses of SQLAlchemy's private and undocumented names.

Call `verify` before anything else here. Importing this module never fails because a name is
missing. The contract test is `tests/integration/postgres/test_sqlalchemy_compat.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Any

import sqlalchemy
from sqlalchemy import Connection, Dialect, Pool
from sqlalchemy.engine.default import DefaultDialect
from sqlalchemy.orm import Session, SessionTransaction

from syncpoint.coordinator.runtime.asyncio_compat import class_uses, require_names


@cache
def verify() -> None:
    """Raise `ConfigurationError` if the installed SQLAlchemy lacks a name that this module uses.

    It opens no connection and begins no session, so the application's listeners see nothing.
    """
    present = {
        "SessionTransaction._prepare_impl": hasattr(SessionTransaction, "_prepare_impl"),
        "SessionTransaction._connections": class_uses(SessionTransaction, "_connections"),
        "Session._trans_context_manager": hasattr(Session, "_trans_context_manager"),
        "Pool._invalidate": hasattr(Pool, "_invalidate"),
        "Connection._dbapi_connection": class_uses(Connection, "_dbapi_connection"),
        "the pooled connection's _close_special": class_uses(Connection, "_close_special"),
        "Dialect._on_connect_isolation_level": class_uses(
            DefaultDialect, "_on_connect_isolation_level"
        ),
    }
    version = sqlalchemy.__version__
    fix = f"install an earlier SQLAlchemy: pip install 'sqlalchemy<{version}'"
    require_names("SQLAlchemy", version, present, fix)


def configured_isolation_level(dialect: Dialect) -> str | None:
    """Return the `isolation_level` that was passed to `create_engine`."""
    return dialect._on_connect_isolation_level


def list_connections(transaction: SessionTransaction) -> list[Connection]:
    """Return the connections on which the session's transaction has begun."""
    return list({entry[0] for entry in transaction._connections.values()})


def suspend_ended_block(session: Session) -> Callable[[], None]:
    """Let a session work in a `with session.begin()` block whose transaction has ended.

    Returns:
        A function that makes the session reject such work again, since the block would not commit
        it.
    """
    block = session._trans_context_manager
    if block is None or block is session.get_transaction() or session.in_nested_transaction():
        return lambda: None
    session._trans_context_manager = None
    return partial(setattr, session, "_trans_context_manager", block)


def prepare_transaction(transaction: SessionTransaction) -> None:
    """Run `before_commit` listeners, release savepoints and flush, but do not commit.

    Afterwards the session rejects statements. The public `prepare()` requires `twophase=True`.
    """
    transaction._prepare_impl()


def expire_pool(pool: Any) -> None:
    """Replace each existing connection at its next checkout, as after a disconnect."""
    pool._invalidate(None)


def replace_proxy(connection: Connection, proxy: Any) -> None:
    """Make an open connection use another object in place of the pool's proxy."""
    if not (connection.closed or connection.invalidated):
        connection._dbapi_connection = proxy


def can_track_transaction(adapter: Any) -> bool:
    """Return True if the DBAPI adapter of asyncpg has its modes and transaction where expected."""
    names = ("_transaction", "isolation_level", "readonly", "deferrable")
    return all(hasattr(adapter, name) for name in names)


def track_transaction(adapter: Any, transaction: object) -> None:
    """Tell the adapter that an asyncpg transaction is open, or with None that it has ended."""
    adapter._transaction = transaction
    if hasattr(adapter, "_started"):  # before SQLAlchemy 2.1
        adapter._started = transaction is not None


class BaseProxy:
    """Base class of a substitute for the pool's proxy, whose `close` receives every close."""

    def close(self) -> None:
        raise NotImplementedError

    def _close_special(self, transaction_reset: bool = False) -> None:
        self.close()
