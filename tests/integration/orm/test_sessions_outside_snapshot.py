"""The application's own sessions and connections read a snapshot, or raise.

A `def` dependency of FastAPI loses the context of a transaction in the same way as a snapshot's.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from types import SimpleNamespace

import pytest
from fastapi import Depends, FastAPI
from fastapi.concurrency import run_in_threadpool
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
def test_other_session_of_a_request_cannot_read_beside_its_snapshot(
    database, second_database, auto_enlist
):
    engine, other = (connect(sqlalchemy_url(each)) for each in (database, second_database))
    accounts = PostgreSQL("accounts", engine, auto_enlist=auto_enlist)
    app = FastAPI()

    def get_session():
        with Session(engine) as session:
            yield session

    def get_snapshot():
        with snapshot():
            yield accounts.blocking.session()

    def get_total():
        with snapshot():
            total = accounts.blocking.session().scalar(BALANCE)
        yield total

    own, in_snapshot, earlier = map(Depends, (get_session, get_snapshot, get_total))

    @app.get("/report")
    def report(session=own, view=in_snapshot):
        session.execute(text(TAKE))
        session.commit()
        with pytest.raises(TransactionError, match="outside the snapshot of a `def` dependency"):
            session.scalar(BALANCE)
        with ThreadPoolExecutor(1) as other_request:
            latest = other_request.submit(Context().run, read, engine).result()
        return view.scalar(BALANCE), latest, read(other)

    @app.get("/later")
    def later(total=earlier, session=own):
        return total, session.scalar(BALANCE)

    async def request(path):
        async with AsyncClient(transport=ASGITransport(app), base_url="http://bank") as client:
            return (await client.get(path)).json()

    with open_bank(accounts) as snapshot:
        assert asyncio.run(request("/report")) == [100, 99, 100]
        assert asyncio.run(request("/later")) == [99, 99]


@pytest.mark.parametrize("kind", ["snapshot", "transaction"])
def test_block_that_a_synchronous_dependency_only_opens_is_refused(database, kind):
    engine = connect(sqlalchemy_url(database))
    accounts = PostgreSQL("accounts", engine, auto_enlist="strict")
    coordinator = Coordinator("memory:", cluster="bank", participants=[accounts])
    blocking = coordinator.blocking
    block = partial(blocking.snapshot, accounts) if kind == "snapshot" else blocking.transaction
    own = SimpleNamespace(source=Session(engine))

    def direct():
        with block():
            yield own

    def through_helper():
        with contextmanager(direct)() as given:
            try:
                yield given
            finally:
                given.source.close()

    def provided():
        with block():
            yield SimpleNamespace(source=accounts.blocking.session())

    def provided_through_helper():
        with contextmanager(direct)():
            yield SimpleNamespace(source=accounts.blocking.session())

    def endpoint():
        with contextmanager(direct)():
            return read(engine)

    with blocking:
        for dependency in (direct, through_helper):
            with pytest.raises(TransactionError, match=f"the {kind} .*`def` dependency"):
                asyncio.run(request_balance(dependency, database))
        assert asyncio.run(run_in_threadpool(endpoint)) == 100
        for dependency in (provided, provided_through_helper):
            query(database, "UPDATE account SET balance = 100")
            balance = asyncio.run(request_balance(dependency, database))
            assert balance == (100 if kind == "snapshot" else 99)


@pytest.mark.parametrize("auto_enlist", [False, "strict"])
def test_write_cannot_bypass_the_transaction_of_a_synchronous_dependency(
    database, second_database, auto_enlist
):
    engine, other = (connect(sqlalchemy_url(each)) for each in (database, second_database))
    accounts = PostgreSQL("accounts", engine, auto_enlist=auto_enlist)
    coordinator = Coordinator("memory:", cluster="bank", participants=[accounts])
    transaction = coordinator.blocking.transaction

    def plain():
        with transaction(), Session(engine) as session:
            yield session

    def connection():
        with transaction(), engine.connect() as source:
            yield source

    def provided():
        with transaction():
            yield accounts.blocking.session()

    def elsewhere():
        with transaction(), Session(other) as session:
            yield session

    def afterwards():
        with transaction():
            session = Session(engine)
        with session:
            yield session

    async def take_and_fail(dependency):
        app = FastAPI()
        injected = Depends(dependency, scope="function")

        @app.post("/")
        def take(source=injected):
            source.scalar(BALANCE)
            source.execute(text(TAKE))
            if dependency is not provided:
                source.commit()
            raise KeyError

        async with AsyncClient(transport=ASGITransport(app), base_url="http://bank") as client:
            await client.post("/")

    refused = [plain] if auto_enlist else [plain, connection]
    with coordinator.blocking:
        for dependency in (plain, connection, provided, elsewhere, afterwards):
            assert read(engine) == 100
            with (
                pytest.raises(TransactionError, match="not in a `def` dependency")
                if dependency in refused
                else pytest.raises(KeyError)
            ):
                asyncio.run(take_and_fail(dependency))
    assert read(engine) == read(other) == 99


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
