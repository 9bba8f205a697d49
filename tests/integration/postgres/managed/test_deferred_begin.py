"""BEGIN is sent with a branch's first statement, on asynchronous and blocking connections."""

from __future__ import annotations

import asyncio
import inspect
import secrets
import signal
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from datetime import date
from decimal import Decimal
from functools import partial

import psycopg
import pytest
from psycopg import sql
from psycopg.pq import Format, TransactionStatus
from psycopg.rows import dict_row
from psycopg.types import TypeInfo
from psycopg.types.json import Json
from psycopg.types.string import TextLoader
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.participants.postgres.connection import psycopg_compat
from syncpoint.participants.postgres.connection.first_exchange import UserStatement, is_pipelinable
from syncpoint.participants.postgres.managed import base
from syncpoint.participants.postgres.twophase import connections
from syncpoint.participants.postgres.twophase.connections import LibpqConnection
from syncpoint.postgres import PostgreSQL
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.bank import SLOW, TAKE, is_sleeping, is_statement_running
from tests.support.participants.postgres.branches import BALANCE
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.participants.postgres.time_limits import count_transactions
from tests.support.proxy import Fault, Proxy
from tests.support.round_trips import RoundTripCounter
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until, until_blocking

TAKE_AMOUNT = "UPDATE account SET balance = balance - %s WHERE id = 'alice'"
CANARY = "SELECT current_setting('syncpoint.branch', true) <> ''"


class Client:
    """Runs a test's coroutine function as the body of an asynchronous or blocking transaction."""

    def __init__(self, url, is_blocking, **options):
        self.accounts = PostgreSQL("accounts", url, **options)
        self.coordinator = Coordinator("memory:", cluster="bank", participants=[self.accounts])
        self.is_blocking = is_blocking

    async def run(self, body, **options):
        if self.is_blocking:
            return await asyncio.to_thread(self.run_blocking, body, **options)
        async with self.coordinator.transaction(**options):
            return await self._call(body)

    def run_blocking(self, body, **options):
        with self.coordinator.blocking.transaction(**options):
            try:
                self._call(body).send(None)
            except StopIteration as stop:
                return stop.value

    async def _call(self, body):
        return await body(await self.get_connection())

    async def get_connection(self):
        accounts = self.accounts.blocking if self.is_blocking else self.accounts
        return await resolve(accounts.connection())


class EngineClient(Client):
    """A `Client` whose body gets the driver's connection of a session on an engine."""

    def __init__(self, url, is_blocking):
        create = create_engine if is_blocking else create_async_engine
        self.engine = create(sqlalchemy_url(url, "psycopg"))
        super().__init__(self.engine, is_blocking)

    async def get_connection(self):
        if self.is_blocking:
            return self.accounts.blocking.session().connection().connection.driver_connection
        connection = await (await self.accounts.session()).connection()
        return (await connection.get_raw_connection()).driver_connection


@asynccontextmanager
async def open_engine_client(url, is_blocking):
    client = EngineClient(url, is_blocking)
    try:
        async with client.coordinator:
            yield client
    finally:
        await resolve(client.engine.dispose())


async def resolve(result):
    return await result if inspect.isawaitable(result) else result


async def fetch(target, *arguments, **options):
    cursor = await resolve(target.execute(*arguments, **options))
    return await resolve(cursor.fetchone())


async def within(block, use):
    """Call `use` with the value of a synchronous or asynchronous context manager."""
    if hasattr(block, "__aenter__"):
        async with AsyncExitStack() as stack:
            return await resolve(use(await stack.enter_async_context(block)))
    with ExitStack() as stack:
        return await resolve(use(stack.enter_context(block)))


@pytest.fixture(params=[False, True], ids=["async", "blocking"])
def is_blocking(request):
    return request.param


@pytest.fixture
async def proxy(postgres_server):
    async with Proxy(postgres_server.port) as proxy:
        yield proxy


@pytest.fixture
async def client(proxy, database, is_blocking):
    client = Client(proxy.url(database), is_blocking)
    async with client.coordinator:
        yield client


