"""The asynchronous psycopg connection that user code holds during a global transaction."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import TracebackType
from typing import Any, NoReturn, TypeVar

import psycopg
from psycopg import AsyncConnection, AsyncTransaction
from psycopg.abc import PQGen
from psycopg.pq import PipelineStatus, TransactionStatus
from psycopg.rows import Row

from .await_tracking import track_methods, tracked_cursor_class
from .base import CANCEL_TIMEOUT, DEADLINE_PASSED, BaseManagedConnection, reject_method

_T = TypeVar("_T")


class ManagedAsyncConnection(BaseManagedConnection[Row], AsyncConnection[Row]):
    """A `psycopg.AsyncConnection` whose transaction the coordinator begins and ends.

    Statements of concurrent tasks are serialized, and `transaction()` creates a savepoint. It
    raises `TransactionError` for methods that would end the transaction, and for any use after the
    transaction's end or deadline.
    """

    async def wait(
        self, gen: PQGen[_T], interval: float = 1.0, timeout: float | None = None, **_: object
    ) -> _T:
        """Run one exchange with the server. All of psycopg's I/O passes through here."""
        self._begin_exchange(gen)
        try:
            if timeout is not None:  # psycopg expects its own timeout exception
                self._session.channel.detach()
                return await super().wait(gen, timeout=timeout)
            result = await self._session.channel.run(gen)
            self._record_command_tag()
            return result
        except asyncio.CancelledError:
            await self._interrupt(gen)
            raise
        except psycopg.Error as error:
            self._record_failure(error)
            raise
        finally:
            self._end_exchange()

    @asynccontextmanager
    async def transaction(
        self, savepoint_name: str | None = None, force_rollback: bool = False
    ) -> AsyncIterator[AsyncTransaction]:
        """Run the block in a savepoint, which is rolled back if the block raises."""
        savepoint = _AsyncSavepoint(self, savepoint_name, force_rollback)
        if self.pgconn.pipeline_status != PipelineStatus.OFF:
            async with self.pipeline(), savepoint, self.pipeline():
                yield savepoint
        else:
            async with savepoint:
                yield savepoint

    def cursor(self, *args: Any, **options: Any) -> Any:
        """Create a cursor, unless the transaction is over."""
        if self._end_reason:  # the other conditions are checked on first use
            self._check_usable()
        cursor: Any = super().cursor(*args, **options)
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

    async def commit(self) -> NoReturn:
        reject_method("commit")

    async def rollback(self) -> NoReturn:
        reject_method("rollback")

    async def close(self) -> NoReturn:
        reject_method("close")

    async def set_autocommit(self, value: bool) -> NoReturn:
        reject_method("set_autocommit")

    async def tpc_begin(self, xid: object) -> NoReturn:
        reject_method("tpc_begin")

    async def tpc_prepare(self) -> NoReturn:
        reject_method("tpc_prepare")

    async def tpc_commit(self, xid: object = None) -> NoReturn:
        reject_method("tpc_commit")

    async def tpc_rollback(self, xid: object = None) -> NoReturn:
        reject_method("tpc_rollback")

    async def cancel_safe(self, *, timeout: float = 30.0) -> None:
        """Cancel the running statement without blocking, waiting up to `timeout` seconds."""
        self._check_usable()
        await super().cancel_safe(timeout=timeout)

    async def _interrupt(self, gen: PQGen[Any]) -> None:
        """Cancel the statement of a cancelled task, or abandon the connection if that fails.

        After the deadline it is abandoned immediately, because the server may never respond.
        """
        if self.pgconn.transaction_status != TransactionStatus.ACTIVE or self._lost:
            return
        remaining = self.terms.seconds_left
        if remaining <= 0:
            self.abandon(DEADLINE_PASSED)
            return
        try:
            async with asyncio.timeout(min(remaining, CANCEL_TIMEOUT)):
                await self.cancel_safe(timeout=CANCEL_TIMEOUT)
                await self._session.channel.run(gen)
        except psycopg.errors.QueryCanceled:
            self._record_cancellation()
        except (Exception, asyncio.CancelledError):
            self.abandon("a statement was cancelled and did not end in time")


_TRACKED_METHODS = ("execute", "pipeline", "transaction")
for _verb, _method in track_methods(
    ManagedAsyncConnection, _TRACKED_METHODS, "terms.handed_out"
).items():
    setattr(ManagedAsyncConnection, _verb, _method)


class _AsyncSavepoint(AsyncTransaction):
    """Savepoint that does not mask the user's exception if the connection is unusable."""

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc_val: BaseException | None,
        exc_tb: TracebackType | None,
    ) -> bool:
        managed = self.connection
        if (
            exc_val is not None
            and isinstance(managed, ManagedAsyncConnection)
            and not managed.is_usable
        ):
            self.status = self.Status.FAILED
            return False
        return await super().__aexit__(exc_type, exc_val, exc_tb)
