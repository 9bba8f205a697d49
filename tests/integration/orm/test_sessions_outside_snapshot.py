"""The application's own sessions and connections read a snapshot, or raise."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import Context
from types import SimpleNamespace

import pytest
from fastapi import Depends, FastAPI
from httpx import ASGITransport, AsyncClient
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint import Coordinator, TransactionError
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.postgres import query

BALANCE = text("SELECT balance FROM account WHERE id = 'alice'")
TAKE = "UPDATE account SET balance = balance - 1 WHERE id = 'alice'"


@contextmanager
def open_bank(participant):
    coordinator = Coordinator("memory:", cluster="bank", participants=[participant])
    with coordinator.blocking:
        yield lambda: coordinator.blocking.snapshot(participant)


def connect(url):
    return create_engine(url, poolclass=NullPool)


@pytest.mark.parametrize("has_engine", [False, True])
@pytest.mark.parametrize("server", ["postgresql", "mysql"])
def test_own_session_is_refused(request, server, has_engine):
    if server == "mysql":
        first, second = map(request.getfixturevalue, ("mysql_database", "second_mysql_database"))
        kind, url = MySQL, first.url
        engine, other = (connect(each.engine_url("pymysql")) for each in (first, second))
    else:
        first, second = map(request.getfixturevalue, ("database", "second_database"))
        kind, url = PostgreSQL, first
        engine, other = (connect(sqlalchemy_url(each)) for each in (first, second))
    accounts = kind("accounts", engine if has_engine else url)
    with open_bank(accounts) as snapshot, engine.connect() as earlier:
        with snapshot(), Session(engine) as session, Session(other) as elsewhere:
            for source in (session, earlier):
                with pytest.raises(TransactionError, match=r'outside the snapshot.*"strict"'):
                    source.scalar(BALANCE)
            assert elsewhere.scalar(BALANCE) == 100
            assert accounts.blocking.session().scalar(BALANCE) == 100
            with ThreadPoolExecutor(1) as other_request:
                assert other_request.submit(Context().run, read, engine).result() == 100
        with session:
            assert session.scalar(BALANCE) == earlier.scalar(BALANCE) == 100


def read(engine):
    with Session(engine) as session:
        return session.scalar(BALANCE)


async def request_balance(dependency, database):
    """Return the balance or the error of an endpoint, before whose query another writer commits."""
    app = FastAPI()
    injected = Depends(dependency)

    @app.get("/")
    async def report(given=injected):
        query(database, TAKE)
        try:
            balance = given.source.scalar(BALANCE)
            return await balance if isinstance(given.source, AsyncSession) else balance
        except TransactionError as error:
            return str(error)

    async with AsyncClient(transport=ASGITransport(app), base_url="http://bank") as client:
        return (await client.get("/")).json()


@pytest.mark.parametrize("auto_enlist", [False, "strict"])
@pytest.mark.parametrize("kind", ["inside", "before", "connection", "committed", "provided"])
def test_object_from_synchronous_dependency(database, kind, auto_enlist):
    engine = connect(sqlalchemy_url(database))
    accounts = PostgreSQL("accounts", engine, auto_enlist=auto_enlist)

    def inside():
        with snapshot():
            given = SimpleNamespace(source=Session(engine))
            yield given
            given.source.close()

    def before():
        with Session(engine) as session, snapshot():
            yield SimpleNamespace(source=session)

    def connection():
        with snapshot(), engine.connect() as source:
            yield SimpleNamespace(source=source)

    def committed():
        with snapshot(), Session(engine) as session:
            session.connection()
            session.commit()
            yield SimpleNamespace(source=session)

    def provided():
        with snapshot():
            yield SimpleNamespace(source=accounts.blocking.session())

    dependency = {f.__name__: f for f in (inside, before, connection, committed, provided)}[kind]
    with open_bank(accounts) as snapshot:
        result = asyncio.run(request_balance(dependency, database))
    if kind == "provided" or (kind, auto_enlist) == ("connection", "strict"):
        assert result == 100
    else:
        assert "pass on `accounts.blocking.session()`" in str(result)


@pytest.mark.parametrize("auto_enlist", [False, "strict"])
async def test_session_from_asynchronous_dependency(database, auto_enlist):
    engine = create_async_engine(sqlalchemy_url(database), poolclass=NullPool)
    accounts = PostgreSQL("accounts", engine, auto_enlist=auto_enlist)
    coordinator = Coordinator("memory:", cluster="bank", participants=[accounts])

    async def dependency():
        async with coordinator.snapshot(accounts), AsyncSession(engine) as session:
            yield SimpleNamespace(source=session)

    async with coordinator:
        result = await request_balance(dependency, database)
    assert result == 100 if auto_enlist else "outside the snapshot" in str(result)
