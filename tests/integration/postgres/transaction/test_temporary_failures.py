"""Transactions, steps and called services outlast a server's temporary failure."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from functools import partial

import flask
import httpx
import psycopg
import pytest
from fastapi import Response

from syncpoint import ConfigurationError, Coordinator, SagaCompensated, Sagas, TransactionError
from syncpoint.coordinator.stores.postgresql.session import StoreSession
from syncpoint.coordinator.stores.postgresql.url import PostgresURL
from syncpoint.coordinator.transaction.retries import is_retryable
from syncpoint.http import WSGITransactionMiddleware
from syncpoint.participants.kafka.consumer.failures import should_retry
from syncpoint.postgres import PostgreSQL
from tests.support.marks import long_except
from tests.support.participants.http.services import SECRET, Payments, Shop, open_shop, serving_wsgi
from tests.support.participants.postgres.bank import TAKE, Bank
from tests.support.participants.postgres.drivers import KINDS, Client
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import DATABASE, clean_database, query, reload_configuration
from tests.support.servers.replicas import Standby
from tests.support.waiting import PATIENCE, until, until_blocking

SETTING = "default_transaction_read_only"
SLOTS = 16
STACKS = (*KINDS, "psycopg-session", "psycopg-connection", "psycopg-engine")
TERMINATE = "SELECT pg_terminate_backend(pg_backend_pid())"


@pytest.fixture(scope="module")
def server():
    with PrivateServer({"max_prepared_transactions": str(SLOTS)}) as server:
        yield server


@pytest.fixture
def url(server):
    # A write that is refused right after a reload is retried in any case.
    is_settled = "SELECT now() - pg_conf_load_time() > '0.3 s'"
    until_blocking(lambda: query(server.url(), is_settled) == [(True,)])
    return clean_database(server)


@contextmanager
def read_only(url, scope="SYSTEM"):
    def alter(change):
        admin.execute(f"ALTER {scope} {change}")
        if scope == "SYSTEM":
            reload_configuration(url)

    with psycopg.connect(url, autocommit=True) as admin:
        alter(f"SET {SETTING} = on")
        try:
            yield
        finally:
            alter(f"RESET {SETTING}")


@contextmanager
def no_prepared_slots(url):
    for number in range(SLOTS):
        query(url, f"BEGIN; PREPARE TRANSACTION 'other {number}'")
    yield
    for number in range(SLOTS):
        query(url, f"ROLLBACK PREPARED 'other {number}'")


@contextmanager
def failing_updates(statement, url):
    query(
        url,
        "CREATE OR REPLACE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS "
        f"$$ BEGIN {statement}; RETURN NEW; END $$; "
        "CREATE TRIGGER fail BEFORE UPDATE ON account EXECUTE FUNCTION fail()",
    )
    yield
    query(url, "DROP FUNCTION fail CASCADE")


FAULTS = {
    "read-only": read_only,
    "no prepared slots": no_prepared_slots,
    "full disk": partial(failing_updates, "RAISE disk_full"),
    "lost connection": partial(failing_updates, TERMINATE.replace("SELECT", "PERFORM")),
}


@pytest.fixture(params=long_except(STACKS, "asyncpg", "psycopg2-session", "psycopg-engine"))
async def client(request, url):
    client = Client(request.param, url)
    yield client
    await client.close()


async def test_read_only_server_is_told_from_read_only_transaction(client, url, database):
    bank = Bank((url, database), (client.target, database))
    async with bank.coordinator:
        with pytest.raises(Exception, match="read-only transaction") as own:
            await client.transfer(bank, "SET TRANSACTION READ ONLY", TAKE)
        with read_only(url), pytest.raises(own.type) as refused:
            await client.transfer(bank, TAKE)
        for retries in is_retryable, should_retry:
            assert retries(refused.value) and not retries(own.value)
        await client.transfer(bank, TAKE)
    assert bank.balances() == (99, 101)


async def test_session_that_began_in_read_only_database_is_replaced(client, url, database):
    bank = Bank((url, database), (client.target, database))
    with ExitStack() as fault:
        fault.enter_context(read_only(url, f"DATABASE {DATABASE}"))
        async with bank.coordinator:
            for _ in ("while it is read-only", "on the same session afterwards"):
                with pytest.raises(Exception, match="read-only transaction") as refused:
                    await client.transfer(bank, TAKE)
                assert is_retryable(refused.value)
                fault.close()
            await client.transfer(bank, TAKE, attempts=3)
    assert bank.balances() == (99, 101)


async def test_lost_connection_is_retried_only_for_a_branch(client, url, database):
    def lose_own_connection(_):
        with closing(psycopg.connect(url, autocommit=True)) as own:
            own.execute(TERMINATE)

    bank = Bank((url, database), (client.target, database))
    async with bank.coordinator:
        for step in lose_own_connection, TERMINATE:
            with pytest.raises(Exception, match="connection") as lost:
                await client.transfer(bank, step)
            assert is_retryable(lost.value) is (step == TERMINATE)


DJANGO_PROGRAM = """
import sys, django, psycopg
from django.conf import settings
from django.db import InternalError, connection
options = psycopg.conninfo.conninfo_to_dict(sys.argv[1])
options["name"] = options.pop("dbname")
database = {name.upper(): value for name, value in options.items()}
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})
django.setup()
from syncpoint import Coordinator
from syncpoint.django import participant
coordinator = Coordinator("memory:", cluster="bank", participants=[participant("default")])

