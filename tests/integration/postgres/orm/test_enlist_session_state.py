"""Settings, recorded statements and pool connections of sessions that read before `enlist`."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest
from psycopg import sql
from sqlalchemy import NullPool, create_engine, func, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint import ConfigurationError, Coordinator, TransactionAborted, TransactionError
from syncpoint.participants.orm import watched_databases
from syncpoint.participants.orm.interface import MAX_CHARACTERS
from syncpoint.participants.orm.sqlalchemy.state import ORMConnectionState
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query
from tests.support.waiting import until

TENANT = text("SELECT current_setting('app.tenant', true)")
POLICY = """
CREATE FUNCTION tenant() RETURNS text LANGUAGE sql
    AS $$ SELECT current_setting('app.tenant', true) $$;
CREATE TABLE note (tenant text);
CREATE POLICY own ON note USING (tenant = tenant());
CREATE VIEW login AS SELECT set_config('app.tenant', 'acme', true);
"""


def create_coordinator(target):
    accounts = PostgreSQL("accounts", target)
    return Coordinator("memory:", cluster="shop", participants=[accounts]), accounts


async def test_slot_holder_that_waits_for_engine_pool_admits_holder_of_its_connection(database):
    engine = create_async_engine(sqlalchemy_url(database, "asyncpg"), pool_size=1, max_overflow=0)
    coordinator, accounts = create_coordinator(engine)

    @coordinator.transactional(timeout=60)
    async def step():
        return await (await accounts.session()).scalar(select(1))

    async with coordinator, AsyncSession(engine) as session:
        await session.execute(TENANT)
        waiting = asyncio.create_task(step())
        await until(lambda: coordinator._engine.limiter.in_use)
        async with coordinator.transaction(timeout=30):
            await accounts.enlist(session)
        assert await waiting == 1
    await engine.dispose()


async def test_tenant_is_kept_in_retry_on_another_connection_however_it_was_set(database):
    engine = create_async_engine(sqlalchemy_url(database, "asyncpg"), poolclass=NullPool)
    coordinator, accounts = create_coordinator(engine)

    @coordinator.transactional(attempts=2)
    async def work(session, seen):
        await accounts.enlist(session)
        seen.append(await session.scalar(TENANT))
        if len(seen) == 1:
            raise TransactionAborted("try again", retryable=True)

    async def check(statement):
        async with AsyncSession(engine) as session:
            await session.execute(text(statement))
            await work(session, seen := [])
        assert seen == ["acme", "acme"], statement

    async with coordinator:
        await check("SELECT set_config('app.tenant', 'acme', false)")
        await check(r"""SELECT $$--$$ "a--", E'\'--', set_config('app.tenant', 'acme', true)""")
        query(database, POLICY)
        await check("SELECT * FROM login")
    await engine.dispose()


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_tenant_is_kept_when_pgbouncer_changes_the_backend(database, driver):
    pooler = Pgbouncer([database], {"pool_mode": "transaction", "server_round_robin": "1"})
    try:
        engine = create_engine(sqlalchemy_url(pooler.start().urls[0], driver))
        coordinator, accounts = create_coordinator(engine)

        @coordinator.transactional
        def work(target):
            accounts.blocking.enlist(target)
            with pytest.raises(TransactionError, match="flush_on_commit=True"):
                target.commit()
            return target.scalar(TENANT)

        coordinator.blocking.open()
        try:
            with engine.connect() as first, engine.connect() as second:  # start two backends
                first.execute(TENANT)
                second.execute(TENANT)
            for tenant, is_local in (("a", True), ("b", False), ("b", True)):
                with Session(engine) as session:
                    session.execute(select(func.set_config("app.tenant", tenant, is_local)))
                    assert work(session) == tenant
        finally:
            coordinator.blocking.close()
            engine.dispose()
    finally:
        pooler.close()


REWRITING_LISTENER = """
import sys
from sqlalchemy import Engine, NullPool, create_engine, event, text
from sqlalchemy.orm import Session
from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

engine = create_engine(sys.argv[1], poolclass=NullPool)
accounts = PostgreSQL("accounts", engine)
coordinator = Coordinator("memory:", cluster="shop", participants=[accounts])

@event.listens_for(Engine, "before_cursor_execute", retval=True)
def select_tenant(connection, cursor, statement, parameters, *_):
    if statement == "SELECT 1":
        statement += ", set_config('app.tenant', 'acme', true)"
    return statement, parameters

coordinator.blocking.open()
try:
    with Session(engine) as session:
        session.execute(text("SELECT 1"))
        with coordinator.blocking.transaction():
            accounts.blocking.enlist(session)
            print(session.scalar(text("SELECT current_setting('app.tenant', true)")))
finally:
    coordinator.blocking.close()
"""


def test_tenant_is_kept_if_listener_from_before_the_opening_adds_it_to_a_statement(database):
    command = [sys.executable, "-c", REWRITING_LISTENER, sqlalchemy_url(database)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.stdout.strip() == "acme", result.stderr


def test_statement_history_is_bounded_and_keeps_no_values(database, monkeypatch):
    monkeypatch.setattr(watched_databases, "entries", ())  # earlier tests may leave some open
    engine = create_engine(sqlalchemy_url(database, "psycopg"))
    coordinator, accounts = create_coordinator(engine)
    coordinator.blocking.open()
    with engine.connect() as connection:
        state = ORMConnectionState.of(connection)
        try:
            connection.execute(select(func.set_config("app.jwt", "header.secret", True)))
            rows = [("v.secret", f"app.n{number}", "v.secret") for number in range(2)]
            statement = "SELECT %s, '%%s', set_config(%s, %s, true)"
            connection.exec_driver_sql(statement, rows)
            connection.exec_driver_sql(statement, ("v.secret", "app.later", "v.secret"))
            bound = [values for _, values in state.history.statements if values]
            assert bound == [("app.jwt",), ("app.n0",), ("app.n1",), ("app.later",)]
            connection.commit()
            assert state.history is None
            for statement, problem in (
                (sql.SQL("SELECT {}").format(1), "not a string"),
                (b"SELECT 1", "not a string"),
                (f"SELECT length('{'x' * MAX_CHARACTERS}')", "characters of SQL"),
            ):
                connection.exec_driver_sql(statement)
                assert not state.history.statements
                with pytest.raises(ConfigurationError, match=problem):
                    coordinator.transactional(lambda: accounts.blocking.enlist(connection))()
                connection.rollback()
        finally:
            coordinator.blocking.close()
        connection.execute(TENANT)
        assert state.history is None
    engine.dispose()
