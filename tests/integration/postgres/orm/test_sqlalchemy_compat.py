"""Contract of SQLAlchemy's private names, and the lifetime of the listeners on `Session`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy
from sqlalchemy import Connection, NullPool, QueuePool, create_engine, event, text
from sqlalchemy.dialects.postgresql.psycopg import PGDialect_psycopg
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session, SessionTransaction

from syncpoint import ConfigurationError, Coordinator
from syncpoint.participants.orm.sqlalchemy import sqlalchemy_compat as compat
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.orm import Author, create_tables, names, sqlalchemy_url
from tests.support.renaming import rename
from tests.support.servers.postgres import query

ROOT = Path(__file__).parents[4]


@pytest.fixture
def engine(database):
    create_tables(database)
    return create_engine(sqlalchemy_url(database), poolclass=NullPool)


def test_engine_options_are_read_back(engine):
    configured = create_engine(engine.url, isolation_level="AUTOCOMMIT")
    assert compat.configured_isolation_level(configured.dialect) == "AUTOCOMMIT"
    assert compat.configured_isolation_level(engine.dialect) is None


async def test_session_of_url_participant_reads_hstore(database):
    query(database, "CREATE EXTENSION IF NOT EXISTS hstore")
    accounts = PostgreSQL("accounts", database)
    coordinator = Coordinator("memory:", cluster="shop", participants=[accounts])
    try:
        async with coordinator, coordinator.transaction():
            assert await (await accounts.session()).scalar(text("SELECT 'a=>b'::hstore")) == {
                "a": "b"
            }
    finally:
        query(database, "DROP EXTENSION hstore")


def test_prepare_transaction_flushes_but_does_not_commit(database, engine):
    with Session(engine) as session:
        transaction = session.begin()
        event.listen(session, "before_commit", lambda _: session.add(Author(name="late")))
        assert compat.list_connections(transaction) == []
        compat.prepare_transaction(transaction)
        assert len(compat.list_connections(transaction)) == 1
        assert not session.new and names(database) == []
        with pytest.raises(InvalidRequestError, match="prepared"):
            session.execute(text("SELECT 1"))
        session.commit()
    assert names(database) == ["late"]


async def test_unpooled_connection_accepts_connection_options(database):
    accounts = PostgreSQL("accounts", database)
    coordinator = Coordinator("memory:", cluster="shop", participants=[accounts])
    async with coordinator, coordinator.transaction():
        session = await accounts.session()
        await session.connection(execution_options={"isolation_level": "SERIALIZABLE"})
        assert await session.scalar(text("SHOW transaction_isolation")) == "serializable"


@pytest.mark.parametrize(
    ("cls", "name"),
    [
        (SessionTransaction, "_prepare_impl"),
        (SessionTransaction, "_connections"),
        (PGDialect_psycopg, "_on_connect_isolation_level"),
        (Connection, "_dbapi_connection"),
        (Connection, "_close_special"),
        (QueuePool, "_max_overflow"),
        (sqlalchemy.pool._ConnectionRecord, "_invoke_creator"),
        (sqlalchemy.util.queue.Queue, "mutex"),
    ],
)
def test_missing_name_is_reported_before_any_work(database, engine, monkeypatch, cls, name):
    rename(monkeypatch, cls, name)
    compat.verify.cache_clear()
    message = rf"SQLAlchemy {sqlalchemy.__version__} .*{name}.* Fix: .*pip install"
    with pytest.raises(ConfigurationError, match=message):
        PostgreSQL("accounts", engine)

    accounts = PostgreSQL("accounts", database)
    coordinator = Coordinator("memory:", cluster="shop", participants=[accounts])
    session = Session(engine)
    try:
        for first_use in (accounts.blocking.session, lambda: accounts.blocking.enlist(session)):
            with (
                coordinator.blocking.transaction(),
                pytest.raises(ConfigurationError, match=message),
            ):
                first_use()
        with coordinator.blocking.transaction():  # psycopg alone still works
            accounts.blocking.connection().execute("INSERT INTO author (name) VALUES ('ada')")
    finally:
        coordinator.blocking.close()
    assert names(database) == ["ada"]


LISTENERS = """
import asyncio, sys, threading
from sqlalchemy import NullPool, event, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, sessionmaker
from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL
from syncpoint.participants.orm.sqlalchemy import unenlisted
from tests.support.participants.postgres.orm import Author

engine = create_async_engine(sys.argv[1], poolclass=NullPool)

def create():
    return Coordinator("memory:", cluster="shop", participants=[PostgreSQL("accounts", engine)])

def count():
    return len(Session().dispatch.after_begin) + len(Session().dispatch.after_attach)

async def main():
    assert count() == 0
    first, second = create(), create()
    for _ in range(2):
        async with first, second:
            assert count() == 2

    # Another thread is inside Syncpoint's listener while the last participant closes.
    paused, closed = threading.Event(), threading.Event()

    def pause(frame, kind, argument):
        if frame.f_code is unenlisted._on_attach.__code__:
            paused.set()
            closed.wait()

    def add():
        sys.settrace(pause)
        Session().add(Author(name="ada"))

    async with first:
        adding = asyncio.create_task(asyncio.to_thread(add))
        await asyncio.to_thread(paused.wait)
    closed.set()
    await adding

    # An application's listener waits for I/O while a participant opens and closes.
    maker, entered, resume = sessionmaker(), asyncio.Event(), asyncio.Event()

    @event.listens_for(maker, "after_begin")
    def wait(session, transaction, connection):
        entered.set()
        connection.connection.dbapi_connection.run_async(lambda _: resume.wait())

    third = create()
    async with AsyncSession(engine, sync_session_class=maker) as session:
        statement = asyncio.create_task(session.scalar(text("SELECT 1")))
        await entered.wait()
        async with third:
            pass
        resume.set()
        assert await statement == 1

asyncio.run(main())
"""


def test_session_listeners_do_not_disturb_other_sessions_at_open_or_close(database):
    command = [sys.executable, "-c", LISTENERS, sqlalchemy_url(database)]
    result = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
    assert result.returncode == 0, result.stderr