@pytest.fixture
async def engine_client(proxy, database, is_blocking):
    async with open_engine_client(proxy.url(database), is_blocking) as client:
        yield client


async def take_by_stream(connection):
    rows = connection.cursor().stream(f"{TAKE} RETURNING 1")
    assert ([row async for row in rows] if inspect.isasyncgen(rows) else list(rows)) == [(1,)]


async def take_by_copy(connection):
    async def read(copy):
        while await resolve(copy.read()):
            pass

    await within(connection.cursor().copy(f"COPY ({TAKE} RETURNING 1) TO STDOUT"), read)


async def take_after_named_cursor(connection):
    earlier = connection.cursor()
    assert await within(connection.cursor("named"), lambda named: fetch(named, CANARY)) == (True,)
    await resolve(earlier.execute(TAKE))


async def take_after_type_lookup(connection):
    assert (await resolve(TypeInfo.fetch(connection, "int4"))).oid == 23
    await resolve(connection.execute(TAKE))


async def take_after_notifications(connection):
    received = connection.notifies(timeout=0)
    assert not ([n async for n in received] if inspect.isasyncgen(received) else list(received))
    await resolve(connection.execute(TAKE))


def take_by_client_cursor(connection):
    is_blocking = isinstance(connection, psycopg.Connection)
    kind = psycopg.ClientCursor if is_blocking else psycopg.AsyncClientCursor
    return kind(connection).execute(TAKE_AMOUNT, (1,))


async def take_after_constructed_cursor(connection):
    is_blocking = isinstance(connection, psycopg.Connection)
    kind = psycopg.ServerCursor if is_blocking else psycopg.AsyncServerCursor
    assert await within(kind(connection, "named"), lambda named: fetch(named, CANARY)) == (True,)
    await resolve(connection.execute(TAKE))


FIRST_EXCHANGES = {
    "parameters": lambda c: c.execute(TAKE_AMOUNT, (1,)),
    "no parameters": lambda c: c.execute(TAKE),
    "binary": lambda c: c.execute(TAKE, binary=True),
    "composed": lambda c: c.execute(sql.SQL(TAKE.replace("1", "{}")).format(1)),
    "prepare": lambda c: c.execute(TAKE, prepare=True),
    "script": lambda c: c.execute(f"SELECT 1; {TAKE}"),
    "large value": lambda c: c.execute(f"{TAKE} AND %s <> ''", ("x" * 300_000,)),
    "large document": lambda c: c.execute(f"{TAKE} AND %s IS NOT NULL", (Json("x" * 6_000_000),)),
    "executemany": lambda c: c.cursor().executemany(TAKE_AMOUNT, [(0,), (1,)]),
    "savepoint": lambda c: within(c.transaction(), lambda _: c.execute(TAKE)),
    "pipeline": lambda c: within(c.pipeline(), lambda _: c.execute(TAKE)),
    "stream": take_by_stream,
    "copy": take_by_copy,
    "named cursor": take_after_named_cursor,
    "type lookup": take_after_type_lookup,
    "notifications": take_after_notifications,
    "client cursor": take_by_client_cursor,
    "constructed cursor": take_after_constructed_cursor,
}


@pytest.mark.parametrize("is_dead", [False, True], ids=["live session", "dead session"])
async def test_first_exchange_of_any_kind_runs_once_in_branch(client, proxy, database, is_dead):
    for balance, (name, take) in enumerate(FIRST_EXCHANGES.items()):

        async def body(connection, take=take):
            if is_dead:
                proxy.on(b"BEGIN", Fault.LOSE_REQUEST)
            await resolve(take(connection))
            assert await fetch(connection, CANARY) == (True,)
            return await fetch(connection, BALANCE), query(database, BALANCE)

        assert await client.run(body) == ((99 - balance,), [(100 - balance,)]), name
    assert len(proxy.fired) == is_dead * len(FIRST_EXCHANGES)


