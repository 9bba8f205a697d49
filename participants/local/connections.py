"""One interface for ordinary transactions on connections of psycopg, asyncpg and psycopg2.

Saga steps and long running actions commit a *barrier* row with their work, to prevent a second
execution (see `coordinator.barrier`). They use the application's own connection, without two-phase
commit. A `LocalConnection` wraps it, so that barriers work in the same way on each library.
"""

from __future__ import annotations

import itertools
import re
import secrets
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import Any, Protocol, cast

from syncpoint.coordinator.errors import TransactionError

Row = Sequence[Any] | None

DECLARE_GUARD = (
    "DECLARE {name} CURSOR WITH HOLD FOR "
    "SELECT current_setting('COMMIT inside a barrier is not allowed: leave the block to commit')"
)
"""COMMIT evaluates a cursor WITH HOLD, so it fails with this text while the cursor is open."""


class LocalConnection(Protocol):
    """A connection or session. Statements mark their parameters with `%s`.

    On a synchronous connection the methods block and do not suspend. Code that uses this interface
    thus also works without an event loop, through `run_blocking`.
    """

    @property
    def is_idle(self) -> bool:
        """True if no transaction is open."""

    @property
    def rejects_commit(self) -> bool:
        """True if the library itself rejects `commit()` inside `transaction`."""

    def transaction(self) -> AbstractAsyncContextManager[Any]:
        """Run a block in a transaction, or in a savepoint, and yield the driver's connection."""

    async def execute(self, statements: str, parameters: Sequence[str] = ()) -> None:
        """Run one statement, or several without parameters."""

    async def fetch_row(self, query: str, parameters: Sequence[str] = ()) -> Row:
        """Return a query's first row."""

    async def finds_row(self, statements: str) -> bool:
        """Send statements in one message; return True if the last one, a query, found a row."""


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run, in the calling thread, a coroutine that awaits only a synchronous `LocalConnection`."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise AssertionError("a synchronous connection has suspended")


@asynccontextmanager
async def reject_commit(connection: LocalConnection) -> AsyncIterator[None]:
    """Make the server reject a commit in the block, unless the library does so itself."""
    if connection.rejects_commit:
        yield
        return
    name = unique_name()
    await connection.execute(DECLARE_GUARD.format(name=name))
    yield
    await connection.execute(f"CLOSE {name}")


def unique_name() -> str:
    """Return a name for a cursor or savepoint."""
    return f"syncpoint_{secrets.token_hex(8)}"


def number_placeholders(query: str) -> str:
    """Replace each `%s` with `$1`, `$2` and so on, for asyncpg."""
    numbers = itertools.count(1)
    return re.sub("%s", lambda _: f"${next(numbers)}", query)


def ended_inside_block_error(barrier: str) -> TransactionError:
    """Build the error for a block that committed or rolled back its barrier's transaction."""
    return TransactionError(
        f"{barrier} was ended inside its block: earlier work is not undone, and the rest is rolled "
        "back. Leave the block to commit"
    )


_IDLE = 0
"""libpq's PQTRANS_IDLE."""


def _tuple_row(cursor: Any) -> Any:
    """Act as a psycopg row factory that overrides the connection's own."""
    return tuple


class _LibpqConnection:
    def __init__(self, raw: Any) -> None:
        self._raw = raw

    @property
    def is_idle(self) -> bool:
        return bool(self._raw.info.transaction_status == _IDLE)


class PsycopgLocalConnection(_LibpqConnection):
    """`LocalConnection` for a `psycopg.Connection`."""

    rejects_commit = True

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
        with self._raw.transaction():
            yield self._raw

    async def execute(self, statements: str, parameters: Sequence[str] = ()) -> None:
        self._raw.execute(statements, parameters or None, prepare=None if parameters else False)

    async def fetch_row(self, query: str, parameters: Sequence[str] = ()) -> Row:
        with self._raw.cursor(row_factory=_tuple_row) as cursor:
            cursor.execute(query, parameters or None, prepare=None if parameters else False)
            row: Row = cursor.fetchone()
        return row

    async def finds_row(self, statements: str) -> bool:
        with self._raw.cursor(row_factory=_tuple_row) as cursor:
            cursor.execute(statements, prepare=False)
            while cursor.nextset():
                pass
            return bool(cursor.rowcount > 0)


