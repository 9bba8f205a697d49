"""Sagas and events that are stored on the application's own connection, and their handles."""

from __future__ import annotations

import asyncio
import inspect
import secrets
import subprocess
import sys
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from itertools import product

import psycopg
import psycopg2
import pytest
from opentelemetry.sdk.trace import TracerProvider
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import Session

from syncpoint import (
    ConfigurationError,
    NoSuchSaga,
    SagaCompensated,
    SagaState,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator import tracing
from syncpoint.coordinator.runtime.payloads import Payloads
from syncpoint.coordinator.saga_outbox import SagaOutboxRow
from syncpoint.participants.memory import Memory
from syncpoint.participants.postgres.sql.saga_outbox_table import CHANNEL, TABLE
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.journal.outbox_rows import decode_start
from syncpoint.testing import clean_log
from tests.integration.kafka.caller_connections import CALLERS, DRIVERS, open_caller, resolve
from tests.integration.kafka.record_senders import DJANGO_VARIANTS
from tests.integration.sagas.outbox_calls import (
    CHECKS,
    ReversingCodec,
    Shop,
    list_rows,
    reset_database,
)
from tests.support.marks import long, long_except
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.round_trips import RoundTripCounter
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query
from tests.support.tools import ROOT
from tests.support.waiting import PATIENCE

SAMPLE = ("psycopg-sync", "asyncpg-async", "asyncpg-async-session", "psycopg-sync-flask")
CASES = [
    (kind, check)
    if kind in SAMPLE or (kind in DRIVERS and check is CHECKS[0])
    else long(kind, check)
    for kind, check in product(CALLERS, CHECKS)
]


@pytest.fixture(scope="module")
def urls(postgres_servers):
    server = postgres_servers[0].start()
    return [server.create_database(f"using_{secrets.token_hex(6)}") for _ in range(2)]


@pytest.fixture
def url(urls):
    return reset_database(urls[0])


@pytest.fixture
def other_url(urls):
    return reset_database(urls[1])


@pytest.fixture
async def connection(url):
    async with await psycopg.AsyncConnection.connect(url) as connection:
        yield connection


@pytest.fixture
async def client(url, tmp_path):
    """An open process that moves no rows by itself."""
    shop = Shop(PostgreSQL("ledger", url), log=f"sqlite:///{tmp_path}/log.db")
    async with shop.coordinator:
        yield shop


def read_start(url):
    ((payload,),) = query(url, f"SELECT payload FROM {TABLE}")
    return decode_start(Payloads(ReversingCodec()), SagaOutboxRow(*[""] * 6, payload))


@pytest.mark.parametrize(("kind", "check"), CASES)
async def test_connection_conforms(url, kind, check):
    async with open_caller(kind, url, auto_enlist="strict") as caller:
        await check(caller, url)


@pytest.mark.parametrize("variant", long_except(DJANGO_VARIANTS, "client_side_binding"))
def test_django_conforms(url, variant):
    program = "tests.integration.sagas.outbox_calls"
    subprocess.run([sys.executable, "-m", program, variant, url], cwd=ROOT, check=True)


@pytest.mark.parametrize("kind", ["psycopg-sync", "asyncpg-async-session"])
async def test_enqueue_takes_one_round_trip(url, kind, monkeypatch):
    # asyncpg would prepare the notifying form of the statement separately.
    monkeypatch.setattr("syncpoint.participants.postgres.sending.sagas.QUIET_SECONDS", 0)
    with RoundTripCounter() as counter:
        async with open_caller(kind, counter.url(url)) as caller, caller.transaction():
            pay = Shop(caller.database).pay.using(caller.connection)
            await resolve(pay.enqueue("chair"))
            assert await counter.count(lambda: resolve(pay.enqueue("chair")), expected=1) == 1


async def test_options_and_trace_are_recorded_in_any_order(url, connection):
    pay = Shop(PostgreSQL("ledger", url)).pay
    start = datetime(2100, 1, 1, tzinfo=UTC)
    provider = TracerProvider()
    tracing.install(provider)
    try:
        with provider.get_tracer("shop").start_as_current_span("request") as span:
            await pay.at(start).using(connection).ahead(timedelta(hours=1)).with_id("a").enqueue("")
    finally:
        tracing.uninstall()
    await connection.commit()
    body = read_start(url)
    assert (list_rows(url), body.at_ms, body.ahead_ms) == (
        ["a"],
        start.timestamp() * 1000,
        3600_000,
    )
    assert f"{span.context.trace_id:032x}" in body.trace["traceparent"]


async def test_handle_raises_in_open_transaction_and_after_rollback(client, connection):
    handle = await client.pay.with_id("a").using(connection).enqueue("chair")
    for _ in ("open", "rolled back"):
        for call in (handle.result, handle.status, lambda: handle.cancel("no")):
            with pytest.raises(NoSuchSaga, match="still open or was rolled back"):
                await call()
        await connection.rollback()


async def test_committed_row_is_found_without_a_worker(client, connection, url):
    handles = [await client.approve.with_id(each).using(connection).enqueue("") for each in "abcde"]
    await connection.commit()
    assert await handles[0].status() is SagaState.RUNNING
    assert await client.sagas.handle("b@shop").status() is SagaState.RUNNING
    await client.sagas.send("c", "answer", "early")
    async with client.coordinator.transaction():
        await client.sagas.send("d", "answer", "committed")
    await handles[4].cancel("withdrawn")
    with pytest.raises(SagaCompensated):
        await handles[4].result()
    assert list_rows(url) == []
    await client.coordinator.close()
    worker = Shop(PostgreSQL("ledger", url), log=client.coordinator.log_url, run=True)
    async with worker.coordinator:
        assert [await worker.sagas.handle(each).result() for each in "cd"] == [
            " early",
            " committed",
        ]


async def test_unknown_id_raises_no_such_saga_without_table_or_database(client, url):
    query(url, f"DROP TABLE {TABLE}")
    with pytest.raises(NoSuchSaga):
        await client.sagas.send("a", "answer")
    shop = Shop(PostgreSQL("ledger", url))
    async with clean_log(shop.coordinator, offline=True), shop.coordinator:
        with pytest.raises(NoSuchSaga):
            await shop.sagas.send("a", "answer")


async def test_synchronous_session_of_asynchronous_engine_needs_no_await(url):
    async with open_caller("asyncpg-async-session", url) as caller, caller.transaction():
        pay = Shop(caller.database).pay.with_id("a")
        await caller.connection.run_sync(lambda session: pay.using(session).enqueue("chair"))
    assert list_rows(url) == ["a"]


async def test_handle_does_not_answer_for_other_saga_with_its_id(client, connection):
    await client.pay.with_id("a").using(connection).enqueue("chair")
    repeat = await client.pay.with_id("a").using(connection).enqueue("chair")
    other = await client.pay.with_id("a").using(connection).enqueue("desk")
    await connection.commit()
    assert await repeat.status() is SagaState.RUNNING
    with pytest.raises(TransactionError, match=r"already exists.*chair.*desk"):
        await other.result()


async def test_remote_saga_and_method_run(url, connection):
    shop = Shop(PostgreSQL("ledger", url), log="memory:", run=True)
    stock = type(shop.sagas)(shop.coordinator, service="stock")

    @stock.saga
    async def reserve(count: int) -> int:
        return count + 1

    @shop.sagas.remote("stock", name="reserve")
    async def reserve_remotely(count: int) -> int: ...

    class Till:
        @shop.sagas.saga
        def ring(self, amount: int) -> int:
            return amount * 2

    till = Till()
    shop.sagas.register(till)
    async with shop.coordinator:
        remote = await reserve_remotely.with_id("a").using(connection).enqueue(1)
        method = await till.ring.using(connection).enqueue(2)
        await connection.commit()
        assert (await remote.result(), await method.result()) == (2, 4)


async def test_step_needs_an_id_and_its_saga_is_no_child(url, connection):
    shop = Shop(PostgreSQL("ledger", url), log="memory:", run=True)
    sagas = shop.sagas

    @sagas.step(harmless=True, attempts=2, backoff=0.01)
    async def request() -> str:
        with pytest.raises(ConfigurationError, match="give it an id"):
            await shop.approve.using(connection).enqueue("desk")
        with pytest.raises(ConfigurationError, match="give it a key"):
            await sagas.send("a", "answer", connection=connection)
        await shop.approve.with_id("a").using(connection).enqueue("desk")
        await connection.commit()
        if sagas.attempt() == 1:
            raise LookupError
        return (await sagas.handle("a").status()).name

    enqueue = shop.pay.using(connection).enqueue

    @sagas.saga(errors=(KeyError,))
    async def parent() -> None:
        try:
            await enqueue("chair")
        except ConfigurationError:
            raise KeyError(await request()) from None

    async with shop.coordinator:
        with pytest.raises(SagaCompensated, match="RUNNING"):
            await parent()
        await sagas.send("a", "answer", "yes")
        assert await sagas.handle("a").result() == "desk yes"


async def test_each_participant_stores_in_its_own_table(url, other_url):
    def enqueue(shop, target, saga_id):
        with psycopg.connect(target) as connection:
            shop.pay.with_id(saga_id).using(connection).enqueue("chair")

    both = Shop(PostgreSQL("ledger", url), PostgreSQL("other", other_url))
    aliased_url = other_url.replace("127.0.0.1", "localhost")
    for saga_id, target in zip("abcd", [url, aliased_url] * 2, strict=True):
        enqueue(both, target, saga_id)
    with pytest.raises(ConfigurationError, match="no worker would read"):
        enqueue(Shop(PostgreSQL("ledger", url)), other_url, "lost")
    with pytest.raises(ConfigurationError, match="needs a PostgreSQL participant"):
        enqueue(Shop(Memory("stock")), url, "lost")
    assert (list_rows(url), list_rows(other_url)) == (["a", "c"], ["b", "d"])


async def test_global_transaction_is_named_and_cannot_be_bypassed(client, connection, url):
    ledger = client.coordinator.participant("ledger")
    with pytest.raises(TransactionError, match="outside the transaction"):
        async with client.coordinator.transaction():
            await client.pay.using(connection).enqueue("bypassing")
    with pytest.raises(TransactionAborted, match=r"pay\.enqueue\(\) was called without `await`"):
        async with client.coordinator.transaction():
            forgotten = client.pay.using(await ledger.connection()).enqueue("forgotten")
    forgotten.close()
    with pytest.raises(TransactionError, match="inside a snapshot"):
        async with client.coordinator.snapshot(ledger):
            await client.pay.using(connection).enqueue("reading")
    async with client.coordinator.transaction() as transaction:
        await client.pay.using(await ledger.connection()).enqueue("joined")
    assert read_start(url).after == transaction.id


async def test_asynchronous_connection_in_synchronous_code_raises(url, connection):
    pay = Shop(PostgreSQL("ledger", url)).pay
    with pytest.raises(ConfigurationError, match=r"Fix: write `await pay\.using"):
        await asyncio.to_thread(pay.using(connection).enqueue, "chair")
    with pytest.raises(ConfigurationError, match=r"using\(None\)"):
        pay.using(None)


def test_methods_of_sagas_count_as_coroutine_functions():
    sagas = Shop().sagas
    assert inspect.iscoroutinefunction(sagas.send) and inspect.iscoroutinefunction(sagas.enqueue)


def test_autocommit_and_close_without_commit_raise(url):
    pay = Shop(PostgreSQL("ledger", url)).pay
    with (
        psycopg.connect(url, autocommit=True) as connection,
        pytest.raises(TransactionError, match="autocommit mode, so the saga"),
    ):
        pay.using(connection).enqueue("chair")
    engine = create_engine(sqlalchemy_url(url, "psycopg"), poolclass=NullPool)
    with (
        pytest.raises(TransactionError, match="closed with a stored saga"),
        Session(engine) as session,
    ):
        pay.using(session).enqueue("chair")
    assert list_rows(url) == []


def test_discarded_saga_is_logged_if_close_cannot_raise(url, caplog):
    pay = Shop(PostgreSQL("ledger", url)).pay
    engine = create_engine(sqlalchemy_url(url, "psycopg"), poolclass=NullPool)
    with suppress(LookupError), Session(engine) as session:
        try:
            raise LookupError
        except LookupError:
            pay.using(session).enqueue("chair")
            raise
    assert "a saga or event was discarded" in caplog.text


def test_application_can_prepare_its_transaction(url):
    def enqueue(connection, saga_id):
        Shop(PostgreSQL("ledger", url)).pay.with_id(saga_id).using(connection).enqueue("chair")

    for driver in (psycopg, psycopg2):
        with closing(driver.connect(url)) as connection:
            connection.tpc_begin(connection.xid(1, secrets.token_hex(8), ""))
            enqueue(connection, driver.__name__)
            connection.tpc_prepare()
            connection.tpc_commit()
    engine = create_engine(sqlalchemy_url(url, "psycopg2"), poolclass=NullPool)
    with Session(engine, twophase=True) as session, session.begin():
        enqueue(session, "session")
    for checks in ("DEFERRED", "IMMEDIATE"):
        with psycopg.connect(url) as connection:
            connection.execute(f"SET CONSTRAINTS ALL {checks}")
            enqueue(connection, checks)
            connection.execute("PREPARE TRANSACTION 'by hand'")
        query(url, "COMMIT PREPARED 'by hand'")
    assert list_rows(url) == ["psycopg", "psycopg2", "session", "DEFERRED", "IMMEDIATE"]


@pytest.mark.parametrize("kind", SAMPLE)
async def test_first_row_notifies_unless_another_commit_does(url, kind):
    async def enqueue(saga_id):
        async with open_caller(kind, url) as caller, caller.transaction():
            pay = Shop(caller.database).pay.with_id(saga_id)
            await resolve(pay.using(caller.connection).enqueue("chair"))

    with psycopg.connect(url, autocommit=True) as listener, psycopg.connect(url) as committing:
        listener.execute(f"LISTEN {CHANNEL}")
        committing.execute(f"SELECT pg_advisory_xact_lock('{TABLE}'::regclass::int, 0)")
        await enqueue("silent")
        committing.execute(f"NOTIFY {CHANNEL}, 'other'")
        committing.commit()
        await enqueue("notifying")
        received = listener.notifies(timeout=PATIENCE, stop_after=2)
        assert [each.payload for each in received] == ["other", ""]


def test_role_with_only_insert_enqueues_and_notifies_behind_pgbouncer(url):
    query(url, f"GRANT USAGE ON SCHEMA public TO pg_monitor; GRANT INSERT ON {TABLE} TO pg_monitor")
    query(url, f"REVOKE EXECUTE ON FUNCTION {TABLE}_commit FROM PUBLIC")
    with Pgbouncer([url], {"pool_mode": "transaction"}) as pooler:
        (pooled,) = pooler.urls
        with psycopg.connect(url, autocommit=True) as listener, psycopg.connect(pooled) as sender:
            listener.execute(f"LISTEN {CHANNEL}")
            sender.execute("SET LOCAL ROLE pg_monitor")
            Shop(PostgreSQL("ledger", pooled)).pay.with_id("pay-1").using(sender).enqueue("chair")
            sender.commit()
            assert [*listener.notifies(timeout=PATIENCE, stop_after=1)]
    assert list_rows(url) == ["pay-1"]


def test_row_is_durable_before_a_worker_can_see_it(url):
    pay = Shop(PostgreSQL("ledger", url)).pay
    with psycopg.connect(url, options="-c synchronous_commit=off") as connection:
        for _ in range(5):
            pay.using(connection).enqueue("chair")
            (written,) = connection.execute("SELECT pg_current_wal_insert_lsn()").fetchone()
            connection.commit()
            state = "SELECT pg_current_wal_flush_lsn() > %s, current_setting('synchronous_commit')"
            assert connection.execute(state, [written]).fetchone() == (True, "off")