async def test_first_exchange_of_any_kind_on_engine_is_in_branch(engine_client, proxy, database):
    """The proxy runs on the event loop, so BEGIN would get no response if it blocked that loop."""
    for balance, (name, take) in enumerate(FIRST_EXCHANGES.items()):

        async def body(connection, take=take):
            assert connection.info.transaction_status is TransactionStatus.INTRANS
            assert not connection.info.pipeline_status
            assert not count_transactions(database)
            await resolve(take(connection))
            assert type(connection) in (psycopg.Connection, psycopg.AsyncConnection)
            assert await fetch(connection, CANARY) == (True,)
            return await fetch(connection, BALANCE), query(database, BALANCE)

        assert await engine_client.run(body) == ((99 - balance,), [(100 - balance,)]), name


@pytest.mark.parametrize("fault", [Fault.LOSE_REQUEST, Fault.LOSE_ANSWER])
async def test_first_exchange_on_dead_connection_of_engine_aborts_retryably(
    engine_client, proxy, database, fault
):
    for name in ("parameters", "script", "stream"):

        async def body(connection, take=FIRST_EXCHANGES[name]):
            proxy.on(b"BEGIN", fault)
            await resolve(take(connection))

        with pytest.raises(TransactionAborted, match="found dead") as raised:
            await engine_client.run(body)
        assert raised.value.retryable
    await engine_client.run(take_by_stream)
    assert query(database, BALANCE) == [(99,)]


@pytest.mark.usefixtures("no_periodic_sweeps")
@pytest.mark.parametrize("is_blocking", [False])
async def test_dead_connections_of_engine_abort_only_one_transaction(engine_client, proxy):
    """The connections seem alive until a request is sent, as after the restart of a host."""
    barrier = asyncio.Barrier(3)

    async def hold(connection):
        await barrier.wait()
        return connection.info.backend_pid

    processes = await asyncio.gather(*(engine_client.run(hold) for _ in range(3)))
    for _ in processes:
        proxy.on(b"", Fault.LOSE_REQUEST)
    with pytest.raises(TransactionAborted, match="found dead"):
        await engine_client.run(take_by_stream)
    await engine_client.run(take_by_stream)
    assert len(proxy.fired) == len(processes)


async def test_engine_behind_pooler_begins_before_first_statement(database, is_blocking):
    async def body(connection):
        assert count_transactions(database) == 1
        await take_by_stream(connection)

    with Pgbouncer([database], {"pool_mode": "transaction"}) as pooler:
        async with open_engine_client(*pooler.urls, is_blocking) as client:
            await client.run(body)
    assert query(database, BALANCE) == [(99,)]


async def test_failed_begin_on_engine_reports_its_error(engine_client, database, monkeypatch):
    monkeypatch.setattr(connections, "IDLE_GRACE_SECONDS", -1000)  # the server rejects this SET
    with pytest.raises(TransactionAborted, match=r"BEGIN failed .* outside the valid range"):
        await engine_client.run(lambda connection: fetch(connection, TAKE))
    assert query(database, BALANCE) == [(100,)]


async def test_unused_connection_of_engine_sends_nothing_and_is_reused(engine_client, proxy):
    async def get_connection(connection):
        return connection, connection.cursor()

    connection, cursor = await engine_client.run(get_connection)
    begins = proxy.count(b"syncpoint.branch")
    assert (await engine_client.run(get_connection))[0] is connection
    assert proxy.count(b"syncpoint.branch") == begins
    assert not connection.pgconn.pipeline_status
    rows = cursor.stream("SELECT 1")
    if engine_client.is_blocking:  # the proxy needs the event loop
        assert await asyncio.to_thread(list, rows) == [(1,)]
    else:
        assert [row async for row in rows] == [(1,)]


@pytest.mark.parametrize("has_statement", [False, True])
async def test_info_of_engine_shows_no_transaction_after_the_end(engine_client, has_statement):
    async def get_info(connection):
        info = connection.info
        if has_statement:
            await resolve(connection.execute(TAKE))
        return info

    info = await engine_client.run(get_info)
    assert info.transaction_status is TransactionStatus.IDLE


async def test_client_cursor_sends_first_statement_with_begin(client, proxy):
    await client.run(lambda connection: resolve(take_by_client_cursor(connection)))
    assert any(b"BEGIN" in request and b"UPDATE account" in request for request in proxy.requests)


