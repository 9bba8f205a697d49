"""An external connection is returned to its owner, usable or closed, however the transaction ends.

The owner's pool has one connection, so the next request shows whether it was returned.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from functools import partial
from typing import Any

import psycopg
import pytest
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.coordinator.runtime import failpoint
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.bank import (
    GIVE,
    SLOW,
    TAKE,
    Bank,
    blocking_bank,
    is_sleeping,
    is_statement_running,
)
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.postgres import query
from tests.support.waiting import until, until_blocking

Borrow = Callable[[], AbstractAsyncContextManager[Any]]
BlockingBorrow = Callable[[], AbstractContextManager[Any]]
POINTS = ("prepare", "decide", "commit")
HELD = "SELECT pg_advisory_lock(7)"
WAITS_AT_THE_COMMIT = """
CREATE OR REPLACE FUNCTION wait_for_it() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    PERFORM pg_advisory_xact_lock(7); RETURN NULL; END $$;
CREATE CONSTRAINT TRIGGER waits AFTER UPDATE ON account DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.balance = 99) EXECUTE FUNCTION wait_for_it();
"""


@pytest.fixture
async def bank(database: str, second_database: str) -> AsyncIterator[Bank]:
    bank = Bank((database, second_database))
    async with bank.coordinator:
        yield bank


@pytest.fixture(params=["pool", "session", "connection"])
async def borrow(request: pytest.FixtureRequest, database: str) -> AsyncIterator[Borrow]:
    """Takes a connection from a pool of one, as a framework does for each request."""
    if request.param == "pool":
        async with AsyncConnectionPool(database, min_size=1, timeout=5, open=False) as pool:
            yield pool.connection
        return
    engine = create_async_engine(
        sqlalchemy_url(database), pool_size=1, max_overflow=0, pool_timeout=5
    )
    yield partial(AsyncSession, engine) if request.param == "session" else engine.connect
    await engine.dispose()


@pytest.fixture(params=["pool", "session", "connection"])
def blocking_borrow(request: pytest.FixtureRequest, database: str) -> Iterator[BlockingBorrow]:
    if request.param == "pool":
        with ConnectionPool(database, min_size=1, timeout=5, open=True) as pool:
            yield pool.connection
        return
    engine = create_engine(sqlalchemy_url(database), pool_size=1, max_overflow=0, pool_timeout=5)
    yield partial(Session, engine) if request.param == "session" else engine.connect
    engine.dispose()


def statement(external: object, sql: str) -> Any:
    """Return `sql` in the form that the connection or session accepts."""
    return sql if isinstance(external, psycopg.BaseConnection) else text(sql)


async def assert_pool_is_usable(borrow: Borrow) -> None:
    """Run the next request, which must be able to write and commit normally."""
    async with borrow() as external:
        await external.execute(
            statement(external, "UPDATE account SET balance = 7 WHERE id = 'bob'")
        )
        await external.commit()


@contextmanager
def cancelled_at(point: str, task: asyncio.Task[None]) -> Iterator[list[str]]:
    """Cancel `task` at the failpoint. The yielded list records that it was reached."""
    reached: list[str] = []

    def handler(name: str) -> None:
        if name == point and not reached:
            reached.append(name)
            task.cancel()

    failpoint.install(handler)
    try:
        yield reached
    finally:
        failpoint.install(None)


async def test_cancellation_during_commit_returns_connection(bank: Bank, borrow: Borrow) -> None:
    async def request() -> None:
        async with borrow() as external, bank.coordinator.transaction():
            await bank.accounts.enlist(external)
            await external.execute(statement(external, TAKE))
            await (await bank.ledger.connection()).execute(GIVE.encode())

    for point in [f"{name}:{when}" for name in POINTS for when in ("before", "after")]:
        task = asyncio.create_task(request())
        with cancelled_at(point, task) as reached, pytest.raises(asyncio.CancelledError):
            await task
        assert reached == [point]
        await assert_pool_is_usable(borrow)
    await until(lambda: bank.nothing_is_prepared())
    alice, bob = bank.balances()
    assert alice + bob == 200 and alice < 100


async def test_blocked_commit_continues_after_cancellation(bank: Bank, borrow: Borrow) -> None:
    query(bank.direct[0], WAITS_AT_THE_COMMIT)

    async def request() -> None:
        async with borrow() as external, bank.coordinator.transaction():
            await bank.accounts.enlist(external)
            await external.execute(statement(external, TAKE))

    with psycopg.connect(bank.direct[0], autocommit=True) as holder:
        holder.execute(HELD)
        task = asyncio.create_task(request())
        await asyncio.to_thread(
            until_blocking, lambda: is_statement_running(bank.direct[0], "COMMIT")
        )
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await assert_pool_is_usable(borrow)
        assert bank.balances()[0] == 100
    await asyncio.to_thread(until_blocking, lambda: bank.balances()[0] == 99)


async def test_second_cancellation_takes_effect_immediately(bank: Bank, borrow: Borrow) -> None:
    query(bank.direct[0], WAITS_AT_THE_COMMIT)

    async def request() -> None:
        async with borrow() as external, bank.coordinator.transaction():
            await bank.accounts.enlist(external)
            await external.execute(statement(external, TAKE))

    with psycopg.connect(bank.direct[0], autocommit=True) as holder:
        holder.execute(HELD)
        task = asyncio.create_task(request())
        await asyncio.to_thread(
            until_blocking, lambda: is_statement_running(bank.direct[0], "COMMIT")
        )
        while not task.done():
            task.cancel()
            await asyncio.sleep(0)
        await assert_pool_is_usable(borrow)
    await asyncio.to_thread(until_blocking, lambda: bank.balances()[0] == 99)


async def test_pool_block_ending_inside_transaction_is_rejected(bank: Bank, database: str) -> None:
    async def work(pool: AsyncConnectionPool, error: Exception | None) -> None:
        async with bank.coordinator.transaction(), pool.connection() as external:
            await bank.accounts.enlist(external)
            await external.execute(TAKE)
            if error is not None:
                raise error

    async with AsyncConnectionPool(database, min_size=1, timeout=5, open=False) as pool:
        with pytest.raises(TransactionError, match="put the block around the function"):
            await work(pool, None)
        await assert_pool_is_usable(pool.connection)
        with pytest.raises(ZeroDivisionError):
            await work(pool, ZeroDivisionError())
        await assert_pool_is_usable(pool.connection)
    assert bank.balances()[0] == 100


async def test_connection_block_ending_inside_transaction_is_rejected(
    bank: Bank, database: str
) -> None:
    external: list[psycopg.AsyncConnection[Any]] = []

    async def work(error: Exception | None) -> None:
        transaction = bank.coordinator.transaction()
        async with transaction, await psycopg.AsyncConnection.connect(database) as connection:
            external.append(connection)
            await bank.accounts.enlist(connection)
            await connection.execute(TAKE)
            if error is not None:
                raise error

    with pytest.raises(ZeroDivisionError):
        await work(ZeroDivisionError())
    assert external[0].closed
    with pytest.raises(TransactionError, match="put the block around the function"):
        await work(None)
    await external[1].close()
    assert bank.balances()[0] == 100


def test_sync_deadline_returns_connection(
    database: str, second_database: str, blocking_borrow: BlockingBorrow
) -> None:
    with blocking_bank((database, second_database)) as bank:
        for _ in range(2):
            until_blocking(lambda: not is_sleeping(database))
            # timing: the clock is held until the statement runs
            with (
                clock_held(until=lambda: is_sleeping(database)),
                pytest.raises(TransactionAborted, match="deadline"),
                blocking_borrow() as external,
                bank.coordinator.blocking.transaction(timeout=0.3),
            ):
                bank.accounts.blocking.enlist(external)
                external.execute(statement(external, SLOW))
            with blocking_borrow() as external:
                external.execute(statement(external, "SELECT 1"))


def test_connection_rejects_writes_after_deadline(database: str, second_database: str) -> None:
    with (
        blocking_bank((database, second_database)) as bank,
        psycopg.connect(database, autocommit=True) as external,
    ):
        # timing: the body releases the clock
        with (
            clock_held() as release,
            pytest.raises(TransactionAborted, match="deadline"),
            bank.coordinator.blocking.transaction(timeout=0.2),
        ):
            bank.accounts.blocking.enlist(external)
            external.execute("SELECT 1")
            release()
            pid = external.info.backend_pid
            idle = f"SELECT 1 FROM pg_stat_activity WHERE pid = {pid} AND state = 'idle'"
            until_blocking(lambda: query(database, idle))  # it was rolled back
            with pytest.raises(TransactionError, match="cannot be used any more"):
                external.execute(TAKE)
        assert bank.balances()[0] == 100
        external.execute(TAKE)
        assert bank.balances()[0] == 99


# Notifications.


@pytest.mark.parametrize("through", ["handlers", "notifies"])
@pytest.mark.parametrize("databases", [1, 2])
async def test_notifications_arrive_in_order(bank: Bank, through: str, databases: int) -> None:
    payloads: list[str] = []

    def notify(payload: str) -> None:
        query(bank.direct[0], f"SELECT pg_notify('news', '{payload}')")

    external = await psycopg.AsyncConnection.connect(bank.direct[0], autocommit=True)
    async with external:
        if through == "handlers":
            external.add_notify_handler(lambda message: payloads.append(message.payload))
        await external.execute("LISTEN news")
        for number in range(3):
            notify(f"{number} before")
            async with bank.coordinator.transaction():
                await bank.accounts.enlist(external)
                await external.execute(TAKE)
                notify(f"{number} during")
                if databases == 2:
                    await (await bank.ledger.connection()).execute(GIVE.encode())
            if through == "notifies":
                payloads += [message.payload async for message in external.notifies(timeout=0)]
        assert payloads == [
            f"{number} {when}" for number in range(3) for when in ("before", "during")
        ]


def test_sync_notifications_survive_failing_handler(
    database: str, second_database: str, caplog: pytest.LogCaptureFixture
) -> None:
    payloads: list[str] = []

    def handler(item: psycopg.Notify) -> None:
        payloads.append(item.payload)
        raise ValueError("secret")

    with (
        blocking_bank((database, second_database)) as bank,
        psycopg.connect(database, autocommit=True) as external,
    ):
        external.add_notify_handler(handler)
        external.execute("LISTEN news")
        with bank.coordinator.blocking.transaction():
            bank.accounts.blocking.enlist(external)
            external.execute(TAKE)
            for payload in "12":
                query(database, f"SELECT pg_notify('news', '{payload}')")
            bank.ledger.blocking.connection().execute(GIVE)
        assert payloads == ["1", "2"] and bank.balances() == (99, 101)
    failures = [item for item in caplog.records if getattr(item, "what", "") == "handler-failed"]
    assert len(failures) == 2 and "secret" not in caplog.text
