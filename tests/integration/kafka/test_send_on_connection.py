"""`send(connection=...)` on every kind of connection and session."""

from __future__ import annotations

import asyncio
import secrets
import subprocess
import sys
from contextlib import AsyncExitStack, ExitStack
from itertools import product

import pytest
import wrapt
from psycopg.rows import dict_row
from psycopg2.extras import RealDictCursor
from sqlalchemy import Insert, NullPool, create_engine, event, text
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session, sessionmaker

from syncpoint import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.postgres import PostgreSQL
from tests.integration.kafka.caller_connections import (
    CALLERS,
    DRIVERS,
    ORM_KINDS,
    SESSIONS,
    Caller,
    enter,
    open_caller,
    open_flask,
    resolve,
)
from tests.integration.kafka.connection_checks import (
    CHECKS,
    WRITE,
    assert_stored,
    joined_object_equals_plain_send,
    read_values,
    record_shares_commit_and_rollback,
    reset_database,
)
from tests.integration.kafka.order_service import ORDERS, Order
from tests.integration.kafka.record_senders import DJANGO_VARIANTS
from tests.support.marks import long, long_except
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.round_trips import RoundTripCounter
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query
from tests.support.tools import ROOT

SAMPLE = (*DRIVERS, "asyncpg-async-session", "psycopg-sync-flask")
CASES = [
    (kind, check) if kind in SAMPLE or check in CHECKS[:2] else long(kind, check)
    for kind, check in product(CALLERS, CHECKS)
]
FEW = long_except(DRIVERS + SESSIONS, "psycopg-sync", "asyncpg-async-session")


@pytest.fixture(scope="module")
def urls(postgres_servers):
    server = postgres_servers[0].start()
    return [server.create_database(f"send_{secrets.token_hex(6)}") for _ in range(2)]


@pytest.fixture
def url(urls):
    return reset_database(urls[0])


@pytest.fixture
def other_url(urls):
    return reset_database(urls[1])


def create_unpooled(url):
    return create_engine(sqlalchemy_url(url, "psycopg"), poolclass=NullPool)


def on_session(session, source):
    return Caller("psycopg-sync-session", session, PostgreSQL("ledger", source))


@pytest.mark.parametrize(("kind", "check"), CASES)
async def test_connection_conforms(url, kind, check):
    async with open_caller(kind, url, auto_enlist="strict") as caller:
        await check(caller, url)


@pytest.mark.parametrize("variant", long_except(DJANGO_VARIANTS, "client_side_binding", "psycopg2"))
def test_django_conforms(url, variant):
    program = "tests.integration.kafka.django_connections"
    subprocess.run([sys.executable, "-m", program, variant, url], cwd=ROOT, check=True)


@pytest.mark.parametrize("kind", DRIVERS)
async def test_proxy_of_tracer_with_row_factory_conforms(url, kind):
    factories = {
        "psycopg": {"row_factory": dict_row},
        "psycopg2": {"cursor_factory": RealDictCursor},
    }
    async with open_caller(kind, url, **factories.get(kind.partition("-")[0], {})) as caller:
        caller.connection = wrapt.ObjectProxy(caller.connection)
        await record_shares_commit_and_rollback(caller, url)
        await joined_object_equals_plain_send(caller, reset_database(url))


@pytest.mark.parametrize("kind", FEW)
async def test_send_takes_one_round_trip(url, kind):
    with RoundTripCounter() as counter:
        async with open_caller(kind, counter.url(url)) as caller, caller.transaction():
            await caller.send("")
            assert await counter.count(lambda: caller.send(""), expected=1) == 1


async def test_record_carries_commit_check_of_global_transaction(url, no_slow_transactions):
    with RoundTripCounter() as counter:
        caller = Caller("psycopg-async", None, PostgreSQL("ledger", counter.url(url)))
        async with caller.create_coordinator() as coordinator:

            @coordinator.transactional
            async def order():
                await (await caller.database.connection()).execute(WRITE)
                await caller.send("")

            await order()
            assert await counter.count(order, expected=3) == 3, counter.describe()


