"""The errors of a real PostgreSQL server that use up the `attempts` of a step."""

from __future__ import annotations

import secrets
from contextlib import suppress

import asyncpg
import psycopg
import psycopg2
import pytest
from sqlalchemy import NullPool, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from syncpoint import Coordinator, SagaCompensated, Sagas
from syncpoint.postgres import PostgreSQL
from tests.support.servers.postgres import new_database, query

FAILURES = 3
STATEMENTS = {
    "55000": "SELECT lastval()",
    "58030": "DO $$ BEGIN RAISE io_error; END $$",
    "57014": "SET statement_timeout = 1; SELECT pg_sleep(60)",
    "57P01": "SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(60)",
}
COUNTED = ["no login", "no database", "invalid option", "55000", "58030"]
AWAITED = ["closed database", "57014", "57P01"]


async def execute(driver: str, url: str, statement: str) -> None:
    if driver == "asyncpg":
        connection = await asyncpg.connect(url)
        try:
            await connection.execute(statement)
        finally:
            connection.terminate()
        return
    blocking = {"psycopg": psycopg, "psycopg2": psycopg2}[driver].connect(url)
    try:
        blocking.cursor().execute(statement)
    finally:
        blocking.close()


def create_faulty_url(server, url: str, fault: str) -> str:
    address = make_url(url)
    name = f"other_{secrets.token_hex(4)}"
    if fault == "no login":
        query(url, f"CREATE ROLE {name} NOLOGIN PASSWORD '{address.password}'")
        address = address.set(username=name)
    elif fault == "no database":
        address = address.set(database=name)
    elif fault == "invalid option":
        address = address.update_query_dict({"options": "-cwork_mem=much"})
    elif fault == "closed database":
        address = make_url(new_database(server))
        query(url, f"ALTER DATABASE {address.database} ALLOW_CONNECTIONS false")
    return address.render_as_string(hide_password=False)


async def count_calls(shop: PostgreSQL, fail, **options) -> int:
    """Return the calls of a step that recovers after `FAILURES` calls of `fail`."""
    coordinator = Coordinator("memory:", cluster="shop", participants=[shop])
    sagas = Sagas(coordinator, service="shop", backoff=0.001, exhausted="compensate")
    calls = []

    @sagas.step(harmless=True, **options)
    async def work() -> None:
        calls.append(1)
        if len(calls) <= FAILURES:
            await fail()

    @sagas.saga
    async def job() -> None:
        await work()

    async with coordinator:
        with suppress(SagaCompensated):
            await job()
    return len(calls)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg"])
@pytest.mark.parametrize("fault", COUNTED + AWAITED)
async def test_attempts_limit_only_errors_that_are_not_temporary(
    postgres_server, database, driver, fault
):
    url = create_faulty_url(postgres_server, database, fault)
    calls = await count_calls(
        PostgreSQL("shop", database),
        lambda: execute(driver, url, STATEMENTS.get(fault, "SELECT 1")),
        attempts=2,
    )
    assert calls == (2 if fault in COUNTED else FAILURES + 1)


@pytest.mark.parametrize(("attempts", "calls"), [(2, 2), (None, FAILURES + 1)])
async def test_attempts_limit_55000_in_a_transactional_step(database, attempts, calls):
    shop = PostgreSQL("shop", database)

    async def fail() -> None:
        await (await shop.connection()).execute(STATEMENTS["55000"])

    assert await count_calls(shop, fail, transactional=True, attempts=attempts) == calls


@pytest.mark.parametrize(
    ("way", "transactional", "calls"),
    [
        ("own session", False, 2),
        ("own session", True, 2),
        ("connection", True, FAILURES + 1),
        ("session", True, FAILURES + 1),
    ],
)
async def test_attempts_limit_a_changed_password(database, way, transactional, calls):
    role = f"app_{secrets.token_hex(4)}"
    query(database, f"CREATE ROLE {role} LOGIN PASSWORD 'first'")
    url = make_url(database).set("postgresql+psycopg", username=role, password="first")
    engine = create_async_engine(url, poolclass=NullPool)
    shop = PostgreSQL("shop", engine, auto_enlist="strict")

    async def fail() -> None:
        query(database, f"ALTER ROLE {role} PASSWORD 'second'")
        if way == "connection":
            await (await shop.connection()).execute("SELECT 1")
        elif way == "session":
            await (await shop.session()).execute(text("SELECT 1"))
        else:
            async with AsyncSession(engine) as session:
                await session.execute(text("SELECT 1"))

    assert await count_calls(shop, fail, transactional=transactional, attempts=2) == calls
