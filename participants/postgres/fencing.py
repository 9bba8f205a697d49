"""Keep the former holder of a distributed lock from using a database after its successor has.

Each holder has a higher *fencing token* than the one before. A branch under a lock first stores its
token in a table, and fails with `LockLost` if a higher one is there. The SQL is in `fence_table`.

The check is an ordinary statement of the branch, so its lock waits are diagnosed and the deadline
applies. While it is blocked by a previous lock holder, that holder's transaction is aborted.

`fenced` and `fenced_blocking` run a local transaction that begins with this check.

A fenced transaction exposes its token as a shared advisory lock, by which a successor recognizes
previous holders among the transactions that block it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import Context
from functools import partial
from typing import Any

import psycopg

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import (
    ConfigurationError,
    LockLost,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.locks.commit import abort_former_holder, build_lost_lock_abort
from syncpoint.coordinator.locks.lock import LockHandle
from syncpoint.coordinator.model import HeldLock, Xid, id_floor, id_time_ms
from syncpoint.coordinator.runtime.log_setup import get_sqlstate
from syncpoint.coordinator.runtime.scheduling import run_background_job
from syncpoint.coordinator.runtime.temporary_errors import is_temporary_in_postgresql
from syncpoint.coordinator.stores.postgresql.ddl import (
    ADMIN_FIX,
    INVALID_SCHEMA_NAME,
    WITHOUT_CREATE_FIX,
)
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.coordinator.transaction.scope import (
    BlockingTransactionScope,
    TransactionOptions,
    TransactionScope,
)
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from .resource_manager import Enlistment, PostgresResourceManager
from .sql import fence_table
from .sql.fence_table import TABLE, FenceTables
from .sql.responses import (
    SETUP_SQLSTATES,
    DatabaseUnavailable,
    abort_if_unavailable,
    is_configuration_error,
)

TABLES_CACHE_SECONDS = 5.0
EVICTION_INTERVAL_SECONDS = 0.25
LOOKUP_SECONDS = 2.0
MAX_PURGE_INTERVAL = 3600.0
PURGE_BATCH_SIZE = 1000


class PostgresFences:
    """Fencing-token checks for one PostgreSQL participant."""

    def __init__(self, name: str, get_manager: Callable[[], PostgresResourceManager]) -> None:
        self._name = name
        self._get_manager = get_manager
        self._cached_tables: tuple[PostgresResourceManager, FenceTables] | None = None
        self._cached_at = 0.0
        self._purging_engine: TransactionEngine | None = None

    async def create(self) -> bool:
        """Create the table, unless the database has one for this role; return whether it did."""
        if await self._exists():
            return False
        try:
            await self._execute(fence_table.CREATE)
        except DatabaseUnavailable:
            if await self._exists():  # IF NOT EXISTS fails when it races with another CREATE
                return False
            raise
        return True

    async def _exists(self) -> bool:
        tables = await self._find_tables()
        if tables.is_on_search_path and not tables.usable:
            raise ConfigurationError(
                f"{self._name} has a table {TABLE} that this role may not write. Fix: {ADMIN_FIX}"
            )
        return bool(tables.usable)

    async def check_tokens(
        self, transaction: RunningTransaction, entry: Enlistment, lock: LockHandle | None
    ) -> None:
        """Check the tokens of all locks that the branch has not checked yet; on the event loop.

        Raises:
            LockLost: The database has seen a later token. The transaction becomes rollback-only.
            TransactionError: The branch was used before the lock was named.
        """
        async with entry.lock:
            for required, held in self._unchecked_locks(transaction, entry, lock):
                tables = await self._get_tables(transaction)
                with self._translate_errors(tables), self._evicting(transaction, held):
                    counts = [
                        await _count_rows(entry, statement)
                        for statement in fence_table.fence_statements(
                            tables, held, required._ttl_ms
                        )
                    ]
                self._record_check(transaction, entry, required, held, min(counts))

    def check_tokens_blocking(
        self, transaction: RunningTransaction, entry: Enlistment, lock: LockHandle | None
    ) -> None:
        """Check the tokens for a synchronous transaction; called in its thread."""
        with entry.thread_lock:
            for required, held in self._unchecked_locks(transaction, entry, lock):
                tables = transaction.run(self._get_tables(transaction))
                managed: Any = entry.managed
                with self._translate_errors(tables), self._evicting(transaction, held):
                    counts = [
                        psycopg.Cursor(managed).execute(statement).rowcount
                        for statement in fence_table.fence_statements(
                            tables, held, required._ttl_ms
                        )
                    ]
                self._record_check(transaction, entry, required, held, min(counts))

    @contextmanager
    def _evicting(
        self, transaction: RunningTransaction, held: Sequence[HeldLock]
    ) -> Iterator[None]:
        """Abort previous holders' transactions while the block runs. Thread-safe."""
        eviction = asyncio.run_coroutine_threadsafe(
            self._evict(transaction, held), transaction.loop
        )
        try:
            yield
        finally:
            eviction.cancel()

    async def _evict(self, transaction: RunningTransaction, held: Sequence[HeldLock]) -> None:
        while not transaction.is_over:
            await asyncio.sleep(EVICTION_INTERVAL_SECONDS)
            # A session that this role may not terminate ends by its own idle timeout.
            with suppress(TransactionError, psycopg.Error):
                for gid, _ in await self._execute(fence_table.evict_previous_holders_sql(held)):
                    if xid := Xid.parse(gid or ""):
                        await abort_former_holder(transaction.engine, xid)

    async def end_former_holders(self, freed: HeldLock, deadline: float) -> bool:
        """End the running transactions under a freed lock; see `FencingResource`."""
        clock = asyncio.get_running_loop().time
        has_found = False
        while True:
            try:
                async with asyncio.timeout(LOOKUP_SECONDS):
                    query = fence_table.former_sessions_sql(freed, terminate=False)
                    if not await self._execute(query):
                        return True
                    if has_found:  # a commit in progress has had time to end
                        await self._execute(fence_table.former_sessions_sql(freed, terminate=True))
            except TransactionError, TimeoutError:
                # An outage must not delay the locks that have never used this database. A session
                # that this role may not terminate ends by its own idle timeout.
                if not has_found:
                    return True
            if has_found and clock() >= deadline:
                return False
            has_found = True
            await asyncio.sleep(EVICTION_INTERVAL_SECONDS)

    def _unchecked_locks(
        self, transaction: RunningTransaction, entry: Enlistment, lock: LockHandle | None
    ) -> Iterator[tuple[LockHandle, Sequence[HeldLock]]]:
        required = [*transaction.contents.fencing_locks, *([] if lock is None else [lock])]
        for candidate in dict.fromkeys(required):
            if candidate in entry.checked_locks:
                continue
            if entry.is_used:
                raise TransactionError(
                    f"{self._name} was used in this transaction before the lock was named, and "
                    "what was read there may be outdated: give lock=... to its first connection() "
                    "or session(), and take several names with one coordinator.lock(...)"
                )
            try:
                yield candidate, candidate._held_locks
            except LockLost as lost:
                transaction.doom(build_lost_lock_abort(transaction.id_in_logs, lost))
                raise

    def _record_check(
        self,
        transaction: RunningTransaction,
        entry: Enlistment,
        lock: LockHandle,
        held: Sequence[HeldLock],
        rows: int,
    ) -> None:
        """Record a passed check, or raise `LockLost` if fewer `rows` than names were written."""
        if rows != len(held):
            names = ", ".join(repr(held_lock.name) for held_lock in held)
            lost = lock._report_lost(
                held[0].name, f"{self._name} has seen a later holder of {names}"
            )
            transaction.doom(build_lost_lock_abort(transaction.id_in_logs, lost))
            raise lost
        entry.checked_locks.add(lock)
        transaction.contents.depend_on_lock(lock, compared_by=self._name)

    @contextmanager
    def _translate_errors(self, tables: FenceTables) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # of whichever driver the branch runs on
            if get_sqlstate(error) in SETUP_SQLSTATES:
                self._cached_tables = None
                if len(tables.usable) > 1:
                    reason = f"the fence tables of {self._name} have changed: {error}"
                    raise TransactionAborted(reason, retryable=True) from error
                raise ConfigurationError(self._missing_table_message()) from error
            if is_temporary_in_postgresql(error):
                reason = f"the fencing check on {self._name} failed temporarily: {error}"
                raise TransactionAborted(reason, retryable=True) from error
            raise

    # Table lookup and retention.

    async def _get_tables(self, transaction: RunningTransaction) -> FenceTables:
        """Return the database's fence tables, and start purging them on first use.

        The result is cached only briefly: another service may create a table at any time.
        """
        manager = self._get_manager()
        now = manager.loop.time()
        cached = self._cached_tables
        if (
            cached is None
            or cached[0] is not manager
            or now > self._cached_at + TABLES_CACHE_SECONDS
        ):
            with abort_if_unavailable():
                tables = await self._find_tables()
            if not tables.usable:
                raise ConfigurationError(self._missing_table_message())
            self._cached_tables = (manager, tables)
            self._cached_at = now
        else:
            tables = cached[1]
        if self._purging_engine is not transaction.engine:
            engine = self._purging_engine = transaction.engine
            job = run_background_job(
                "fence purge",
                partial(self._purge, engine),
                min(MAX_PURGE_INTERVAL, engine.settings.key_retention),
                immediately=True,
                expected=(TransactionError,),
            )
            Context().run(engine.run_until_closed, job)  # outside the caller's transaction
        return tables

    async def _find_tables(self) -> FenceTables:
        return FenceTables.from_rows(await self._execute(fence_table.FIND))

    def _missing_table_message(self) -> str:
        return (
            f"{self._name} has no table {TABLE} that this role may write, in which it compares the "
            f"tokens of locks. Fix: create it with `syncpoint locks create {self._name}`"
            f"{WITHOUT_CREATE_FIX}"
        )

    async def _execute(self, statement: str) -> Sequence[Sequence[str | None]]:
        reply = await self._get_manager().completer.execute(statement.encode())
        if reply.succeeded:
            return reply.rows
        if is_configuration_error(reply.sqlstate) or reply.sqlstate == INVALID_SCHEMA_NAME:
            raise ConfigurationError(
                f"{self._name} cannot create or use table {TABLE}: {reply}. Fix: {ADMIN_FIX}"
            )
        raise DatabaseUnavailable(f"fence table query on {self._name} failed: {reply}")

    async def _purge(self, engine: TransactionEngine) -> None:
        """Delete all tokens that are older than any valid one, in one pass over each table."""
        present_ms = engine.ids.clock.expiry_ms()
        await engine.retention.refresh()
        horizon_ms = id_time_ms((await engine.log.read(id_floor(0))).horizon)
        before = min(engine.retention.get_cutoff_ms("key_retention", present_ms), horizon_ms)
        for table in (await self._find_tables()).usable:
            with suppress(TransactionError):  # this role may lack DELETE on another's table
                await self._purge_table(table, before)

    async def _purge_table(self, table: str, before: int) -> None:
        start = ""
        while True:
            statement = fence_table.purge_sql(table, start, before, PURGE_BATCH_SIZE)
            ((last,),) = await self._execute(statement)
            if last is None:
                return
            start = bytes.fromhex(last).decode()