async def test_send_prepares_nothing_behind_pgbouncer_if_application_does_not(url):
    options = {
        "psycopg": {"prepare_threshold": None},
        "asyncpg": {"statement_cache_size": 0},
        "psycopg2": {},
    }
    unnamed = {"prepared_statement_cache_size": 0, "prepared_statement_name_func": str}
    # Resetting after every transaction has the effect of getting another server connection.
    with Pgbouncer([url], {"pool_mode": "transaction", "server_reset_query_always": "1"}) as pooler:
        for kind in DRIVERS + SESSIONS:
            own = options[kind.partition("-")[0]] | (unnamed if kind == SESSIONS[-1] else {})
            async with open_caller(kind, pooler.urls[0], **own) as caller:
                for _ in range(8):
                    async with caller.transaction():
                        await caller.send(kind)
    assert read_values(url) == [kind for kind in DRIVERS + SESSIONS for _ in range(8)]


# Unsuitable objects.


@pytest.mark.parametrize("kind", DRIVERS)
async def test_driver_in_autocommit_mode_needs_transaction(url, kind):
    async with open_caller(kind, url) as caller:
        if kind == "psycopg-async":
            await caller.connection.set_autocommit(True)
        elif kind != "asyncpg-async":
            caller.connection.autocommit = True
        batch = caller.events.create_batch()
        batch.append(value="kept")
        with pytest.raises(TransactionError, match=r"would commit without.*Fix: "):
            await caller.send_batch(batch)
        async with caller.transaction():
            await caller.execute(WRITE)
            await caller.send_batch(batch)
    assert_stored(url, ["kept"], 1)


@pytest.mark.parametrize("kind", ["psycopg-sync", "psycopg-async"])
async def test_pipeline_in_autocommit_mode_needs_transaction(url, kind):
    async with open_caller(kind, url, autocommit=True) as caller, AsyncExitStack() as stack:
        await enter(stack, caller.connection.pipeline())
        await caller.execute(WRITE)
        with pytest.raises(TransactionError, match="autocommit"):
            await caller.send("alone")
        async with caller.transaction():
            await caller.execute(WRITE)
            await caller.send("kept")
    assert_stored(url, ["kept"], 2)


async def test_busy_connection_in_autocommit_mode_needs_transaction(url):
    async with open_caller("psycopg-async", url, autocommit=True) as caller:
        with pytest.raises(TransactionError, match="autocommit"):
            await asyncio.gather(caller.execute(WRITE), caller.send("alone"))
        async with caller.transaction():
            await asyncio.gather(*map(caller.send, "abc"))
    assert sorted(read_values(url)) == ["a", "b", "c"]


@pytest.mark.parametrize("kind", SESSIONS)
async def test_autocommit_engine_is_rejected(url, kind):
    async with open_caller(kind, url) as caller:
        caller.connection.bind.update_execution_options(isolation_level="AUTOCOMMIT")
        async with caller.transaction():
            with pytest.raises(TransactionError, match=r"AUTOCOMMIT.*Fix: "):
                await caller.send("alone")
    assert not read_values(url)


async def test_object_without_postgresql_transaction_is_rejected(url):
    engine = create_unpooled(url)
    for given in (engine, sessionmaker(engine), "default", False):
        with pytest.raises(ConfigurationError, match="Fix: pass the object whose transaction"):
            await on_session(given, url).send()
    with pytest.raises(ConfigurationError, match="uses sqlite"):
        await on_session(Session(create_engine("sqlite://")), url).send()


def test_send_outside_transaction_names_connection(url):
    events = on_session(None, url).kafka
    for api in (events, events.blocking):
        with pytest.raises(TransactionError, match=r"outside a transaction.*connection="):
            api.send("orders")
        with pytest.raises(TransactionError, match=r"outside a transaction.*connection="):
            api.send_batch(api.create_batch(), "orders", partition=0)


