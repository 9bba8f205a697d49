"""SQLAlchemy neither discards a sent record in silence, nor commits it apart from its rows."""

from __future__ import annotations

import asyncio
import gc
import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from unittest.mock import AsyncMock

import flask
import httpx
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException
from sqlalchemy import Delete, NullPool, Update, create_engine, event, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from syncpoint import TransactionError
from syncpoint.postgres import PostgreSQL
from tests.integration.kafka.caller_connections import (
    ORM_KINDS,
    SESSIONS,
    Caller,
    open_caller,
    open_flask,
    resolve,
)
from tests.integration.kafka.connection_checks import (
    WRITE,
    assert_stored,
    read_values,
    reset_database,
)
from tests.integration.kafka.order_service import Order
from tests.support.marks import long_except
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.postgres import query

DISCARDED = r"closed with a sent record.*Fix: call commit\(\)"
OTHER_BIND = r"another bind.*Fix: .*session\.connection"
KINDS = long_except(
    ORM_KINDS[:-1],
    "psycopg2-sync-session",
    "asyncpg-async-session",
    "psycopg-sync-core",
    "psycopg-async-core",
)


@pytest.fixture(scope="module")
def database_url(postgres_servers):
    return postgres_servers[0].start().create_database(f"uncommitted_{secrets.token_hex(6)}")


@pytest.fixture
def url(database_url):
    query(reset_database(database_url), "ALTER TABLE orders ADD status text, ADD note text")
    return database_url


@pytest.fixture
def engine(url):
    return create_unpooled(url)


def create_unpooled(url):
    return create_engine(sqlalchemy_url(url, "psycopg"), poolclass=NullPool)


def send(connection, engine, value="sent"):
    events = Caller("psycopg-sync-session", connection, PostgreSQL("ledger", engine)).events
    events.send("orders", value, connection=connection)


async def perform(caller, steps):
    """Run the steps, which are methods of the caller's object unless they are named here."""
    savepoints = []
    for step in steps.split():
        if step == "send":
            await caller.send("sent")
        elif step == "write":
            await caller.execute(WRITE)
        elif step == "fail":
            with suppress(DBAPIError):
                await caller.execute("SELECT 1 / 0")
        elif step == "COMMIT":
            await caller.execute(step)
        elif step == "savepoint":
            savepoints.append(await resolve(caller.connection.begin_nested()))
        elif step in ("release", "undo"):
            await resolve(getattr(savepoints.pop(), "rollback" if step == "undo" else "commit")())
        else:
            await resolve(getattr(caller.connection, step)())


# Closing.


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "steps",
    [
        "write commit send",
        "write send close",
        "send rollback send",
        "savepoint send",
        "savepoint savepoint send release release",
        "send savepoint send fail undo",
        "savepoint send undo send",
    ],
)
async def test_close_with_uncommitted_record_raises(url, kind, steps):
    with pytest.raises(TransactionError, match=DISCARDED):
        async with open_caller(kind, url) as caller:
            await perform(caller, steps)
    assert read_values(url) == []


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("steps", "stored"),
    [
        ("send commit write", 1),
        ("send COMMIT", 1),
        ("send rollback write", 0),
        ("send fail", 0),
        ("write savepoint send undo", 0),
        ("write savepoint savepoint send release undo", 0),
    ],
)
async def test_close_without_pending_record_is_quiet(url, kind, steps, stored, caplog):
    async with open_caller(kind, url) as caller:
        await perform(caller, steps)
    assert read_values(url) == ["sent"] * stored
    assert not caplog.records


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("error", [LookupError, asyncio.CancelledError])
async def test_close_lets_exception_propagate(url, kind, error, caplog):
    with pytest.raises(error):
        async with open_caller(kind, url) as caller:
            await caller.send("sent")
            raise error
    assert not caplog.records


@pytest.mark.parametrize("kind", KINDS)
async def test_record_of_exception_handler_is_logged_instead(url, kind, caplog):
    with pytest.raises(LookupError):
        async with open_caller(kind, url) as caller:
            try:
                raise LookupError
            except LookupError:
                await caller.send("failed")
                raise
    assert caplog.text.count("closed while an exception was being handled") == 1


@pytest.mark.parametrize(
    ("kind", "method"),
    [
        ("psycopg2-sync-scoped", "remove"),
        ("asyncpg-async-scoped", "remove"),
        ("psycopg-sync-session", "reset"),
        ("psycopg-async-session", "aclose"),
    ],
)
async def test_refused_close_releases_connection_and_session_is_reusable(url, kind, method):
    async with open_caller(kind, url) as caller:
        with pytest.raises(TransactionError, match=DISCARDED):
            await perform(caller, f"send {method}")
        assert caller.connection.bind.pool.checkedout() == 0
        await perform(caller, f"send commit {method}")
    assert read_values(url) == ["sent"]


@pytest.mark.parametrize("kind", ["psycopg2-sync-scoped", "asyncpg-async-scoped"])
async def test_refused_remove_leaves_no_session_to_next_request(url, kind):
    async with open_caller(kind, url) as caller:
        caller.connection.info["tenant"] = "first"
        with pytest.raises(TransactionError, match=DISCARDED):
            await perform(caller, "send remove")
        assert "tenant" not in caller.connection.info


def test_session_reports_record_of_its_connection(engine):
    with pytest.raises(TransactionError, match=DISCARDED), Session(engine) as session:
        send(session.connection(), engine)


