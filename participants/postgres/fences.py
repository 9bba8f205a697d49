"""Fencing-token checks at the start of a branch; the SQL is in `fence_table`.

The check is an ordinary statement of the branch, so its lock waits are diagnosed and the deadline
applies. While it is blocked by a previous lock holder, that holder's transaction is aborted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import psycopg

from syncpoint.coordinator.errors import (
    ConfigurationError,
    LockLost,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.locks.lock import Held
from syncpoint.coordinator.model import HeldLock, Xid
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from syncpoint.participants.postgres import fence_table
from syncpoint.participants.postgres.fence_table import TABLE, FenceTables
from syncpoint.participants.postgres.leased import may_pass
from syncpoint.participants.postgres.replies import DatabaseUnavailable, is_configuration

if TYPE_CHECKING:
    from syncpoint.participants.postgres.opened import OpenedPostgreSQL, _Entry

TABLES_CACHE_SECONDS = 5.0
EVICTION_INTERVAL_SECONDS = 0.25
FORGET_SECONDS = 3600.0
FORGOTTEN_MOST = 1000
_MENDED_BY_PEOPLE = ("42P01", "42501")
"""undefined_table and insufficient_privilege, which an operator must fix."""


class Fences:
    """Fencing-token checks for one PostgreSQL participant."""

    def __init__(self, name: str, get_manager: Callable[[], OpenedPostgreSQL]) -> None:
        self._name = name
        self._opened = get_manager
        self._found: tuple[OpenedPostgreSQL, FenceTables] | None = None
        self._found_at = 0.0
        self._forgot_at = float("-inf")
        self._forgetting: asyncio.Task[None] | None = None

    async def create(self) -> bool:
        """Create the table, unless the database has one for this role; return whether it did."""
        if await self._exists():
            return False
        try:
            await self._ask(fence_table.CREATE)
        except DatabaseUnavailable:
            if await self._exists():  # IF NOT EXISTS fails when it races with another CREATE
                return False
            raise
        return True

    async def _exists(self) -> bool:
        tables = await self._find()
        return bool(tables.usable or tables.is_on_search_path)

    async def pass_through(
        self, transaction: GlobalTransaction, entry: _Entry, lock: Held | None
    ) -> None:
        """Check the tokens of all locks that the branch has not checked yet; on the event loop.

        Raises:
            LockLost: The database has seen a later token. The transaction becomes rollback-only.
            TransactionError: The branch was used before the lock was named.
        """
        async with entry.lock:
            for required, held in self._left(transaction, entry, lock):
                tables = await self._tables(transaction)
                managed: Any = entry.lease
                with self._explained(tables), self._evicting(transaction, held):
                    counts = [
                        (await psycopg.AsyncCursor(managed).execute(statement)).rowcount
                        for statement in fence_table.fence_statements(tables, held, required.ttl_ms)
                    ]
                self._passed(transaction, entry, required, held, min(counts))

    def pass_through_blocking(
        self, transaction: GlobalTransaction, entry: _Entry, lock: Held | None
    ) -> None:
        """Check the tokens for a synchronous transaction; called in its thread."""
        with entry.thread_lock:
            for required, held in self._left(transaction, entry, lock):
                tables = transaction.run(self._tables(transaction))
                managed: Any = entry.lease
                with self._explained(tables), self._evicting(transaction, held):
                    counts = [
                        psycopg.Cursor(managed).execute(statement).rowcount
                        for statement in fence_table.fence_statements(tables, held, required.ttl_ms)
                    ]
                self._passed(transaction, entry, required, held, min(counts))

    @contextmanager
    def _evicting(self, transaction: GlobalTransaction, held: Sequence[HeldLock]) -> Iterator[None]:
        """Abort previous holders' transactions while the block runs. Thread-safe."""
        eviction = asyncio.run_coroutine_threadsafe(
            self._evict(transaction, held), transaction.loop
        )
        try:
            yield
        finally:
            eviction.cancel()

    async def _evict(self, transaction: GlobalTransaction, held: Sequence[HeldLock]) -> None:
        while not transaction.is_over:
            await asyncio.sleep(EVICTION_INTERVAL_SECONDS)
            # A session that this role may not terminate ends by its own idle timeout.
            with suppress(TransactionError, psycopg.Error):
                for gid, _ in await self._ask(fence_table.evict_former_holders(held)):
                    if xid := Xid.parse(gid or ""):
                        await transaction.abort_former_holder(xid)

    def _left(
        self, transaction: GlobalTransaction, entry: _Entry, lock: Held | None
    ) -> Iterator[tuple[Held, Sequence[HeldLock]]]:
        required = [*transaction.guarding, *([] if lock is None else [lock])]
        for candidate in dict.fromkeys(required):
            if candidate in entry.fences:
                continue
            if entry.is_used:
                raise TransactionError(
                    f"{self._name} was used in this transaction before the lock was named, and "
                    "what was read there may be outdated: give lock=... to its first connection() "
                    "or session(), and take several names with one coordinator.lock(...)"
                )
            try:
                yield candidate, candidate.held
            except LockLost as lost:
                transaction.doom_by_lock(lost)
                raise

    def _passed(
        self,
        transaction: GlobalTransaction,
        entry: _Entry,
        lock: Held,
        held: Sequence[HeldLock],
        rows: int,
    ) -> None:
        if rows != len(held):
            names = ", ".join(repr(held_lock.name) for held_lock in held)
            lost = lock.lose(held[0].name, f"{self._name} has seen a later holder of {names}")
            transaction.doom_by_lock(lost)
            raise lost
        entry.fences.add(lock)
        transaction.name_lock(lock, compared_by=self._name)

    @contextmanager
    def _explained(self, tables: FenceTables) -> Iterator[None]:
        try:
            yield
        except psycopg.Error as error:
            if error.sqlstate in _MENDED_BY_PEOPLE:
                self._found = None
                if len(tables.usable) > 1:
                    reason = f"the fence tables of {self._name} have changed: {error}"
                    raise TransactionAborted(reason, retryable=True) from error
                raise ConfigurationError(self._missing()) from error
            if may_pass(error):
                reason = f"the fencing check on {self._name} failed temporarily: {error}"
                raise TransactionAborted(reason, retryable=True) from error
            raise

    # Table lookup and retention.

    async def _tables(self, transaction: GlobalTransaction) -> FenceTables:
        """Return the database's fence tables, and delete their old rows from time to time.

        The result is cached only briefly: another service may create a table at any time.
        """
        manager = self._opened()
        now, cached = manager.loop.time(), self._found
        if (
            cached is None
            or cached[0] is not manager
            or now > self._found_at + TABLES_CACHE_SECONDS
        ):
            tables = await self._find()
            if not tables.usable:
                raise ConfigurationError(self._missing())
            self._found, self._found_at = (manager, tables), now
        else:
            tables = cached[1]
        if now >= self._forgot_at + FORGET_SECONDS:
            self._forgot_at = now
            purge = self._forget(tables.usable, transaction.keys_kept_since_ms)
            self._forgetting = manager.loop.create_task(purge)
        return tables

    async def _find(self) -> FenceTables:
        return FenceTables.from_rows(await self._ask(fence_table.FIND))

    def _missing(self) -> str:
        return (
            f"{self._name} has no table {TABLE} that this role may write, in which it compares the "
            f"tokens of locks. Fix: create it with `syncpoint locks create {self._name}`"
        )

    async def _ask(self, statement: str) -> Sequence[Sequence[str | None]]:
        reply = await self._opened().finisher.ask(statement.encode())
        if reply.succeeded:
            return reply.rows
        if is_configuration(reply.sqlstate):
            raise ConfigurationError(f"{self._missing()}: {reply}")
        raise DatabaseUnavailable(f"fence table query on {self._name} failed: {reply}")

    async def _forget(self, tables: Sequence[str], before: int) -> None:
        for table in tables:
            with suppress(TransactionError):  # the next purge catches up
                await self._ask(fence_table.forget(table, before, FORGOTTEN_MOST))