@coordinator.transactional(attempts=2)
def write():
    print("attempt")
    for statement in sys.argv[2:]:
        connection.cursor().execute(statement)

try:
    write()
except InternalError:
    print("refused")
"""


def test_django_retries_only_for_a_read_only_server(url):
    def run(*statements):
        command = [sys.executable, "-c", DJANGO_PROGRAM, url, *statements]
        return subprocess.check_output(command, text=True).split()

    assert run("SET TRANSACTION READ ONLY", TAKE) == ["attempt", "refused"]
    with read_only(url):
        assert run(TAKE) == ["attempt", "attempt", "refused"]


def define_order(sagas, work, **options):
    """Return a saga with one step that awaits `work`, and the list of that step's calls."""
    calls = []

    @sagas.step(backoff=0.01, **options)
    async def book() -> None:
        calls.append(1)
        await work()

    @book.compensation
    async def cancel(result: object) -> None:
        pass

    @sagas.saga
    async def order() -> None:
        await book()

    return order, calls


async def complete_despite(fault, order, calls):
    with fault:
        result = asyncio.ensure_future((await order.start()).result())
        await until(lambda: len(calls) > 2 or result.done())
    await result
    assert len(calls) > 2


@pytest.mark.parametrize("fault", FAULTS)
async def test_step_waits_for_the_database_of_a_called_service(fault, url, database, tmp_path):
    async with open_shop(tmp_path, (database, url)) as shop:

        async def pay():
            if len(calls) > 2:
                outage.close()
            await shop.take()
            (await shop.call()).raise_for_status()

        order, calls = define_order(Sagas(shop.coordinator), pay, transactional=True)
        with ExitStack() as outage:
            outage.enter_context(FAULTS[fault](url))
            await order()
        assert len(calls) > 2
        assert await shop.settled() == (70, 130)


@pytest.mark.parametrize("writer", ["called service", "transactional step", "plain step"])
async def test_explicit_attempts_limit_the_wait(writer, url, tmp_path, database):
    databases = (database, url) if writer == "called service" else (url, database)
    async with open_shop(tmp_path, databases) as shop:

        async def pay():
            assert len(calls) <= 2
            if writer == "plain step":
                query(url, TAKE)
            await shop.take()
            (await shop.call()).raise_for_status()

        sagas = Sagas(shop.coordinator, attempts=2, exhausted="compensate")
        order, calls = define_order(sagas, pay, transactional=writer != "plain step")
        with read_only(url), pytest.raises(SagaCompensated):
            await order()
        assert len(calls) == 2


@asynccontextmanager
async def open_flask_shop(folder, databases, view, callee_log=None):
    """Yield a shop whose called service runs `view` outside a transactional function."""
    log = f"sqlite:///{folder / 'syncpoint.db'}"
    payments = Payments(callee_log or log, databases[1])
    app = flask.Flask(__name__)
    app.post("/give")(view)
    wsgi = WSGITransactionMiddleware(app, coordinator=payments.coordinator, secret=SECRET)
    with serving_wsgi(wsgi) as address:
        shop = Shop(log, databases, payments, address)
        try:
            async with shop.coordinator, shop.client:
                yield shop
        finally:
            await asyncio.to_thread(payments.coordinator.blocking.close)


@pytest.mark.parametrize("fault", ["read-only", "lost connection"])
async def test_step_waits_despite_the_error_page_of_flask(fault, url, database, tmp_path):
    def view():
        shop.payments.ledger.blocking.connection().execute(TAKE)
        return "taken"

    async def pay():
        if len(calls) > 2:
            outage.close()
        (await shop.call()).raise_for_status()

    async with open_flask_shop(tmp_path, (database, url), view) as shop:
        order, calls = define_order(Sagas(shop.coordinator), pay, transactional=True)
        with ExitStack() as outage:
            outage.enter_context(FAULTS[fault](url))
            await order()
        assert await shop.settled() == (100, 99)


async def is_call_retryable(shop, path="/give"):
    with pytest.raises(httpx.HTTPStatusError) as failed:
        async with shop.coordinator.transaction():
            (await shop.client.post(path)).raise_for_status()
    return is_retryable(failed.value)


@pytest.mark.parametrize("error", [psycopg.errors.TooManyConnections, KeyError])
async def test_error_page_before_any_work_lets_the_caller_choose(error, url, database, tmp_path):
    def view():
        raise error

    async with open_flask_shop(tmp_path, (database, url), view) as shop:
        assert await is_call_retryable(shop) is (error is not KeyError)
        async with shop.coordinator.transaction():
            await shop.take()
            await shop.call()
        assert await shop.settled() == (70, 100)