async def test_first_statement_on_engine_is_repeated_if_pipeline_rejects_it(
    engine_client, database, monkeypatch
):
    monkeypatch.setattr(psycopg_compat, "EXTENDED_TEXT", Format.TEXT)
    returning = f"{TAKE} RETURNING balance"
    assert await engine_client.run(lambda connection: fetch(connection, returning)) == (99,)
    assert query(database, BALANCE) == [(99,)]


@pytest.mark.parametrize(
    "values",
    [[Json({"text": "x" * 100_000})], [["x" * 10_000] * 10], ["x" * 10_000] * 10],
    ids=["document", "array", "many values"],
)
async def test_large_first_statement_waits_for_begin(client, monkeypatch, values):
    """In the pipeline, psycopg could read BEGIN's result, and the statement would run twice."""
    pipelined, send = [], UserStatement.send
    monkeypatch.setattr(UserStatement, "send", lambda self: pipelined.append(self) or send(self))
    text = "SELECT 0 WHERE true" + " AND %s::text <> ''" * len(values)

    assert await client.run(lambda connection: fetch(connection, text, values)) == (0,)
    assert not pipelined
    small = (Json({"a": [1.5, None]}), ["b"], Decimal(1), date.min)
    await client.run(lambda connection: fetch(connection, "SELECT %s, %s::text, %s, %s", small))
    assert len(pipelined) == 1


async def test_first_statement_on_replaced_session_leaves_no_state(client, proxy):
    async def prepare(connection):
        proxy.on(b"BEGIN", Fault.LOSE_REQUEST)
        await resolve(connection.execute("PREPARE leftover AS SELECT 1"))

    await client.run(prepare)
    count = "SELECT count(*) FROM pg_prepared_statements WHERE from_sql"
    assert await client.run(lambda connection: fetch(connection, count)) == (0,)


async def test_first_statement_through_libpq_is_in_branch(database, is_blocking):
    async def take(holder):
        assert holder.pgconn.exec_(TAKE.encode()).command_tuples == 1
        assert query(database, BALANCE) == [(100,)]

    async def take_and_fail(connection):
        await take(connection.info)
        assert await fetch(connection, BALANCE) == (99,)
        raise KeyError

    client = Client(database, is_blocking)  # no proxy, because libpq blocks its event loop
    async with client.coordinator:
        with pytest.raises(KeyError):
            await client.run(take_and_fail)
        await client.run(take)
    assert query(database, BALANCE) == [(99,)]


async def test_libpq_is_not_available_without_begin_after_deadline(database):
    async def body(connection):
        release()
        until_blocking(lambda: connection.context.seconds_left < 0)  # blocks the deadline's timer
        connection.pgconn.exec_(TAKE.encode())

    client = Client(database, is_blocking=False)
    async with client.coordinator:
        with clock_held() as release, pytest.raises(TransactionError):
            await client.run(body, timeout=0.2)  # timing: the body releases the clock
    assert query(database, BALANCE) == [(100,)]


async def test_libpq_of_dead_session_aborts_retryably(database, is_blocking):
    async def body(connection):
        process = connection.info.backend_pid
        query(database, f"SELECT pg_terminate_backend({process})")
        activity = f"SELECT 1 FROM pg_stat_get_activity({process})"
        until_blocking(lambda: not query(database, activity))
        with pytest.raises(psycopg.OperationalError, match="did not confirm BEGIN"):
            connection.pgconn.exec_(TAKE.encode())

    client = Client(database, is_blocking)
    async with client.coordinator:
        with pytest.raises(TransactionAborted) as raised:
            await client.run(body)
    assert raised.value.retryable


