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

from syncpoint.participants.postgres.asking import cursors_like, remembered
from syncpoint.participants.postgres.leased import CANCEL_SECONDS_MAX, LATE, Leased, refuse

_T = TypeVar("_T")


class Lease(Leased[Row], AsyncConnection[Row]):
    """A `psycopg.AsyncConnection` whose transaction the coordinator begins and ends.

    Statements of concurrent tasks are serialized, and `transaction()` creates a savepoint. It
    raises `TransactionError` for methods that would end the transaction, and for any use after the
    transaction's end or deadline.
    """

    async def wait(
        self, gen: PQGen[_T], interval: float = 1.0, timeout: float | None = None, **_: object
    ) -> _T:
        """Run one exchange with the server. All of psycopg's I/O passes through here."""
        self._enter(gen)
        try:
            if timeout is not None:  # psycopg expects its own timeout exception
                self._session.channel.detach()
                return await super().wait(gen, timeout=timeout)
            result = await self._session.channel.run(gen)
            self._note_what_was_answered()
            return result
        except asyncio.CancelledError:
            await self._interrupt(gen)
            raise
        except psycopg.Error as error:
            self._failed(error)
            raise
        finally:
            self._leave()

    @asynccontextmanager
    async def transaction(
        self, savepoint_name: str | None = None, force_rollback: bool = False
    ) -> AsyncIterator[AsyncTransaction]:
        """Run the block in a savepoint, which is rolled back if the block raises."""
        savepoint = _Savepoint(self, savepoint_name, force_rollback)
        if self.pgconn.pipeline_status != PipelineStatus.OFF:
            async with self.pipeline(), savepoint, self.pipeline():
                yield savepoint
        else:
            async with savepoint:
                yield savepoint

    def cursor(self, *args: Any, **options: Any) -> Any:
        """Create a cursor, unless the transaction is over."""
        if self._over:  # the other conditions are checked on first use
            self._refuse_if_over()
        cursor: Any = super().cursor(*args, **options)
        cursor_class: Any = type(cursor)
        cursor.__class__ = cursors_like(cursor_class)
        return self._watch(cursor)

    async def __aenter__(self) -> Lease[Row]:
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc_val: BaseException | None,
        exc_tb: TracebackType | None,
    ) -> None:
        """Do nothing: the transaction continues after the block."""

    async def commit(self) -> NoReturn:
        refuse("commit")

    async def rollback(self) -> NoReturn:
        refuse("rollback")

    async def close(self) -> NoReturn:
        refuse("close")

    async def set_autocommit(self, value: bool) -> NoReturn:
        refuse("set_autocommit")

    async def tpc_begin(self, xid: object) -> NoReturn:
        refuse("tpc_begin")

    async def tpc_prepare(self) -> NoReturn:
        refuse("tpc_prepare")

    async def tpc_commit(self, xid: object = None) -> NoReturn:
        refuse("tpc_commit")

    async def tpc_rollback(self, xid: object = None) -> NoReturn:
        refuse("tpc_rollback")

    async def cancel_safe(self, *, timeout: float = 30.0) -> None:
        """Cancel the running statement without blocking, waiting up to `timeout` seconds."""
        self._refuse_if_over()
        await super().cancel_safe(timeout=timeout)

    async def _interrupt(self, gen: PQGen[Any]) -> None:
        """Cancel the statement of a cancelled task, or abandon the connection if that fails.

        After the deadline it is abandoned immediately, because the server may never respond.
        """
        if self.pgconn.transaction_status != TransactionStatus.ACTIVE or self._lost:
            return
        remaining = self.terms.seconds_left
        if remaining <= 0:
            self.lose(LATE)
            return
        try:
            async with asyncio.timeout(min(remaining, CANCEL_SECONDS_MAX)):
                await self.cancel_safe(timeout=CANCEL_SECONDS_MAX)
                await self._session.channel.run(gen)
        except psycopg.errors.QueryCanceled:
            self._was_cancelled()
        except (Exception, asyncio.CancelledError):
            self.lose("a statement was cancelled and did not end in time")


_VERBS = ("execute", "pipeline", "transaction")
for _verb, _method in remembered(Lease, _VERBS, "terms.handed_out").items():
    setattr(Lease, _verb, _method)


class _Savepoint(AsyncTransaction):
    """Savepoint that does not mask the user's exception if the connection is unusable."""

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc_val: BaseException | None,
        exc_tb: TracebackType | None,
    ) -> bool:
        managed = self.connection
        if exc_val is not None and isinstance(managed, Lease) and not managed.is_usable:
            self.status = self.Status.FAILED
            return False
        return await super().__aexit__(exc_type, exc_val, exc_tb)