async def test_missing_await_warns_or_aborts(url):
    async with open_caller("psycopg-async", url) as caller:

        async def forget():
            kept.append(caller.events.send("orders", connection=caller.connection))

        kept = []
        with pytest.warns(RuntimeWarning, match=r"'events\.send' was never awaited"):
            caller.events.send("orders", connection=caller.connection)
        with pytest.raises(TransactionAborted, match="without `await`"):
            await caller.run_global(forget)
        kept[0].close()


# Sessions.


@pytest.mark.parametrize("has_engine", [True, False])
async def test_session_with_several_binds_uses_that_of_outbox(url, other_url, has_engine):
    engine, other = map(create_unpooled, (url, other_url))

    class RoutingSession(Session):
        def get_bind(self, mapper=None, *, clause=None):
            return engine if isinstance(clause, Insert) else other

    async def send(session, engine):
        await on_session(session, engine if has_engine else url).send("kept")
        session.commit()

    await send(Session(other, binds={Order: engine}), engine)
    await send(Session(binds={Order: engine}), engine)
    await send(RoutingSession(), engine)
    with ExitStack() as stack:
        extension = open_flask(stack, other_url, {}, orders=engine.url)
        await send(extension.session, extension.engines["orders"])
    assert (read_values(url), read_values(other_url)) == (["kept"] * 4, [])


async def test_session_without_single_bind_is_rejected(url):
    engine = create_unpooled(url)
    copy = engine.execution_options(isolation_level="SERIALIZABLE")
    sharded = ShardedSession(str, str, str, shards={"a": engine})
    for session in (Session(), Session(engine, binds={Order: copy}), sharded):
        with pytest.raises(ConfigurationError, match=r"Fix: .*session\.connection"):
            await on_session(session, engine).send()


async def test_session_on_connection_shares_its_rollback(url):
    engine = create_unpooled(url)
    with engine.connect() as connection:
        connection.begin()
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            for end in (session.commit, session.rollback):
                await on_session(session, engine).send(end.__name__)
                end()
        assert list(connection.scalars(text("SELECT value FROM syncpoint_outbox"))) == [b"commit"]
    assert not read_values(url)


@pytest.mark.parametrize("is_global", [False, True])
@pytest.mark.parametrize("kind", long_except(SESSIONS, SESSIONS[0], SESSIONS[-1]))
async def test_flush_listener_sends_with_blocking_form(url, kind, is_global):
    query(url, f"DROP TABLE orders; {ORDERS}")
    async with open_caller(kind, url, auto_enlist="strict") as caller:
        session = caller.connection

        @event.listens_for(getattr(session, "sync_session", session), "after_flush")
        def announce(flushing, _):
            caller.kafka.blocking.send("orders", "a", connection=flushing)
            caller.kafka.blocking.send("orders", "b", connection=flushing.connection())

        async def order():
            session.add(Order(id=3, status="new"))
            await resolve(session.commit())

        await (caller.run_global(order) if is_global else order())
    assert_stored(url, ["a", "b"], 3)


# Global transactions.


@pytest.mark.parametrize("has_engine", [False, True])
@pytest.mark.parametrize("method", ["connection", "session", "enlist"])
@pytest.mark.parametrize("kind", long_except(SESSIONS[:2], SESSIONS[1]))
async def test_object_of_participant_has_joined(url, kind, method, has_engine):
    async with open_caller(kind, url) as own:
        caller = own if has_engine else Caller(kind, own.connection, PostgreSQL("ledger", url))

        async def send():
            if method == "enlist":
                await resolve(caller.database_api.enlist(caller.connection))
            else:
                caller.connection = await resolve(getattr(caller.database_api, method)())
            await caller.send("joined")

        await caller.run_global(send)
    assert read_values(url) == ["joined"]


