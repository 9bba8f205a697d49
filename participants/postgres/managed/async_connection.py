"""The asynchronous psycopg connection that user code holds during a global transaction.

Its methods and those of its cursors are wrapped, so that the transaction detects a missing `await`.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import lru_cache, partial, wraps
from operator import attrgetter
from types import TracebackType
from typing import Any

import psycopg
from psycopg import AsyncConnection, AsyncCursor, AsyncTransaction
from psycopg.abc import Params, PQGen, Query
from psycopg.pq import Format
from psycopg.rows import Row

from syncpoint.coordinator.transaction.unawaited import format_call

from ..connection.channel import FOREIGN_LOOP, ExchangeTimeout
from ..connection.first_exchange import BeginUnconfirmed, FirstExchange
from ..connection.psycopg_compat import derive_class, exchange_arguments, rebind_notifies
from .base import (
    ASYNC_REJECTIONS,
    CANCEL_TIMEOUT,
    BaseManagedConnection,
    fail_savepoint_if_unusable,
)
from .before_begin import cursor_class_before_begin

_TRACKER = "connection.context.handed_out"
CURSOR_METHODS = (
    *("execute", "executemany", "stream", "copy", "results", "set_result"),
    *("fetchone", "fetchmany", "fetchall", "scroll"),
)


def track_methods(cls: type, names: Iterable[str], tracker_path: str) -> dict[str, Any]:
    """Return tracking wrappers of the named methods, for use in a subclass.

    `tracker_path` is the dotted attribute path from an instance to its tracker of awaitables.
    """
    methods = {name: getattr(cls, name) for name in names if hasattr(cls, name)}
    return {name: _track_method(method, tracker_path) for name, method in methods.items()}


def _track_method(method: Callable[..., Any], tracker_path: str) -> Callable[..., Any]:
    # Every statement passes through here, so keep the number of calls minimal.
    if inspect.iscoroutinefunction(method):
        get_call_tracker = attrgetter(f"{tracker_path}.track")

        def tracked(self: Any, *args: Any, **options: Any) -> Any:
            return get_call_tracker(self)(method(self, *args, **options))

    else:
        get_other_tracker = attrgetter(f"{tracker_path}.track_other")

        def tracked(self: Any, *args: Any, **options: Any) -> Any:
            block = method(self, *args, **options)
            generator = getattr(block, "gen", block)  # contextlib keeps it there
            if inspect.isasyncgen(generator):
                get_other_tracker(self)(
                    partial(_describe_if_unstarted, generator, _instruction_offset(generator))
                )
            return block

    return wraps(method)(tracked)


def _describe_if_unstarted(generator: Any, initial_offset: int | None) -> str:
    return format_call(generator) if _instruction_offset(generator) == initial_offset else ""


def _instruction_offset(generator: Any) -> int | None:
    """Return an async generator's bytecode offset, or None once it has finished."""
    return None if generator.ag_frame is None else generator.ag_frame.f_lasti


@lru_cache(maxsize=100)
def tracked_cursor_class(cls: type) -> type:
    """Return a subclass of the cursor class whose asynchronous methods are tracked."""
    waiting = cursor_class_before_begin(cls)
    return derive_class(waiting, track_methods(waiting, CURSOR_METHODS, _TRACKER))