def test_exchange_waits_for_begin_that_another_thread_is_sending(database, monkeypatch):
    """The first thread has psycopg's lock, but no exchange yet, when the second reads `pgconn`."""
    is_sending, run_blocking = threading.Event(), base.run_blocking

    def send_slowly(exchange, *arguments):
        next(exchange)
        is_sending.set()
        until_blocking(lambda: connection._waiting == 2)
        return run_blocking(exchange, *arguments)

    def read_status():
        yield from ()
        return connection.pgconn.transaction_status

    monkeypatch.setattr(base, "run_blocking", send_slowly)
    client = Client(database, is_blocking=True)
    with client.coordinator.blocking, client.coordinator.blocking.transaction():
        connection = client.accounts.blocking.connection()
        with ThreadPoolExecutor(1) as threads, connection.lock:
            reader = threads.submit(lambda: connection.pgconn)
            assert is_sending.wait(30)
            assert connection.wait(read_status()) == TransactionStatus.INTRANS
            reader.result()
        connection.execute(TAKE)
    assert query(database, BALANCE) == [(99,)]


async def test_first_statement_takes_one_round_trip(database, is_blocking):
    texts = (f"/* report */ SELECT {number};" for number in range(1000))

    async def body(connection):
        await resolve(connection.execute(next(texts)))
        raise KeyError

    async def select_and_roll_back():
        with pytest.raises(KeyError):
            await client.run(body)

    with RoundTripCounter() as counter:
        client = Client(counter.url(database), is_blocking)
        async with client.coordinator:
            assert await counter.count(select_and_roll_back, expected=2) <= 2, counter.describe()


async def test_first_statement_is_prepared_at_threshold(client):
    async def body(connection):
        await resolve(connection.execute(TAKE_AMOUNT, (1,)))
        count = "SELECT count(*) FROM pg_prepared_statements WHERE statement LIKE 'UPDATE%'"
        (prepared,) = await fetch(connection, count, prepare=False)
        return connection.info.backend_pid, prepared, connection.prepare_threshold

    by_session = defaultdict(list)
    while len(results := max(by_session.values(), key=len, default=[])) < 8:
        process, *result = await client.run(body)
        by_session[process].append(tuple(result))
    assert results == [(0, 5)] * 5 + [(1, 5)] * 3


async def test_first_statement_may_evict_prepared_statements(client):
    async def prepare_many(connection):
        for number in range(3):
            await fetch(connection, f"SELECT {number}", prepare=True)

    async def shrink(connection):
        connection.prepared_max = 1
        return await fetch(connection, "SELECT 7")

    await client.run(prepare_many)
    assert await client.run(shrink) == (7,)


async def test_first_statement_follows_overfull_statement_cache(database, is_blocking):
    """Some psycopg releases exceed `prepared_max`, and evict at the next new statement."""

    async def configure(connection):
        connection.prepare_threshold, connection.prepared_max = 1, 2

    async def prepare_many(connection):
        for number in sorted([1, 2, 3] * 3):
            await fetch(connection, f"SELECT {number}")

    client = Client(database, is_blocking, configure=configure, pool_size=1)
    async with client.coordinator:
        await client.run(prepare_many)
        assert await client.run(lambda connection: fetch(connection, "SELECT 7")) == (7,)


async def test_error_in_first_statement_has_own_text_and_position(client, database):
    async def body(connection):
        with pytest.raises(psycopg.errors.SyntaxError) as raised:
            await resolve(connection.execute("SELECT 1 FORM account x"))
        assert raised.value.diag.statement_position == "15"
        assert "LINE 1: SELECT 1 FORM account x" in str(raised.value)
        with pytest.raises(psycopg.errors.InFailedSqlTransaction):
            await resolve(connection.execute(TAKE))

    with pytest.raises(TransactionAborted, match="the error was swallowed: syntax error"):
        await client.run(body)
    assert query(database, BALANCE) == [(100,)]


async def test_adaptation_error_in_first_statement_leaves_branch_usable(client, database):
    async def body(connection):
        with pytest.raises(psycopg.ProgrammingError, match="cannot adapt type 'object'"):
            await resolve(connection.execute(TAKE_AMOUNT, (object(),)))
        await resolve(connection.execute(TAKE))
        assert query(database, BALANCE) == [(100,)]

    await client.run(body)
    assert query(database, BALANCE) == [(99,)]


