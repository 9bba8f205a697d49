"""Fencing: PostgreSQL checks a lock's token in the transaction that the lock protects."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from contextvars import Context
from typing import Any
from unittest.mock import AsyncMock
from urllib.parse import urlsplit

import psycopg
import pytest
from psycopg import IsolationLevel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from syncpoint import (
    ConfigurationError,
    Coordinator,
    Lock,
    LockLost,
    Settings,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.locks import predecessors
from syncpoint.coordinator.log.base import KeyState, scan_all_records
from syncpoint.coordinator.model import Claim, HeldLock
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.participants.postgres import fencing
from syncpoint.participants.postgres.sql import fence_table
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.branches import BALANCE
from tests.support.participants.postgres.fences import SET, read
from tests.support.participants.postgres.lock_waits import until_lock_wait
from tests.support.proxy import Fault, Proxy
from tests.support.servers.postgres import query
from tests.support.waiting import until


class TwoProcesses:
    """Two coordinators that simulate processes sharing a log and a database."""

    def __init__(self, url: str, level: IsolationLevel | None = None) -> None:
        async def configure(connection: psycopg.AsyncConnection[Any]) -> None:
            await connection.set_isolation_level(level)

        self.url = url
        self.places = [PostgreSQL("accounts", url, configure=configure) for _ in range(2)]
        self.coordinators = [
            Coordinator("memory:fences", cluster="shop", participants=[participant])
            for participant in self.places
        ]

    @property
    def first(self) -> tuple[Coordinator, PostgreSQL]:
        return self.coordinators[0], self.places[0]

    @property
    def second(self) -> tuple[Coordinator, PostgreSQL]:
        return self.coordinators[1], self.places[1]


@pytest.fixture
async def open_shop(database: str) -> AsyncIterator[Callable[..., Any]]:
    query(database, f"DROP TABLE IF EXISTS {fence_table.TABLE}")
    async with AsyncExitStack() as stack:

        async def open_one(
            level: IsolationLevel | None = None, *, table: bool = True
        ) -> TwoProcesses:
            shop = TwoProcesses(database, level)
            for coordinator in shop.coordinators:
                await stack.enter_async_context(coordinator)
            if table:
                assert await shop.places[0]._fences.create()
                assert not await shop.places[0]._fences.create()
            return shop

        yield open_one


async def acquire_expired_lock(coordinator: Coordinator, name: str) -> Lock:
    """Acquire a lock that expires immediately, so that another holder can take it."""
    lock = coordinator.lock(name, ttl=0.001)
    await lock.__aenter__()
    return lock


@pytest.mark.parametrize("level", IsolationLevel)
async def test_new_holder_sees_previous_holders_changes(
    open_shop: Callable[..., Any], level: IsolationLevel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old one's commit is confirmed; the new one arrives before that commit is applied."""
    monkeypatch.setattr(fencing, "EVICTION_INTERVAL_SECONDS", 60)
    # The fence row alone must suffice.
    monkeypatch.setattr(predecessors, "end_unrecorded", AsyncMock(return_value=None))
    shop = await open_shop(level)
    (old, accounts), (new, others) = shop.first, shop.second
    stale = await acquire_expired_lock(old, "alice")

    async def act() -> int:
        async with new.lock("alice", wait=5) as lock:
            while True:  # as `attempts` of a transactional function does
                try:
                    async with others.fenced(lock) as connection:
                        balance = await read(connection)
                        await connection.execute(SET, [balance - 10])
                        return balance
                except TransactionAborted:
                    assert level is not IsolationLevel.READ_COMMITTED

    log, acting = old._require_engine().log, []
    read_key = log.read_key

    async def read_key_and_stall(claim: Claim) -> KeyState:
        monkeypatch.setattr(log, "read_key", read_key)
        state = await read_key(claim)
        acting.append(asyncio.create_task(act(), context=Context()))
        await until_lock_wait(shop.url)
        return state

    async with accounts.fenced(stale) as connection:
        assert await read(connection) == 100
        await connection.execute(SET, [77])
        monkeypatch.setattr(log, "read_key", read_key_and_stall)
    assert await acting[0] == 77
    assert query(shop.url, BALANCE) == [(67,)]
    with pytest.raises(LockLost, match="has seen a later holder"):
        async with accounts.fenced(stale):
            pass
    with pytest.raises(LockLost):
        await stale.__aexit__(None, None, None)