async def test_call_is_retryable_if_the_service_cannot_open_its_log(url, database, tmp_path):
    log = f"postgresql:///log?host={tmp_path}"
    async with open_flask_shop(tmp_path, (database, url), lambda: "", log) as shop:
        assert await is_call_retryable(shop)


@pytest.mark.parametrize("status", [409, 500])
async def test_exception_handler_of_fastapi_decides_by_its_status(status, url, database, tmp_path):
    async with open_shop(tmp_path, (database, url)) as shop:
        shop.payments.app.post("/plain")(shop.payments.give)
        shop.payments.app.add_exception_handler(psycopg.Error, lambda *_: Response("", status))
        with read_only(url):
            assert await is_call_retryable(shop, "/plain?amount=1") is (status == 500)


async def test_read_only_server_is_recognized_behind_pgbouncer(url, database):
    async def is_write_retryable(*statements):
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction) as refused:
            async with bank.coordinator.transaction():
                for statement in statements:
                    await (await bank.accounts.connection()).execute(statement)
        return is_retryable(refused.value)

    with Pgbouncer([url]) as pooler:
        bank = Bank((url, database), (pooler.urls[0], database))
        async with bank.coordinator:
            assert not await is_write_retryable("SET TRANSACTION READ ONLY", TAKE)
            with read_only(url):
                assert await is_write_retryable(TAKE)


async def test_write_of_a_read_only_role_is_not_retried(url, database):
    bank = Bank((url, database))
    with read_only(url, "ROLE CURRENT_USER"):
        async with bank.coordinator:
            with pytest.raises(psycopg.errors.ReadOnlySqlTransaction) as refused:
                async with bank.coordinator.transaction():
                    await (await bank.accounts.connection()).execute(TAKE)
    assert not is_retryable(refused.value)


@pytest.mark.parametrize("mode", ["transactional", "plain"])
async def test_step_waits_while_the_server_of_the_log_is_read_only(mode, url):
    accounts = PostgreSQL("accounts", url)
    coordinator = Coordinator(url, cluster=mode, participants=[accounts])
    sagas = Sagas(coordinator)
    statement = f"SET TRANSACTION READ ONLY; {TAKE}"

    async def take():
        if mode == "transactional":
            await (await accounts.connection()).execute(statement)
            return
        async with await psycopg.AsyncConnection.connect(url) as own:
            await own.execute(statement)

    order, calls = define_order(sagas, take, transactional=mode == "transactional")
    async with coordinator:
        with pytest.raises(TransactionError, match=r"is parked.*ReadOnlySqlTransaction"):
            await order()
        assert len(calls) == 1
        calls.clear()
        statement = TAKE
        await complete_despite(read_only(url), order, calls)
    assert query(url, "SELECT min(balance) FROM account") == [(99,)]


async def test_log_that_refuses_a_read_write_transaction_is_misconfigured(url):
    refuse_writes = failing_updates("RAISE read_only_sql_transaction", url)
    session = await StoreSession.open(PostgresURL.parse(url), PATIENCE)
    with closing(session), refuse_writes, pytest.raises(ConfigurationError, match="no writes"):
        await session.query(f"BEGIN READ WRITE; {TAKE}", PATIENCE)


async def test_write_is_retried_if_the_server_became_writable_after_it_began(url, database):
    bank = Bank((url, database))

    @bank.coordinator.transactional(attempts=2)
    async def take():
        connection = await bank.accounts.connection()
        await connection.execute("SELECT 1")
        fault.close()
        await connection.execute(TAKE)

    async with bank.coordinator:
        with ExitStack() as fault:
            fault.enter_context(read_only(url))
            await take()
    assert bank.balances() == (99, 100)


async def test_stale_plan_in_a_called_service_is_retried(url, database, tmp_path):
    async with open_shop(tmp_path, (database, url)) as shop:

        async def read():
            connection = await shop.payments.ledger.connection()
            await connection.execute("SELECT * FROM account", prepare=True)
            if len(calls) == 1:
                await connection.execute("DO $$ BEGIN ALTER TABLE account ADD note text; END $$")
                await connection.execute("SELECT * FROM account", prepare=True)

        async def pay():
            (await shop.call()).raise_for_status()

        shop.payments.before = read
        order, calls = define_order(Sagas(shop.coordinator), pay, transactional=True)
        await order()
        assert len(calls) == 2


async def test_step_waits_while_only_a_standby_responds():
    with PrivateServer() as primary:
        clean_database(primary)
        with Standby(primary) as standby:
            await until(standby.follows)
            url = standby.url_of_either(DATABASE).replace("read-write", "any")
            accounts = PostgreSQL("accounts", url)
            coordinator = Coordinator("memory:", cluster="shop", participants=[accounts])

            async def take():
                await (await accounts.connection()).execute(TAKE)

            order, calls = define_order(Sagas(coordinator), take, transactional=True)
            async with coordinator:
                primary.stop()
                outage = ExitStack()
                outage.callback(primary.start)
                await complete_despite(outage, order, calls)
            assert query(url, "SELECT min(balance) FROM account") == [(99,)]