async def test_exception_while_first_statement_is_built_is_not_retried(client):
    calls = []

    def dump_once(value):
        calls.append(value)
        raise TimeoutError  # as a signal handler might

    async def body(connection):
        with pytest.raises(TimeoutError):
            await fetch(connection, "SELECT %s", (Json(1, dumps=dump_once),))
        return await fetch(connection, CANARY)

    assert await client.run(body) == (True,) and calls == [1]


async def test_statement_does_not_run_if_begin_fails(client, database, monkeypatch):
    query(database, "CREATE SEQUENCE runs")
    monkeypatch.setattr(connections, "IDLE_GRACE_SECONDS", -1000)  # the server rejects this SET

    async def body(connection):
        with pytest.raises(TransactionAborted, match="accounts did not begin"):
            await fetch(connection, "SELECT nextval('runs')")
        with pytest.raises(TransactionError, match="cannot be used any more"):
            await fetch(connection, "SELECT nextval('runs')")

    try:
        with pytest.raises(TransactionAborted, match="accounts did not begin") as raised:
            await client.run(body)
        assert not raised.value.retryable
        assert query(database, "SELECT is_called FROM runs") == [(False,)]
    finally:
        query(database, "DROP SEQUENCE runs")


async def test_first_statement_has_modes_of_configured_session(database, is_blocking):
    async def configure(connection):
        await connection.set_isolation_level(psycopg.IsolationLevel.SERIALIZABLE)
        await connection.set_read_only(True)

    modes = "SELECT current_setting('transaction_isolation'), current_setting(%s)::bool"
    client = Client(database, is_blocking, configure=configure)
    async with client.coordinator:
        found = await client.run(lambda c: fetch(c, modes, ("transaction_read_only",)))
    assert found == ("serializable", True)