async def test_one_phase_commit_cannot_land_after_a_holder_without_token_has_read(
    open_shop: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = await open_shop()
    (old, accounts), (new, others) = shop.first, shop.second
    log, seen = old._require_engine().log, []
    read_key = log.read_key

    async def take_over() -> None:
        async with new.lock("alice", wait=5), new.transaction():
            seen.append(await read(await others.connection()))

    async def read_key_and_stall(claim: Claim) -> KeyState:
        monkeypatch.setattr(log, "read_key", read_key)
        state = await read_key(claim)
        await asyncio.create_task(take_over(), context=Context())
        return state

    async def withdraw() -> None:
        stale = await acquire_expired_lock(old, "alice")
        with suppress(TransactionError):
            async with accounts.fenced(stale) as connection:
                await connection.execute(SET, [77])
                monkeypatch.setattr(log, "read_key", read_key_and_stall)

    async with old.lock("bob") as unrelated, accounts.fenced(unrelated):
        await asyncio.create_task(withdraw(), context=Context())
    assert query(shop.url, BALANCE) == [(seen[0],)]


async def test_new_holder_waits_for_previous_holders_prepared_branch(
    open_shop: Callable[..., Any], database: str
) -> None:
    shop = await open_shop()
    coordinator, accounts = shop.first
    table = fence_table.TABLE
    with psycopg.connect(database) as dead:
        dead.execute(
            fence_table.store_tokens_sql(
                table, [HeldLock("alice", coordinator._require_engine().ids.generate())]
            )
        )
        dead.execute(SET, [50])
        dead.execute("PREPARE TRANSACTION 'of the former holder'")
    async with coordinator.lock("alice") as lock, asyncio.TaskGroup() as tasks:

        async def read_fenced() -> int:
            async with accounts.fenced(lock) as connection:
                return await read(connection)

        reading = tasks.create_task(read_fenced())
        await until_lock_wait(database)
        query(database, "COMMIT PREPARED 'of the former holder'")
    assert reading.result() == 50


async def test_transaction_aborts_after_losing_lock(
    open_shop: Callable[..., Any],
) -> None:
    """Also where the exception is swallowed, and where nothing was compared in the database."""
    shop = await open_shop()
    (old, accounts), (new, others) = shop.first, shop.second
    stale = await acquire_expired_lock(old, "alice")
    with pytest.raises(TransactionAborted, match="not held any more") as aborted:
        async with old.transaction():
            connection = await accounts.connection()
            await connection.execute(SET, [1])
            async with new.lock("alice", wait=5) as lock:
                pass
    assert aborted.value.retryable
    async with new.lock("alice", wait=5) as lock, others.fenced(lock):
        pass
    with pytest.raises(TransactionAborted, match="later holder"):
        async with old.transaction():
            with pytest.raises(LockLost):
                await accounts.connection(lock=stale)
    assert query(shop.url, BALANCE) == [(100,)]
    with pytest.raises(LockLost):  # from here on it is known at the beginning
        async with old.transaction():
            pass
    with pytest.raises(LockLost):
        await stale.__aexit__(None, None, None)


@pytest.mark.usefixtures("no_slow_transactions")
async def test_single_fenced_database_commits_in_one_phase(
    open_shop: Callable[..., Any], database: str
) -> None:
    coordinator, accounts = (await open_shop()).first
    async with coordinator.lock("b", "a") as lock:
        async with coordinator.transaction():
            connection = await accounts.connection(lock=lock)
            assert await accounts.connection(lock=lock) is connection
            assert await accounts.connection() is connection
            await connection.execute(SET, [90])
        assert [
            record async for record in scan_all_records(coordinator._require_engine().log)
        ] == []
        tokens = dict(query(database, "SELECT * FROM syncpoint_fence"))
        assert tokens == lock.tokens
        with pytest.raises(ConfigurationError, match="several names"):
            _ = lock.token


async def test_lock_must_be_passed_on_first_connection_call(open_shop: Callable[..., Any]) -> None:
    coordinator, accounts = (await open_shop()).first
    async with coordinator.lock("alice") as lock:
        with pytest.raises(TransactionError, match=r"first connection\(\)"):
            async with coordinator.transaction():
                await accounts.connection()
                await accounts.connection(lock=lock)
        with pytest.raises(TransactionError, match="another one is active"):
            async with coordinator.transaction(), accounts.fenced(lock):
                pass


async def test_missing_fence_table_is_reported_with_fix(open_shop: Callable[..., Any]) -> None:
    coordinator, accounts = (await open_shop(table=False)).first
    async with coordinator.lock("alice") as lock:
        with pytest.raises(ConfigurationError, match="syncpoint locks create accounts"):
            async with accounts.fenced(lock):
                pass


async def test_sessions_and_external_connections_check_token(
    open_shop: Callable[..., Any], database: str
) -> None:
    shop = await open_shop()
    (old, accounts), (new, others) = shop.first, shop.second
    stale = await acquire_expired_lock(old, "alice")
    async with new.lock("alice", wait=5) as lock:
        async with new.transaction():
            session = await others.session(lock=lock)
            await session.execute(text("UPDATE account SET balance = 60 WHERE id = 'alice'"))
        engine = create_async_engine(database.replace("postgresql:", "postgresql+psycopg:"))
        async with AsyncSession(engine) as own, new.transaction():
            await others.enlist(own, lock=lock)
            await own.execute(text("UPDATE account SET balance = balance - 1 WHERE id = 'alice'"))
        async with await psycopg.AsyncConnection.connect(database) as own_connection:
            for enlist in (
                lambda: accounts.session(lock=stale),
                lambda: accounts.enlist(own_connection, lock=stale),
            ):
                stale._lost = None
                with pytest.raises(LockLost, match="later holder"):
                    async with old.transaction():
                        await enlist()
        await engine.dispose()
    assert query(database, BALANCE) == [(59,)]
    with pytest.raises(LockLost):
        await stale.__aexit__(None, None, None)


def test_sync_api_checks_token(database: str) -> None:
    query(database, f"DROP TABLE IF EXISTS {fence_table.TABLE}")
    query(database, fence_table.CREATE)
    first, second = TwoProcesses(database).first, TwoProcesses(database).second
    (old, accounts), (new, others) = first, second
    with old.blocking, new.blocking:
        stale = old.blocking.lock("alice", ttl=0.001)
        stale.__enter__()
        with new.blocking.lock("alice", wait=5) as lock:
            with others.blocking.fenced(lock) as connection:
                connection.execute(SET, [60])
            with new.blocking.transaction():
                others.blocking.session(lock=lock).execute(text(BALANCE))
        with pytest.raises(LockLost, match="later holder"), accounts.blocking.fenced(stale):
            pass
        with pytest.raises(LockLost):
            stale.__exit__(None, None, None)
    assert query(database, BALANCE) == [(60,)]


async def test_old_tokens_are_purged_while_lock_is_used(open_shop: Callable[..., Any]) -> None:
    shop = await open_shop()
    coordinator, accounts = shop.first
    query(shop.url, "INSERT INTO syncpoint_fence VALUES ('long ago', 1), ('alice', 2)")
    async with coordinator.lock("alice") as lock, accounts.fenced(lock):
        pass
    await until(lambda: query(shop.url, "SELECT name FROM syncpoint_fence") == [("alice",)])


async def test_token_purge_clears_a_backlog_but_respects_longer_retention(
    open_shop: Callable[..., Any],
) -> None:
    shop = await open_shop()
    coordinator, accounts = shop.first
    async with Coordinator(
        "memory:fences", cluster="shop", settings=Settings(key_retention=604_800)
    ):
        pass
    count = 3 * fencing.PURGE_BATCH_SIZE
    query(
        shop.url,
        f"INSERT INTO syncpoint_fence SELECT 'é' || n, 1 FROM generate_series(0, {count}) n",
    )
    query(shop.url, f"INSERT INTO syncpoint_fence VALUES ('bob', {now_ms() - 2 * 86_400_000})")
    async with coordinator.lock("alice") as lock, accounts.fenced(lock):
        pass
    await until(lambda: not query(shop.url, "SELECT 1 FROM syncpoint_fence WHERE token = 1"))
    assert query(shop.url, "SELECT name FROM syncpoint_fence ORDER BY 1") == [("alice",), ("bob",)]


async def test_transactional_lock_checks_token_automatically(
    open_shop: Callable[..., Any], database: str
) -> None:
    shop = await open_shop()
    coordinator, accounts = shop.first
    lost: list[int] = []

    @coordinator.transactional(lock=lambda account: f"account/{account}", attempts=3)
    async def take_one(account: str) -> None:
        if not lost:  # simulate a later holder
            lost.append(1)
            query(database, f"INSERT INTO syncpoint_fence VALUES ('account/{account}', {2**60})")
        connection = await accounts.connection()
        await connection.execute(SET, [await read(connection) - 1])

    with pytest.raises(TransactionAborted, match="later holder"):
        await take_one("alice")
    query(database, "TRUNCATE syncpoint_fence")
    await asyncio.gather(*(take_one("alice") for _ in range(5)))
    assert query(database, BALANCE) == [(95,)]
    assert query(database, "SELECT name FROM syncpoint_fence") == [("account/alice",)]


def test_sync_transactional_lock_checks_token(database: str) -> None:
    query(database, f"DROP TABLE IF EXISTS {fence_table.TABLE}")
    query(database, fence_table.CREATE)
    coordinator, accounts = TwoProcesses(database).first

    @coordinator.transactional(lock=lambda account: f"account/{account}")
    def take_one(account: str) -> None:
        connection = accounts.blocking.connection()
        (balance,) = connection.execute(BALANCE).fetchone() or (0,)
        connection.execute(SET, [balance - 1])

    with coordinator.blocking:
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(take_one, ["alice"] * 8))
        with pytest.raises(LockLost), coordinator.blocking.lock("a", ttl=0.001):
            transaction = coordinator.blocking.transaction()
            transaction.__enter__()
            with ThreadPoolExecutor(1) as other:
                other.submit(_acquire_and_release, coordinator).result()
            with pytest.raises(TransactionAborted, match="not held any more"):
                transaction.__exit__(None, None, None)
    assert query(database, BALANCE) == [(92,)]


def _acquire_and_release(coordinator: Coordinator) -> None:
    with coordinator.blocking.lock("a", wait=5):
        pass


@pytest.mark.parametrize("losses", [1, 3])
async def test_fence_lookup_is_repeated_and_then_aborts(database: str, losses: int) -> None:
    async with Proxy(urlsplit(database).port or 0) as proxy:
        coordinator, accounts = TwoProcesses(proxy.url(database)).first
        async with coordinator, coordinator.lock("alice") as lock:
            await accounts._fences.create()
            for _ in range(losses):
                proxy.on(fence_table.FIND.encode(), Fault.LOSE_REQUEST)
            if losses == 3:
                with pytest.raises(TransactionAborted) as raised:
                    async with accounts.fenced(lock):
                        pass
                assert raised.value.retryable
            async with accounts.fenced(lock) as connection:
                assert await read(connection) == 100
            assert len(proxy.fired) == losses