class ManagedAsyncConnection(BaseManagedConnection[Row], AsyncConnection[Row]):
    """A `psycopg.AsyncConnection` whose transaction the coordinator begins and ends.

    Statements of concurrent tasks are serialized, and `transaction()` creates a savepoint. It
    raises `TransactionError` for methods that would end the transaction, and for any use after the
    transaction's end or deadline.
    """

    async def wait[T](
        self,
        gen: PQGen[T],
        interval: float | None = None,
        timeout: float | None = None,
        **_: object,
    ) -> T:
        """Run one exchange with the server. All of psycopg's I/O passes through here."""
        arguments = self._begin_exchange(gen)
        try:
            if not self.has_begun:
                remainder = await self._begin_branch(gen, arguments)
                if remainder is None:
                    self._record_command_tag(arguments)
                    return None  # type: ignore[return-value]  # the result of `execute`
                gen = remainder
            if self._rebound is not None:
                self._rebind(exchange_arguments(gen).get("self"))
                gen = rebind_notifies(gen, self.pgconn)
            if timeout is not None:  # psycopg expects its own timeout exception
                self._session.channel.detach()
                return await super().wait(gen, timeout=timeout)
            if interval is not None:  # before psycopg 3.3.6, `notifies()` polls for its timeout
                self._session.channel.detach()
                return await super().wait(gen, interval)
            result = await self._session.channel.run(gen)
            self._record_command_tag(arguments)
            return result
        except asyncio.CancelledError:
            await self._interrupt(gen)
            raise
        except psycopg.Error as error:
            self._record_failure(error)
            raise
        finally:
            self._end_exchange()

    async def _begin_branch(
        self, gen: PQGen[Any], arguments: Mapping[str, Any]
    ) -> PQGen[Any] | None:
        """Send BEGIN, if possible with the exchange `gen`; return the exchange that remains."""
        branch = self.deferred_begin
        if branch is None:
            raise self._unusable_error()
        if asyncio.get_running_loop() is not self.context.loop:  # before anything is sent
            del self.pgconn  # BEGIN is still deferred
            raise psycopg.InterfaceError(FOREIGN_LOOP)
        first = FirstExchange(self.pgconn)
        channel = self._session.channel
        statement = self._find_user_statement(gen, arguments)
        exchange = first.run(branch.take_begin_commands(self._exchange_started_at), statement)
        try:
            try:
                try:
                    await channel.run(exchange, branch.begin_timeout)
                except ExchangeTimeout:
                    if first.has_begun:  # the limit is for BEGIN only
                        await channel.run(exchange)
            except BeginUnconfirmed:
                pass
            except asyncio.CancelledError:
                await self._interrupt(exchange)
                raise
            if not first.has_begun:
                await branch.begin_on_new_session()
            elif statement is not None:
                return None
        finally:
            self._end_first_exchange(first, arguments)
        return gen if statement is None else statement.restart()

    @asynccontextmanager
    async def transaction(
        self, savepoint_name: str | None = None, force_rollback: bool = False
    ) -> AsyncIterator[AsyncTransaction]:
        """Run the block in a savepoint, which is rolled back if the block raises."""
        savepoint = _AsyncSavepoint(self, savepoint_name, force_rollback)
        if self.is_in_pipeline:
            async with self.pipeline(), savepoint, self.pipeline():
                yield savepoint
        else:
            async with savepoint:
                yield savepoint

    async def execute(
        self,
        query: Query,
        params: Params | None = None,
        *,
        prepare: bool | None = None,
        binary: bool = False,
    ) -> AsyncCursor[Row]:
        """Run a statement on a new cursor, and return that cursor."""
        cursor = self.cursor()
        if binary:
            cursor.format = Format.BINARY
        untracked: Any = super(type(cursor), cursor)  # this call is tracked, and awaits the next
        result: AsyncCursor[Row] = await untracked.execute(query, params, prepare=prepare)
        return result

    def cursor(self, *args: Any, **options: Any) -> Any:
        """Create a cursor, unless the transaction is over."""
        if self._end_reason:  # the other conditions are checked on first use
            self._check_usable()
        is_default = not (args or options) and self.cursor_factory is AsyncCursor
        if is_default and "pgconn" not in vars(self):
            # No user code runs here, so `PGconnBeforeBegin` need not inspect the readers.
            # The cursor copies the adapters, so this connection needs no copy of its own yet.
            own_adapters = self._own_adapters
            self.pgconn = self._session.pgconn
            self._own_adapters = own_adapters or self._session_adapters
            try:
                cursor: Any = AsyncCursor(self, row_factory=self.row_factory)
            finally:
                del self.pgconn
                self._own_adapters = own_adapters
        else:
            cursor = super().cursor(*args, **options)
        cursor_class: Any = type(cursor)
        cursor.__class__ = tracked_cursor_class(cursor_class)
        return self._track_cursor(cursor)

    async def __aenter__(self) -> ManagedAsyncConnection[Row]:
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc_val: BaseException | None,
        exc_tb: TracebackType | None,
    ) -> None:
        """Do nothing: the transaction continues after the block."""

    async def cancel_safe(self, *, timeout: float = 30.0) -> None:
        """Cancel the running statement without blocking, waiting up to `timeout` seconds."""
        self._check_usable()
        await super().cancel_safe(timeout=timeout)

    async def _interrupt(self, gen: PQGen[Any]) -> None:
        """Cancel the statement of a cancelled task, or abandon the connection if that fails."""
        timeout = self._begin_interrupt()
        if timeout is None:
            return
        try:
            async with asyncio.timeout(timeout):
                await self.cancel_safe(timeout=CANCEL_TIMEOUT)
                await self._session.channel.run(gen)
        except (Exception, asyncio.CancelledError) as error:
            self._end_interrupt(error, "a statement was cancelled and did not end in time")


_TRACKED_METHODS = track_methods(
    ManagedAsyncConnection, ("execute", "pipeline", "transaction"), "context.handed_out"
)
for _name, _method in (_TRACKED_METHODS | ASYNC_REJECTIONS).items():
    setattr(ManagedAsyncConnection, _name, _method)


class _AsyncSavepoint(AsyncTransaction):
    """Savepoint that does not mask the user's exception if the connection is unusable."""

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc_val: BaseException | None,
        exc_tb: TracebackType | None,
    ) -> bool:
        if exc_val is not None and fail_savepoint_if_unusable(self):
            return False
        return await super().__aexit__(exc_type, exc_val, exc_tb)