async def test_set_transaction_works_as_first_statement(client):
    async def body(connection):
        assert connection.info.transaction_status is TransactionStatus.INTRANS
        await resolve(connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"))
        return await fetch(connection, "SHOW transaction_isolation")

    assert await client.run(body) == ("repeatable read",)


async def test_replaced_session_keeps_cursor_settings_and_handlers(client, database):
    async def body(connection):
        notices, process = [], connection.info.backend_pid
        connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
        cursor = connection.cursor(row_factory=dict_row)
        cursor.adapters.register_loader("int4", TextLoader)
        query(database, f"SELECT pg_terminate_backend({process})")
        assert await fetch(cursor, "SELECT 1 AS one") == {"one": "1"}
        assert await fetch(connection, "SELECT 1") == (1,)
        await resolve(cursor.execute("DO $$ BEGIN RAISE NOTICE 'heard'; END $$"))
        assert notices[-1] == "heard" and connection.info.backend_pid != process

    await client.run(body)


async def test_silent_session_is_replaced_but_slow_statement_is_not(
    client, proxy, database, monkeypatch
):
    async def sleep(connection):
        process = connection.info.backend_pid
        return process, (await fetch(connection, "SELECT pg_backend_pid(), pg_sleep(0.6)"))[0]

    send_begin = LibpqConnection._send_begin  # used on the new session, which may be slow
    monkeypatch.setattr(
        LibpqConnection, "_send_begin", lambda self, session, _: send_begin(self, session, 30)
    )
    monkeypatch.setattr(LibpqConnection, "begin_timeout", 0.5)
    with clock_held(until=lambda: is_sleeping(database)):
        before, after = await client.run(sleep)
    assert before == after
    proxy.forget_links()
    assert await client.run(lambda connection: fetch(connection, "SELECT 1")) == (1,)


async def test_session_lost_after_begin_is_not_replaced(client, database):
    def terminate():
        until_blocking(lambda: is_statement_running(database, "pg_sleep"))
        query(
            database,
            f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query = '{SLOW}'",
        )

    terminating = asyncio.create_task(asyncio.to_thread(terminate))
    with pytest.raises(psycopg.OperationalError):
        await client.run(lambda connection: fetch(connection, SLOW))
    await terminating


@pytest.mark.usefixtures("no_periodic_sweeps")
async def test_unreachable_server_fails_first_statement_retryably(client, proxy):
    async def body(connection):
        proxy.on(b"BEGIN", Fault.LOSE_REQUEST)
        for _ in range(3):  # libpq may try once per encryption method
            proxy.on(b"user\0", Fault.LOSE_REQUEST)
        await fetch(connection, "SELECT 1")

    with pytest.raises(TransactionAborted, match="accounts cannot be reached at") as raised:
        await client.run(body)
    assert raised.value.retryable


@pytest.mark.parametrize("is_silent", [False, True], ids=["slow statement", "silent session"])
async def test_deadline_ends_first_exchange(client, proxy, database, is_silent):
    if is_silent:
        proxy.forget_links()
    with (
        clock_held(until=lambda: is_silent or is_sleeping(database)),
        pytest.raises(TransactionError),
    ):
        # timing: the statement never ends
        await client.run(lambda connection: fetch(connection, SLOW), timeout=0.2)
    await until(lambda: not is_statement_running(database, "pg_sleep"))
    assert await client.run(lambda connection: fetch(connection, "SELECT 1")) == (1,)


async def test_deadline_ends_later_statement_on_silent_session(client, proxy):
    """A cancel request cannot wake the caller, because no response reaches it."""

    async def body(connection):
        await fetch(connection, "SELECT 1")
        proxy.on(b"SELECT 2", Fault.BLACK_HOLE)
        await fetch(connection, "SELECT 2")

    with clock_held(until=lambda: proxy.fired), pytest.raises(TransactionError):
        # timing: the clock is held until the session is silent
        await asyncio.wait_for(client.run(body, timeout=0.2), PATIENCE)


@pytest.mark.parametrize("is_blocking", [False])
async def test_cancelled_first_statement_stops_and_aborts(client, database):
    async def body(connection):
        task = asyncio.create_task(connection.execute(SLOW))
        await until(lambda: is_statement_running(database, "pg_sleep"))
        task.cancel()
        await asyncio.wait([task])

    with pytest.raises(TransactionAborted, match="cancelled"):
        await client.run(body)
    await until(lambda: not is_statement_running(database, "pg_sleep"))


def test_signal_in_first_statement_stops_it(database):
    def interrupt():
        until_blocking(lambda: is_statement_running(database, "pg_sleep"))
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    client, thread = Client(database, is_blocking=True), threading.Thread(target=interrupt)
    with client.coordinator.blocking:
        thread.start()
        with pytest.raises(KeyboardInterrupt):
            client.run_blocking(lambda connection: fetch(connection, SLOW))
        thread.join()
        until_blocking(lambda: not is_statement_running(database, "pg_sleep"))
        assert client.run_blocking(lambda connection: fetch(connection, CANARY)) == (True,)


@pytest.mark.parametrize("is_blocking", [False])
async def test_concurrent_first_statements_keep_order_on_new_session(client, proxy):
    async def body(connection):
        proxy.on(b"BEGIN", Fault.LOSE_REQUEST)
        takes = (fetch(connection, f"{TAKE} RETURNING balance") for _ in range(3))
        return await asyncio.gather(*takes)

    assert await client.run(body) == [(99,), (98,), (97,)]


async def test_branch_without_statement_keeps_its_session(client):
    async def get_process(connection):
        return connection.info.backend_pid

    processes = [await client.run(get_process) for _ in range(10)]
    assert len(set(processes)) < len(processes)  # the pool may hold several sessions


async def test_unused_branch_in_log_database_lets_writer_commit(database, second_database):
    accounts, ledger = PostgreSQL("accounts", database), PostgreSQL("ledger", second_database)
    log = f"{second_database}?schema=log_{secrets.token_hex(4)}"
    async with Coordinator(log, cluster="bank", participants=[accounts, ledger]) as coordinator:
        for _ in range(2):
            async with coordinator.transaction():
                await ledger.connection()
                await (await accounts.connection()).execute(TAKE)
    assert query(database, BALANCE) == [(98,)]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (" -- note\n (select 1);\n", True),
        ("/* a */ WITH x AS (SELECT 1) TABLE x", True),
        ("SELECT 1; SELECT 2", False),
        ("/* /* */ SELECT */ COPY account TO STDOUT", False),
        ("-- SELECT\nDROP TABLE account", False),
        ("", False),
    ],
)
def test_is_pipelinable_accepts_only_one_ordinary_statement(text, expected):
    assert is_pipelinable(text) is expected


