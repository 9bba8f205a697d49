"""Run a branch on an asyncpg connection that SQLAlchemy owns, in few round trips.

Both libraries must know whether a transaction is open, but their public methods send a separate
message to begin or end one. This module sets their private state instead. If a private name is
missing, it lets them send the messages.

`driver_session` can omit its server-side guards against an early COMMIT if it sees each statement
before it is sent. asyncpg has no public hook for that, and its connections accept no attributes. So
the sending methods of one connection's protocol object are shadowed until its branch ends. If that
object is not as expected, the server guards the whole branch.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from inspect import iscoroutinefunction
from typing import Any

import asyncpg
from sqlalchemy.util import greenlet_spawn

from ...orm.interface import unwrap_proxy
from ...orm.sqlalchemy import sqlalchemy_compat
from ..connection.asyncpg_driver import AsyncpgDriver, check_reset
from ..connection.driver import ConnectionState, StatementHook
from ..sql.parameters import Parameter, inline_parameters
from ..sql.responses import PostgresReply

_STARTED = getattr(getattr(asyncpg.transaction, "TransactionState", None), "STARTED", None)
_HAS_PRIVATE_NAMES = (
    _STARTED is not None
    and all(hasattr(asyncpg.Connection, name) for name in ("_top_xact", "_copy_out", "_config"))
    and hasattr(asyncpg.transaction.Transaction, "_state")
)
_SENDERS = frozenset((
    "query", "prepare", "bind", "execute", "bind_execute", "bind_execute_many",
    "copy_in", "copy_out",
))  # fmt: skip
_CLOSERS = frozenset(("close", "close_portal", "close_statement"))


def can_intercept(protocol_class: type) -> bool:
    """Return True if the class sends statements only by known methods, which can be shadowed."""
    public = {name for name in dir(protocol_class) if not name.startswith("_")}
    coroutines = {name for name in public if iscoroutinefunction(getattr(protocol_class, name))}
    return bool(protocol_class.__dictoffset__) and coroutines - _CLOSERS == _SENDERS


_CAN_INTERCEPT = hasattr(asyncpg.Connection, "_protocol") and can_intercept(
    getattr(asyncpg.protocol, "Protocol", object)
)


async def _send_after(first: Awaitable[None], send: Callable[[], Awaitable[Any]]) -> Any:
    await first
    return await send()


class AdaptedAsyncpgDriver(AsyncpgDriver):
    """Adapter that begins and ends through SQLAlchemy's DBAPI layer, which tracks both."""

    def __init__(self, dbapi_connection: Any) -> None:
        super().__init__(unwrap_proxy(dbapi_connection.driver_connection))
        self._dbapi_connection = dbapi_connection
        self._protocol: Any = None
        self._own_statement: str | None = None
        self.merges_messages = (
            _HAS_PRIVATE_NAMES
            and not hasattr(type(self.raw), "__getattr__")  # the proxy of an asyncpg pool
            and sqlalchemy_compat.can_track_transaction(dbapi_connection)
        )

    @property
    def is_busy(self) -> bool:
        lock = sqlalchemy_compat.get_statement_lock(self._dbapi_connection)
        return lock is not None and lock.locked()

    async def begin(self) -> None:
        await self.run_queued("SELECT 1")  # that layer begins only for a statement

    def defer_begin(self) -> bool:
        """Make both libraries track the transaction that `restart_sql` will begin."""
        layer = self._dbapi_connection
        if not self.merges_messages or layer.autocommit:
            return False
        level = layer.isolation_level
        transaction = self.raw.transaction(isolation=level)
        transaction._state = _STARTED
        self._track(transaction)
        isolation = f" ISOLATION LEVEL {level.replace('_', ' ')}" if level else ""
        modes = " READ ONLY" * bool(layer.readonly) + " DEFERRABLE" * bool(layer.deferrable)
        self.restart_sql = f"BEGIN{isolation}{modes}"
        return True

    def _track(self, transaction: object) -> None:
        self.raw._top_xact = transaction
        sqlalchemy_compat.track_transaction(self._dbapi_connection, transaction)

    def intercept(self, hook: StatementHook) -> bool:
        if not (self.merges_messages and _CAN_INTERCEPT) or self.raw.is_closed():
            return False
        reset_query = self.raw.get_reset_query()

        def intercepted(send: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
            # `prepare` takes a name first. Its text counts only if that is empty, since a message
            # of the hook's would discard an unnamed statement before its execution.
            subject = (args[0] or args[1]) if args else options["state"]
            text = subject if isinstance(subject, str) else getattr(subject, "query", "")
            if text is reset_query:
                check_reset()
            if text is self._own_statement or (first := hook(text)) is None:
                return send(*args, **options)
            return _send_after(first, partial(send, *args, **options))

        self._protocol = protocol = self.raw._protocol
        for name in _SENDERS:
            setattr(protocol, name, partial(intercepted, getattr(protocol, name)))
        return True

    def stop_intercepting(self) -> None:
        if self._protocol is not None:
            for name in _SENDERS:
                delattr(self._protocol, name)
            self._protocol = None

    async def execute(self, statement: str, seconds: float, *, rows: bool) -> PostgresReply:
        self._own_statement = statement
        return await super().execute(statement, seconds, rows=rows)

    def _choose_timeout(self, seconds: float) -> float | None:
        if self.merges_messages and self.raw._config.command_timeout is None:
            return None  # a timeout costs a timer, and with COPY a task
        return super()._choose_timeout(seconds)

    async def _copy(self, query: str, output: object, timeout: float | None) -> str:
        if query.lstrip().startswith("SELECT"):
            if not self.merges_messages:
                return await super()._copy(query, output, timeout)
            query = self._own_statement = rf"COPY ({query}) TO STDOUT (FORMAT csv, NULL E'\\N')"
        return str(await self.raw._copy_out(query, output, timeout))

    async def run_queued(self, statement: str, parameters: Sequence[Parameter] = ()) -> int:
        """Use that layer's lock. `run` avoids the layer, which caches every statement."""
        lock = sqlalchemy_compat.get_statement_lock(self._dbapi_connection)
        if parameters and lock is not None:  # its cursor would apply the user's codecs
            async with lock:
                return await self.run(statement, parameters)
        return await greenlet_spawn(self._run_on_cursor, inline_parameters(statement, parameters))

    def _run_on_cursor(self, statement: str) -> int:
        cursor = self._dbapi_connection.cursor()
        try:
            cursor.execute(statement)
            return int(cursor.rowcount)
        finally:
            cursor.close()

    async def end(self) -> None:
        if self.merges_messages and self.state is ConnectionState.IDLE:
            self._track(None)
        else:
            await greenlet_spawn(self._dbapi_connection.rollback)