async def _count_rows(entry: Enlistment, statement: str) -> int:
    if entry.driver is not None:
        return await entry.driver.run_statement(statement)
    managed: Any = entry.managed
    return (await psycopg.AsyncCursor(managed).execute(statement)).rowcount


@asynccontextmanager
async def fenced(
    name: str, lock: LockHandle, connect: Callable[..., Awaitable[psycopg.AsyncConnection[Any]]]
) -> AsyncIterator[psycopg.AsyncConnection[Any]]:
    """Run the block in a local transaction that first checks the lock's fencing token."""
    async with TransactionScope(lock._coordinator._require_engine, _scope_options(name, lock)):
        yield await connect(lock=lock)


@contextmanager
def fenced_blocking(
    name: str, lock: LockHandle, connect: Callable[..., psycopg.Connection[Any]]
) -> Iterator[psycopg.Connection[Any]]:
    """Run the block in a synchronous local transaction that first checks the fencing token."""
    with BlockingTransactionScope(lock._coordinator.blocking, _scope_options(name, lock)):
        yield connect(lock=lock)


def _scope_options(name: str, lock: LockHandle) -> TransactionOptions:
    caller = f"{name}.fenced()"
    if active_transaction() is not None:
        raise TransactionError(
            f"{caller} starts its own transaction, but another one is active: use "
            f"{name}.connection(lock=lock)"
        )
    return TransactionOptions(timeout=lock._coordinator.settings.timeout, description=caller)