@pytest.mark.parametrize("ending", ["rollback", "rollback commit", "close", ""])
@pytest.mark.parametrize("kind", long_except(ORM_KINDS, SESSIONS[-1], "psycopg-sync-core"))
async def test_joined_record_without_commit_aborts_under_strict(url, kind, ending):
    async with open_caller(kind, url, auto_enlist="strict") as caller:

        async def send():
            await caller.send("discarded")
            for method in ending.split():
                await resolve(getattr(caller.connection, method)())

        with pytest.raises(TransactionAborted, match=r"rolled back|uncommitted|not committed"):
            await caller.run_global(send)
    assert not read_values(url)


@pytest.mark.parametrize("kind", long_except(ORM_KINDS, SESSIONS[-1], "psycopg-sync-core"))
async def test_joined_record_of_rolled_back_savepoint_needs_no_commit(url, kind):
    async with open_caller(kind, url, auto_enlist="strict") as caller:

        async def send():
            async with caller.transaction():
                await caller.send("kept")
            savepoint = await resolve(caller.connection.begin_nested())
            await caller.send("discarded")
            await resolve(savepoint.rollback())

        await caller.run_global(send)
    assert read_values(url) == ["kept"]


async def test_joined_record_in_rolled_back_savepoint_of_other_session_aborts(url):
    async with open_caller(SESSIONS[0], url, auto_enlist="strict") as caller:

        async def send():
            with Session(caller.connection.bind) as other:
                other.connection()
                savepoint = other.begin_nested()
                await caller.send("undone")
                savepoint.rollback()
            await caller.execute(WRITE)
            caller.connection.commit()

        with pytest.raises(TransactionAborted, match="undone that work too"):
            await caller.run_global(send)
    assert_stored(url, [], 0)


@pytest.mark.parametrize("first_use", ["statement", "connection", "send"])
@pytest.mark.parametrize("ending", ["commit", "flush"])
async def test_earlier_session_on_connection_joins_at_any_first_use(url, first_use, ending):
    async with open_caller("psycopg2-sync-core", url, auto_enlist="strict") as caller:
        session = Session(caller.connection, join_transaction_mode="create_savepoint")
        caller.connection = session

        async def write():
            if first_use == "send":
                await caller.send("sent")
            else:
                (session if first_use == "statement" else session.connection()).execute(text(WRITE))
            getattr(session, ending)()

        with session:
            session.begin()
            if ending == "commit":
                await caller.run_global(write)
            else:
                with pytest.raises(TransactionAborted, match=r"not committed.*also after send\(\)"):
                    await caller.run_global(write)
            session.commit()
    count = int(ending == "commit")
    assert_stored(url, *((["sent"] * count, 0) if first_use == "send" else ([], count)))


@pytest.mark.parametrize("kind", ["psycopg-async-core", "asyncpg-async-session"])
async def test_object_of_suspended_transaction_is_refused(url, kind):
    async with (
        open_caller(kind, url, auto_enlist="strict") as caller,
        caller.create_coordinator() as coordinator,
    ):

        @coordinator.transactional(propagation="requires_new")
        async def send():
            await caller.send("refused")

        async with coordinator.transaction():
            await caller.execute(WRITE)
            with pytest.raises(TransactionError, match="already enlisted in another transaction"):
                await send()
            await caller.connection.commit()
    assert_stored(url, [], 1)


@pytest.mark.parametrize("kind", FEW)
async def test_object_that_has_not_joined_is_refused(url, kind):
    async with open_caller(kind, url) as caller:

        async def send():
            async with caller.transaction():
                with pytest.raises(TransactionError, match="outside the transaction"):
                    await caller.send("independent")

        with pytest.raises(TransactionAborted, match="outside the transaction"):
            await caller.run_global(send)
    assert read_values(url) == []


@pytest.mark.parametrize("method", ["connection", "session"])
async def test_object_of_another_participant_is_rejected(url, other_url, method):
    caller = Caller("psycopg-async", None, PostgreSQL("ledger", url))
    other = PostgreSQL("accounts", other_url)

    async def send():
        caller.connection = await getattr(other, method)()
        await caller.send()

    with pytest.raises(ConfigurationError, match="belongs to accounts"):
        await caller.run_global(send, other)