def test_close_after_handled_failure_of_commit_is_quiet(url, engine):
    with Session(engine) as session, suppress(IntegrityError):
        send(session, engine)
        session.execute(text("INSERT INTO orders VALUES (1)"))
        session.add(Order(id=1, status="new"))
        session.commit()
    assert_stored(url, [], 0)


@pytest.mark.parametrize("mode", ["create_savepoint", "rollback_only"])
def test_fixture_may_discard_record_that_its_session_committed(url, engine, mode):
    with engine.connect() as connection:
        connection.begin()
        with Session(connection, join_transaction_mode=mode) as session:
            send(session, engine)
            session.commit()
    assert read_values(url) == []


def test_session_may_leave_commit_to_outer_transaction(url, engine):
    with engine.begin() as connection, Session(connection) as session:
        send(session, engine)
    assert read_values(url) == ["sent"]


def test_garbage_collected_session_is_logged(engine, caplog):
    for end in (Session.commit, Session.rollback, Session.flush):
        session = Session(engine)
        send(session, engine)
        end(session)
    del session
    gc.collect()
    assert caplog.text.count("was garbage-collected") == 1


async def test_mock_of_async_session_keeps_awaitable_close(url):
    async with open_caller(SESSIONS[-1], url) as caller:
        await perform(caller, "send commit")
    await AsyncMock(spec=AsyncSession).close()


# Web frameworks.


async def test_fastapi_dependency_raises_unless_request_has_failed(url):
    async with open_caller(SESSIONS[-1], url) as caller:
        app = FastAPI()

        async def get_session():
            async with AsyncSession(caller.connection.bind) as session:
                yield session

        dependency = Depends(get_session)

        @app.post("/{status}")
        async def place_order(status: int, session=dependency):
            await caller.events.send("orders", "sent", connection=session)
            if status != 200:
                raise HTTPException(status)

        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
            assert (await client.post("http://shop.invalid/409")).status_code == 409
            with pytest.raises(TransactionError, match=DISCARDED):
                await client.post("http://shop.invalid/200")


async def test_fastapi_background_task_awaits_send(url):
    async with open_caller(SESSIONS[-1], url) as caller:
        background = BackgroundTasks()
        background.add_task(caller.events.send, "orders", "sent", connection=caller.connection)
        background.add_task(caller.connection.commit)
        await background()
    assert_stored(url, ["sent"], 0)


def test_flask_teardown_raises_unless_request_has_failed(url):
    with ExitStack() as stack:
        extension = open_flask(stack, url, {})
        app = flask.current_app

        @app.post("/<int:status>")
        def place_order(status):
            send(extension.session, extension.engine)
            if status == 500:
                raise LookupError
            return "" if status == 200 else flask.abort(status)

        def post(status):  # a new thread has no application context, like that of a server
            with ThreadPoolExecutor(1) as thread:
                return thread.submit(client.post, f"/{status}").result().status_code

        client = app.test_client()
        assert [post(409), post(500)] == [409, 500]
        with pytest.raises(TransactionError, match=DISCARDED):
            post(200)


# Several binds.


def split_reads_and_writes(writer, reader):
    class SplitSession(Session):
        def get_bind(self, mapper=None, *, clause=None):
            return writer if self._flushing or isinstance(clause, Update | Delete) else reader

    return SplitSession()


def route_by_model(orders, default):
    class ModelSession(Session):
        def get_bind(self, mapper=None, *, clause=None):
            return default if mapper is None else orders

    return ModelSession()


def bind_by_model(orders, default):
    return Session(default, binds={Order: orders})


@pytest.mark.filterwarnings("ignore:transaction already deassociated")  # the reader has committed
def test_split_session_sends_through_its_writer(url, engine):
    query(url, "ALTER TABLE orders ADD UNIQUE (status) DEFERRABLE INITIALLY DEFERRED")
    for number in range(1, 10):
        session = split_reads_and_writes(engine, create_unpooled(url))
        with suppress(IntegrityError), session, session.begin():
            session.scalars(select(Order)).all()
            session.add(Order(id=number, status="same"))
            send(session, engine, str(number))
    assert_stored(url, ["1"], 1)


@pytest.mark.parametrize("create_session", [route_by_model, bind_by_model])
@pytest.mark.parametrize("moment", ["before_flush", "after_flush", "before_commit"])
def test_commit_with_rows_on_another_bind_is_refused(url, engine, create_session, moment):
    with create_session(create_unpooled(url), engine) as session:
        send(session, engine, "discarded")
        session.rollback()
        event.listen(session, moment, lambda *_: send(session, engine), once=True)
        session.add(Order(id=1, status="new"))
        with pytest.raises(TransactionError, match=OTHER_BIND):
            session.commit()
        assert_stored(url, [], 0)

        session.add(Order(id=1, status="new"))
        send(session.connection({"mapper": Order}), engine)
        session.execute(text("INSERT INTO orders VALUES (2)"))
        session.commit()
    assert_stored(url, ["sent"], 2)


@pytest.mark.parametrize("other_url", [None, "sqlite://"])
def test_session_may_read_through_another_bind(url, engine, other_url):
    other = create_engine(other_url, poolclass=NullPool) if other_url else create_unpooled(url)
    with bind_by_model(engine, other) as session, session.begin():
        session.execute(text("SELECT 1"))
        session.add(Order(id=1, status="new"))
        send(session, engine)
    assert_stored(url, ["sent"], 1)
