"""The concurrency limiter with real pools: no deadlocks, and no starvation by idle transactions."""

from __future__ import annotations

import asyncio
import contextvars
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import pytest
from psycopg.conninfo import make_conninfo

from syncpoint import Coordinator, Settings, TransactionAborted
from syncpoint.participants.postgres.connection import capacity
from syncpoint.postgres import PostgreSQL
from tests.support.proxy import Proxy
from tests.support.servers.postgres import query

Shop = Callable[..., AbstractAsyncContextManager[tuple[Coordinator, PostgreSQL, PostgreSQL]]]


@pytest.fixture
def shop(database: str, second_database: str) -> Shop:
    @asynccontextmanager
    async def opened(
        pool_size: int, max_concurrency: int = 8
    ) -> AsyncIterator[tuple[Coordinator, PostgreSQL, PostgreSQL]]:
        accounts = PostgreSQL("accounts", database, pool_size=pool_size)
        ledger = PostgreSQL("ledger", second_database, pool_size=pool_size)
        coordinator = Coordinator(
            "memory:",
            cluster="gate",
            participants=[accounts, ledger],
            settings=Settings(max_concurrency=max_concurrency),
        )
        async with coordinator:
            yield coordinator, accounts, ledger

    return opened


async def note(participant: PostgreSQL, text: str) -> None:
    connection = await participant.connection()
    await connection.execute("INSERT INTO entry (note) VALUES (%s)", (text,))


def notes(url: str) -> int:
    return int(str(query(url, "SELECT count(*) FROM entry")[0][0]))


async def test_opposite_pool_order_does_not_deadlock(
    shop: Shop, database: str, second_database: str
) -> None:
    async with shop(pool_size=4) as (coordinator, accounts, ledger):

        @coordinator.transactional(timeout=20)
        async def write(number: int) -> None:
            first, second = (accounts, ledger) if number % 2 else (ledger, accounts)
            await note(first, f"{number}")
            await asyncio.sleep(0)
            await note(second, f"{number}")

        await asyncio.gather(*(write(number) for number in range(48)))
    assert notes(database) == notes(second_database) == 48


async def test_nesting_in_every_slot_does_not_deadlock(shop: Shop, database: str) -> None:
    async with shop(pool_size=3, max_concurrency=3) as (coordinator, accounts, _):
        inside = asyncio.Barrier(3)

        @coordinator.transactional(timeout=20)
        async def outer(number: int) -> None:
            await note(accounts, f"outer {number}")
            await inside.wait()  # now every connection of the pool is held by an outer one
            await inner(number)

        @coordinator.transactional(propagation="requires_new", timeout=20)
        async def inner(number: int) -> None:
            await note(accounts, f"inner {number}")

        await asyncio.gather(*(outer(number) for number in range(3)))
    assert notes(database) == 6


async def test_idle_transaction_does_not_starve_others(shop: Shop, database: str) -> None:
    async with shop(pool_size=4, max_concurrency=1) as (coordinator, accounts, _):
        came = asyncio.Event()

        @coordinator.transactional(timeout=20)
        async def waits() -> None:
            await note(accounts, "waits")
            await came.wait()
            await note(accounts, "goes on")

        @coordinator.transactional(timeout=20)
        async def comes() -> None:
            await note(accounts, "comes")
            came.set()

        await asyncio.gather(waits(), comes())
    assert notes(database) == 3


async def test_slot_wait_times_out_and_names_holders(shop: Shop) -> None:
    async with shop(pool_size=1) as (opened, accounts, _), opened.transaction() as holder:
        await note(accounts, "holds")

        async def late() -> None:
            async with opened.transaction() as transaction:
                assert transaction.waits_end < transaction.deadline
                transaction.waits_end = transaction.loop.time() + 0.05
                await note(accounts, "late")

        task = asyncio.get_running_loop().create_task(late(), context=contextvars.Context())
        with pytest.raises(TransactionAborted, match=f"Slots are held by: {holder.id}") as raised:
            await task
    assert raised.value.retryable


async def time_out_connection(coordinator, participant):
    """Return the error of an admitted transaction that waits briefly for a connection."""

    async def connect():
        async with coordinator.transaction() as transaction:
            await transaction.admit()
            transaction.waits_end = transaction.loop.time() + 0.05
            await participant.connection()

    with pytest.raises(TransactionAborted) as raised:
        await asyncio.create_task(connect(), context=contextvars.Context())
    assert raised.value.retryable
    return str(raised.value)


async def test_connection_timeout_names_full_pool(shop):
    async with shop(pool_size=1) as (coordinator, accounts, _):
        pool = accounts._manager.pool
        held = await pool.acquire(asyncio.get_running_loop().time() + 60)
        assert "raise pool_size" in await time_out_connection(coordinator, accounts)
        pool.release(held)


async def test_connection_timeout_names_silent_server(database, postgres_server):
    async with Proxy(postgres_server.port) as proxy:
        accounts = PostgreSQL("accounts", proxy.url(database))
        async with Coordinator("memory:", cluster="c", participants=[accounts]) as coordinator:
            proxy.black_hole()
            accounts._manager.pool._close_idle()
            message = await time_out_connection(coordinator, accounts)
            proxy.heal()
    assert "accounts did not accept a connection" in message
    assert "pool_size" not in message


def limited_role_url(url: str, connections: int) -> str:
    """Create a role limited to `connections` connections and return its URL."""
    role = f"limited_{secrets.token_hex(4)}"
    query(url, f"CREATE ROLE {role} LOGIN PASSWORD 'few' CONNECTION LIMIT {connections}")
    query(url, f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    query(url, f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {role}")
    return make_conninfo(url, user=role, password="few")


async def test_limiter_shrinks_when_server_has_no_free_connections(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(capacity, "GROWTH_INTERVAL", 3600.0)
    accounts = PostgreSQL("accounts", limited_role_url(database, 6))
    settings = Settings(heartbeat_interval=0.05)
    coordinator = Coordinator("memory:", cluster="c", participants=[accounts], settings=settings)

    async def write() -> None:
        await note(accounts, secrets.token_hex(8))

    async with coordinator:
        once, again = (coordinator.transactional(attempts=attempts)(write) for attempts in (1, 3))
        first = await asyncio.gather(*(once() for _ in range(60)), return_exceptions=True)
        rejected = [error for error in first if error is not None]
        assert 0 < len(rejected) < 60
        for error in rejected:
            assert isinstance(error, TransactionAborted) and error.retryable
            assert "too many connections" in str(error)
        async with asyncio.timeout(20):
            while coordinator._require_engine().limiter.max_slots > 6:
                await asyncio.sleep(0)
        await asyncio.gather(*(again() for _ in range(60)))
    assert notes(database) == 120 - len(rejected)