async def count_in_savepoint(connection):
    async def count(_):
        return (await resolve(connection.execute(TAKE))).rowcount

    assert await within(connection.transaction(), count) == 1


async def take_outside_pipeline(connection):
    assert not connection.info.pipeline_status
    await resolve(connection.execute(TAKE))


@pytest.mark.parametrize(
    "take", [count_in_savepoint, take_by_stream, take_after_named_cursor, take_outside_pipeline]
)
async def test_concurrent_use_does_not_meet_pipeline_of_begin(client, database, is_blocking, take):
    with psycopg.connect(database, autocommit=True) as blocker, ThreadPoolExecutor() as threads:
        blocker.execute("SELECT pg_advisory_lock(1)")

        class SignallingLock:
            """Lets the first statement end once the second user waits for the connection."""

            def __init__(self, lock):
                self.lock, self.locked = lock, lock.locked

            def __enter__(self):
                blocker.execute("SELECT pg_advisory_unlock_all()")
                return self.lock.acquire()

            def __exit__(self, *_):
                self.lock.release()

            async def __aenter__(self):
                await self.__enter__()

            async def __aexit__(self, *_):
                self.lock.release()

        async def body(connection):
            statement = "SELECT pg_advisory_xact_lock(1)"
            is_waiting = partial(is_statement_running, database, "pg_advisory_xact_lock")
            if is_blocking:
                first = threads.submit(connection.execute, statement)
                until_blocking(is_waiting)
            else:
                first = asyncio.ensure_future(connection.execute(statement))
                await until(is_waiting)
            connection.lock = SignallingLock(connection.lock)
            try:
                await take(connection)
            finally:
                blocker.execute("SELECT pg_advisory_unlock_all()")
                first.result() if is_blocking else await first

        await client.run(body)
    assert query(database, BALANCE) == [(99,)]


@pytest.mark.parametrize("is_blocking", [True])
async def test_python_error_does_not_cancel_rows_already_sent(client, database):
    with psycopg.connect(database, autocommit=True) as blocker:
        blocker.execute("SELECT pg_advisory_lock(1)")

        def rows():
            yield from [(1,), (0,)]  # libpq sends a row when it gets the next
            until_blocking(lambda: query(database, "SELECT 1 FROM pg_locks WHERE NOT granted"))
            raise ValueError("a damaged line")

        async def body(connection):
            def wait(*arguments, wait=connection.wait):
                try:
                    return wait(*arguments)
                except ValueError:
                    blocker.execute("SELECT pg_advisory_unlock_all()")
                    raise

            connection.wait = wait
            with pytest.raises(ValueError, match="damaged"):
                statement = f"{TAKE_AMOUNT} AND pg_advisory_xact_lock(1) IS NOT NULL"
                connection.cursor().executemany(statement, rows())

        await client.run(body)
    assert query(database, BALANCE) == [(99,)]


async def test_script_with_commit_is_not_run(client, database):
    async def body(connection):
        await resolve(connection.execute(TAKE))
        with pytest.raises(TransactionAborted, match="not run"):
            await resolve(connection.execute(f"BEGIN; {TAKE}; COMMIT;"))

    with pytest.raises(TransactionAborted, match="sent as text") as raised:
        await client.run(body)
    assert not raised.value.retryable and query(database, BALANCE) == [(100,)]


@pytest.mark.parametrize("statement", [b"COMMIT", b"COMMIT AND CHAIN", b"SELECT 1"])
async def test_commit_through_libpq_is_reported_after_exception(
    database, is_blocking, caplog, statement
):
    async def body(connection):
        connection.pgconn.exec_(statement)
        raise KeyError

    client = Client(database, is_blocking)  # libpq would block the proxy's event loop
    async with client.coordinator:
        with pytest.raises(KeyError):
            await client.run(body)
    assert ("may no longer be in the transaction" in caplog.text) == (b"COMMIT" in statement)
