"""A deadline error names what the transaction was waiting for, with every connection API."""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import psycopg
import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint import Coordinator, OutcomeUnknown, SagaCompensated, Sagas, TransactionAborted
from syncpoint.coordinator.transaction import diagnosis
from syncpoint.coordinator.transaction.context import current
from syncpoint.participants.postgres.diagnostics.lock_waits import describe_wait
from syncpoint.participants.postgres.sql.responses import PostgresReply
from syncpoint.postgres import PostgreSQL
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.bank import is_sleeping
from tests.support.participants.postgres.lock_waits import has_lock_wait
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import gids, query
from tests.support.waiting import PATIENCE, until_blocking

TAKE = "UPDATE account SET balance = balance + %s WHERE id = 'alice'"
BY_NAME = text("UPDATE account SET balance = balance + :amount WHERE id = 'alice'")
ONCE = "INSERT INTO entry (note) VALUES ('once')"
"""An insert whose conflict with a concurrent one is detected only at commit."""
SECONDS = 0.2
SECRET = 471147


@pytest.fixture(autouse=True)
def patient_diagnosis(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(diagnosis, "DIAGNOSIS_TIMEOUT", PATIENCE)


def deadline_while_waiting(url: str) -> AbstractContextManager[object]:
    """Keep the deadline from passing before a statement waits or sleeps."""
    return clock_held(until=lambda: has_lock_wait(url) or is_sleeping(url))


@contextmanager
def forgotten_in_psql(url: str) -> Iterator[str]:
    """Lock the row in an open transaction, and yield the start of that session's description."""
    with psycopg.connect(url, application_name="psql") as session:
        session.execute("SELECT * FROM account WHERE id = 'alice' FOR UPDATE")
        yield f"session {session.info.backend_pid} (application psql; idle in transaction, begun "


async def by_connection(accounts: PostgreSQL, url: str) -> None:
    await (await accounts.connection()).execute(TAKE, (SECRET,))


async def by_client_cursor(accounts: PostgreSQL, url: str) -> None:
    connection = await accounts.connection()
    await psycopg.AsyncClientCursor(connection).execute(TAKE, (SECRET,))


async def by_many(accounts: PostgreSQL, url: str) -> None:
    async with (await accounts.connection()).cursor() as cursor:
        await cursor.executemany(TAKE, [(SECRET,), (SECRET,)])


async def by_pipeline(accounts: PostgreSQL, url: str) -> None:
    connection = await accounts.connection()
    async with connection.pipeline():
        await connection.execute(TAKE, (SECRET,))
        await connection.execute("SELECT 1")


async def by_session(accounts: PostgreSQL, url: str) -> None:
    await (await accounts.session()).execute(BY_NAME, {"amount": SECRET})


async def by_enlisted_connection(accounts: PostgreSQL, url: str) -> None:
    async with await psycopg.AsyncConnection.connect(url) as connection:
        await accounts.enlist(connection)
        await connection.execute(TAKE, (SECRET,))


async def by_enlisted_session(accounts: PostgreSQL, url: str) -> None:
    engine = create_async_engine(sqlalchemy_url(url))
    try:
        async with AsyncSession(engine) as session:
            await accounts.enlist(session)
            await session.execute(BY_NAME, {"amount": SECRET})
    finally:
        await engine.dispose()


def in_a_thread(accounts: PostgreSQL, url: str) -> None:
    accounts.blocking.connection().execute(TAKE, (SECRET,))


def by_a_threads_session(accounts: PostgreSQL, url: str) -> None:
    session: Session = accounts.blocking.session()
    session.execute(BY_NAME, {"amount": SECRET})


BODIES: tuple[Callable[[PostgreSQL, str], Any], ...] = (
    by_connection,
    by_client_cursor,
    by_many,
    by_pipeline,
    by_session,
    by_enlisted_connection,
    by_enlisted_session,
    in_a_thread,
    by_a_threads_session,
)


def get_timeout_message(url: str, body: Callable[[PostgreSQL, str], Any], hold: Any = None) -> str:
    """Run `body` in a transaction that times out, and return the error message."""
    accounts = PostgreSQL("accounts", url)
    coordinator = Coordinator("memory:", cluster="shop", participants=[accounts])
    call: Any = coordinator.transactional(timeout=SECONDS)(body)

    async def run() -> str:
        async with coordinator:
            with hold or deadline_while_waiting(url), pytest.raises(TransactionAborted) as raised:
                if inspect.iscoroutinefunction(body):
                    await call(accounts, url)
                else:
                    await asyncio.to_thread(call, accounts, url)
            assert raised.value.retryable
        return str(raised.value)

    return asyncio.run(run())


@pytest.mark.parametrize("way", BODIES)
def test_timeout_names_row_lock_holder(database: str, way: Any) -> None:
    with forgotten_in_psql(database) as holder:
        message = get_timeout_message(database, way)
    assert message.startswith("the deadline of 0.2 s passed: accounts waited for a lock in `UPDATE")
    assert f"held by {holder}" in message and "FOR UPDATE`)" in message
    assert str(SECRET) not in message and "\n" not in message


async def test_saga_step_timeout_names_lock_holder(database: str) -> None:
    accounts = PostgreSQL("accounts", database)
    coordinator = Coordinator("memory:", cluster="shop", participants=[accounts])
    sagas = Sagas(coordinator)

    @sagas.step(
        transactional=True, harmless=True, timeout=SECONDS, attempts=1, exhausted="compensate"
    )
    async def take() -> None:
        await by_connection(accounts, database)

    @sagas.saga
    async def pay() -> None:
        await take()

    async with coordinator:
        with (
            forgotten_in_psql(database) as holder,
            deadline_while_waiting(database),
            pytest.raises(SagaCompensated) as raised,
        ):
            await pay()
    assert "longer than 0.2 s: accounts waited for a lock in `UPDATE" in str(raised.value)
    assert f"held by {holder}" in str(raised.value)


@pytest.mark.parametrize("values", [None, (SECRET,)])
def test_timeout_names_blocked_copy(database: str, values: tuple[int] | None) -> None:
    condition = "true" if values is None else "balance <> %s"
    statement = f"COPY (SELECT * FROM account WHERE {condition}) TO STDOUT".encode()

    async def copy(accounts: PostgreSQL, url: str) -> None:
        cursor = (await accounts.connection()).cursor()
        async with cursor.copy(statement, values) as copying:
            await copying.read()

    with psycopg.connect(database) as session:
        session.execute("LOCK TABLE account")
        message = get_timeout_message(database, copy)
    displayed = "COPY" if values else statement.decode()
    assert f"accounts waited for a lock in `{displayed}`, held by " in message


def test_timeout_names_prepared_lock_holder(database: str) -> None:
    with psycopg.connect(database, autocommit=True) as session:
        session.execute("BEGIN")
        session.execute("UPDATE account SET balance = 0 WHERE id = 'alice'")
        session.execute("PREPARE TRANSACTION 'by hand'")
    try:
        message = get_timeout_message(database, by_connection)
    finally:
        query(database, "ROLLBACK PREPARED 'by hand'")
    assert "held by the prepared transaction 'by hand', " in message
    assert "only COMMIT PREPARED or ROLLBACK PREPARED ends" in message


def test_timeout_names_lock_holder_behind_transaction_pooler(database: str) -> None:
    settings = {"pool_mode": "transaction"}
    with Pgbouncer([database], settings) as pooler, forgotten_in_psql(database) as holder:
        hold = deadline_while_waiting(database)
        assert f"held by {holder}" in get_timeout_message(pooler.urls[0], by_connection, hold)


def test_timeout_names_slow_statement(database: str) -> None:
    async def slow(accounts: PostgreSQL, url: str) -> None:
        await (await accounts.connection()).execute("SELECT pg_sleep(%s)", (600,))

    expected = "the deadline of 0.2 s passed: accounts was still running `SELECT pg_sleep(%s)`"
    assert get_timeout_message(database, slow).startswith(expected)


async def test_timeout_names_lock_that_blocks_prepare(database: str, second_database: str) -> None:
    accounts, ledger = PostgreSQL("accounts", database), PostgreSQL("ledger", second_database)
    both = [accounts, ledger]
    async with Coordinator("memory:", cluster="shop", participants=both) as coordinator:
        with (
            psycopg.connect(database) as other,
            deadline_while_waiting(database),
            pytest.raises(TransactionAborted) as raised,
        ):
            other.execute(ONCE)
            async with coordinator.transaction(timeout=SECONDS):
                await (await accounts.connection()).execute(ONCE)
                await (await ledger.connection()).execute(TAKE, (1,))
    assert "accounts waited for a lock in `PREPARE TRANSACTION`, held by " in str(raised.value)
    assert gids(database) == gids(second_database) == []


async def test_timeout_names_lock_that_blocks_one_phase_commit(database: str) -> None:
    accounts = PostgreSQL("accounts", database)
    async with Coordinator("memory:", cluster="shop", participants=[accounts]) as coordinator:
        with (
            psycopg.connect(database) as other,
            deadline_while_waiting(database),
            pytest.raises(OutcomeUnknown) as raised,
        ):
            other.execute(ONCE)
            async with coordinator.transaction(timeout=SECONDS):
                await (await accounts.connection()).execute(ONCE)
    assert "0.2 s: accounts waited for a lock in `COMMIT`, held by " in str(raised.value)


def test_timeout_names_blocked_event_loop(database: str) -> None:
    async def block(accounts: PostgreSQL, url: str) -> None:
        await (await accounts.connection()).execute(TAKE, (1,))
        ready.set()
        transaction = current()
        until_blocking(lambda: time.monotonic() > transaction.deadline + 0.2)

    ready = threading.Event()
    message = get_timeout_message(database, block, clock_held(until=ready.is_set))
    assert message.startswith("the deadline of 0.2 s passed: the event loop was blocked")


async def test_timeout_without_diagnosis_names_statement() -> None:
    async def silent(question: bytes) -> PostgresReply:
        return await asyncio.get_running_loop().create_future()

    message = await describe_wait("accounts", "SELECT\n  1", 4711, silent, 0.01, {})
    assert (
        message
        == "accounts was still running `SELECT ***`, and the cause could not be read in time"
    )