class PsycopgAsyncLocalConnection(_LibpqConnection):
    """`LocalConnection` for a `psycopg.AsyncConnection`."""

    rejects_commit = True

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
        async with self._raw.transaction():
            yield self._raw

    async def execute(self, statements: str, parameters: Sequence[str] = ()) -> None:
        prepare = None if parameters else False
        await self._raw.execute(statements, parameters or None, prepare=prepare)

    async def fetch_row(self, query: str, parameters: Sequence[str] = ()) -> Row:
        async with self._raw.cursor(row_factory=_tuple_row) as cursor:
            await cursor.execute(query, parameters or None, prepare=None if parameters else False)
            row: Row = await cursor.fetchone()
        return row

    async def finds_row(self, statements: str) -> bool:
        async with self._raw.cursor(row_factory=_tuple_row) as cursor:
            await cursor.execute(statements, prepare=False)
            while cursor.nextset():
                pass
            return bool(cursor.rowcount > 0)


class Psycopg2LocalConnection(_LibpqConnection):
    """`LocalConnection` for a psycopg2 connection."""

    rejects_commit = False

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
        async with self._outermost() if self.is_idle else self._savepoint():
            yield self._raw

    @asynccontextmanager
    async def _outermost(self) -> AsyncIterator[None]:
        """Run a transaction without `with connection`, which the caller may have entered."""
        raw = self._raw
        autocommit = self._raw.autocommit
        if autocommit:
            raw.autocommit = False
        try:
            yield
            raw.commit()
        finally:
            with suppress(raw.Error):  # a lost connection must not hide the block's exception
                raw.rollback()
                if autocommit:
                    raw.autocommit = True

    @asynccontextmanager
    async def _savepoint(self) -> AsyncIterator[None]:
        name = unique_name()
        await self.execute(f"SAVEPOINT {name}")
        try:
            yield
            await self.execute(f"RELEASE {name}")
        except BaseException:
            with suppress(self._raw.Error):
                await self.execute(f"ROLLBACK TO {name}; RELEASE {name}")
            raise

    async def execute(self, statements: str, parameters: Sequence[str] = ()) -> None:
        with self._cursor() as cursor:
            cursor.execute(statements, parameters or None)

    async def fetch_row(self, query: str, parameters: Sequence[str] = ()) -> Row:
        with self._cursor() as cursor:
            cursor.execute(query, parameters or None)
            row: Row = cursor.fetchone()
        return row

    async def finds_row(self, statements: str) -> bool:
        return await self.fetch_row(statements) is not None

    def _cursor(self) -> Any:
        from psycopg2.extensions import cursor

        return self._raw.cursor(cursor_factory=cursor)


class AsyncpgLocalConnection:
    """`LocalConnection` for an asyncpg connection, also one acquired from a pool."""

    rejects_commit = False

    def __init__(self, raw: Any) -> None:
        self._raw = raw

    @property
    def is_idle(self) -> bool:
        return not self._raw.is_in_transaction()

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
        transaction = self._raw.transaction()
        await transaction.start()
        try:
            yield self._raw
        except BaseException:
            with suppress(Exception):  # a lost connection must not hide the block's exception
                await transaction.rollback()
            raise
        await transaction.commit()

    async def execute(self, statements: str, parameters: Sequence[str] = ()) -> None:
        if parameters:
            await self.fetch_row(statements, parameters)
        else:
            await self._raw.execute(statements)

    async def fetch_row(self, query: str, parameters: Sequence[str] = ()) -> Row:
        # An unnamed statement works behind a pooler and stays out of the application's cache.
        text = number_placeholders(query) if parameters else query
        statement = await self._raw.prepare(text, name="")
        row: Row = await statement.fetchrow(*parameters)
        return row

    async def finds_row(self, statements: str) -> bool:
        return bool(await self._raw.execute(statements) != "SELECT 0")
