"""A status that the caller has declared as a refusal rolls back only its own call."""

from __future__ import annotations

import asyncio
import re
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from http import HTTPStatus

import aiohttp
import flask
import httpx
import psycopg
import pytest
import requests
from fastapi import HTTPException, Response
from sqlalchemy import create_engine, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from syncpoint import ConfigurationError, Coordinator, OutcomeUnknown, Sagas, TransactionAborted
from syncpoint.http import Services, WSGITransactionMiddleware
from syncpoint.kafka import Kafka
from syncpoint.participants.http.messages import CALL_HEADER, VOTES_HEADER
from syncpoint.participants.kafka.outbox.table import ORDERED_DEFINITION
from syncpoint.participants.postgres.sql import saga_outbox_table
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import crash_at
from tests.support.participants.http.lossy_proxy import lossy_proxy
from tests.support.participants.http.services import (
    SECRET,
    SETTINGS,
    Payments,
    Shop,
    open_shop,
    serving,
    serving_wsgi,
)
from tests.support.participants.kafka.outbox import UNREACHABLE_BROKER
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE

LOCK_ALICE = "SELECT 1 FROM account WHERE id = 'alice' FOR UPDATE NOWAIT"
URL = "http://127.0.0.1:8000"


@pytest.fixture
async def shop(tmp_path, database, second_database):
    async with open_shop(tmp_path, (database, second_database), refusals=[409]) as shop:
        yield shop


@pytest.fixture
def log(tmp_path):
    return f"sqlite:///{tmp_path / 'syncpoint.db'}"


@asynccontextmanager
async def calling(shop, log, url, **options):
    """Yield a second caller, which reaches the shop's service at `url`."""
    other = Shop(log, shop.databases, shop.payments, url, **{"refusals": [409], **options})
    async with other.coordinator, other.client:
        yield other


def refuse_after(shop, work):
    """Add the endpoint /refuse, whose transactional function raises after `work`."""

    @shop.payments.app.post("/refuse")
    @shop.payments.coordinator.transactional(propagation="mandatory")
    async def refuse():
        await work()
        raise HTTPException(409, "out of stock")


@pytest.mark.parametrize("path", ["/give?amount=5&status=409", "/refuse"])
async def test_refusal_frees_its_rows_and_the_rest_commits(shop, path):
    refuse_after(shop, lambda: shop.payments.give(5))
    async with shop.coordinator.transaction():
        await shop.take()
        with pytest.raises(httpx.HTTPStatusError, match="409"):
            (await shop.client.post(path)).raise_for_status()
        assert query(shop.databases[1], LOCK_ALICE)
        await shop.call()
    assert await shop.settled() == (70, 130)


async def test_refusal_needs_no_further_request(shop):
    async with shop.coordinator.transaction():
        await shop.take()
        await shop.call(status=409)
    assert await shop.settled() == (70, 100)
    assert shop.payments.asked == ["/give"]


async def test_refusal_keeps_earlier_and_concurrent_calls(shop):
    query(shop.databases[1], "INSERT INTO account VALUES ('a', 0), ('b', 0), ('c', 0), ('d', 0)")
    async with shop.coordinator.transaction():
        await shop.call(1, who="a")
        shop.payments.before = asyncio.Barrier(3).wait
        await asyncio.gather(
            shop.call(2, who="b", status=409),
            shop.call(3, who="c"),
            shop.call(4, who="d", status=409),
        )
    await shop.settled()
    balances = "SELECT balance FROM account WHERE length(id) = 1 ORDER BY id"
    assert query(shop.databases[1], balances) == [(1,), (0,), (3,), (0,)]


async def test_refusal_may_roll_back_the_callers_savepoint(shop):
    async with shop.coordinator.transaction():
        connection = await shop.accounts.connection()
        await shop.take(1)
        with suppress(httpx.HTTPStatusError):
            async with connection.transaction():
                await shop.take()
                (await shop.call(status=409)).raise_for_status()
    assert await shop.settled() == (99, 100)


async def test_undeclared_status_aborts_and_names_the_declaration(shop):
    with pytest.raises(TransactionAborted, match=re.escape("Services(..., refusals=[422])")):
        async with shop.coordinator.transaction():
            await shop.take()
            await shop.call(status=422)
    with pytest.raises(TransactionAborted, match=r"answered 500 after it had begun to work$"):
        async with shop.coordinator.transaction():
            await shop.call(status=500)
    assert await shop.settled() == (100, 100)


async def test_refusals_apply_to_the_service_that_they_name(shop, log):
    async with serving(shop.payments.app) as second:
        services = Services(
            "services", [shop.url, second], secret=SECRET, refusals={f"{second}/": [409]}
        )
        coordinator = Coordinator(log, cluster="shop", participants=[services], settings=SETTINGS)
        client = httpx.AsyncClient(transport=services.transport(), timeout=PATIENCE)
        async with coordinator, client:
            async with coordinator.transaction():
                await client.post(f"{second}/give?amount=1&status=409")
            with pytest.raises(TransactionAborted, match="answered 409"):
                async with coordinator.transaction():
                    await client.post(f"{shop.url}/give?amount=1&status=409")


@pytest.mark.parametrize("refusals", ["[409]", '{{ "{url}" = [409] }}'])
async def test_refusals_are_read_from_the_configuration(shop, log, tmp_path, refusals):
    config = tmp_path / "syncpoint.toml"
    config.write_text(f"""
        cluster = "shop"
        log = "{log}"
        [participants.services]
        kind = "http"
        urls = ["{shop.url}"]
        secret = "{SECRET}"
        refusals = {refusals.format(url=shop.url)}
    """)
    coordinator = Coordinator.from_config(config)
    transport = coordinator.participant("services", Services).transport()
    client = httpx.AsyncClient(transport=transport, base_url=shop.url, timeout=PATIENCE)
    async with coordinator, client, coordinator.transaction():
        await client.post("/give?amount=1&status=409")
        await client.post("/give?amount=2")
    assert await shop.settled() == (100, 102)


async def test_temporary_error_with_a_declared_status_retries_the_transaction(shop):
    shop.payments.app.add_exception_handler(psycopg.Error, lambda *_: Response(status_code=409))

    async def fail_once():
        shop.payments.before = None
        connection = await shop.payments.ledger.connection()
        await connection.execute("DO $$ BEGIN RAISE serialization_failure; END $$")

    statuses = []

    @shop.coordinator.transactional(attempts=2)
    async def transfer():
        await shop.take()
        statuses.append((await shop.call()).status_code)

    shop.payments.before = fail_once
    await transfer()
    assert statuses == [409, 200]
    assert await shop.settled() == (70, 130)


async def test_result_of_a_refusal_is_recorded_under_the_key(shop):
    @shop.coordinator.transactional(idempotency_key=lambda: "order", record_result=True, attempts=3)
    async def transfer() -> int:
        await shop.take()
        return (await shop.call(status=409)).status_code

    assert [await transfer(), await transfer()] == [409, 409]
    assert shop.payments.asked == ["/give"]
    assert await shop.settled() == (70, 100)


async def test_lost_refusal_can_be_repeated(shop):
    shop.wire.lost = 1
    async with shop.coordinator.transaction():
        await shop.take()
        with pytest.raises(httpx.ReadError):
            await shop.call(status=409)
        assert (await shop.call(status=409)).status_code == 409
    assert await shop.settled() == (70, 100)


async def test_declared_status_without_votes_is_no_refusal(shop, log):
    async with lossy_proxy(shop.url) as (proxy, url), calling(shop, log, url) as caller:
        for own_status, dropped, error in [
            (409, "", TransactionAborted),
            (None, VOTES_HEADER, TransactionAborted),
            (None, CALL_HEADER, OutcomeUnknown),
        ]:
            proxy.answers_itself = own_status
            proxy.dropped = {dropped.lower()}
            with pytest.raises(error, match=r"without (its )?votes"):
                async with caller.coordinator.transaction():
                    await caller.take()
                    await caller.call(who="nobody", status=409)
    assert await shop.settled() == (100, 100)


async def test_middlewares_own_409_is_no_refusal(shop, tmp_path):
    async with calling(shop, f"sqlite:///{tmp_path / 'other.db'}", shop.url) as caller:
        with pytest.raises(TransactionAborted, match="give both the same log"):
            async with caller.coordinator.transaction():
                await caller.call()


async def test_declared_status_on_prepared_work_aborts(shop, log):
    async def rewrite_status(scope, receive, send):
        async def rewrite(message):
            is_call = scope["path"] == "/give" and "status" in message
            await send({**message, "status": 409} if is_call else message)

        await shop.payments.app(scope, receive, rewrite)

    async with serving(rewrite_status) as url, calling(shop, log, url) as caller:
        with pytest.raises(TransactionAborted, match="but has prepared the call's work"):
            async with caller.coordinator.transaction():
                await caller.take()
                await caller.call()
    assert await shop.settled() == (100, 100)


@pytest.fixture
async def chain(shop, log):
    """Yield a proxy, and a caller whose service calls `shop.payments` through it and refuses."""
    async with AsyncExitStack() as stack:
        proxy, url = await stack.enter_async_context(lossy_proxy(shop.url))
        services = Services("downstream", url, secret=SECRET)
        middle = Payments(log, shop.databases[1], services, name="middle")
        client = httpx.AsyncClient(transport=services.transport(), timeout=PATIENCE)
        await stack.enter_async_context(middle.coordinator)
        await stack.enter_async_context(client)

        @middle.app.post("/refuse")
        async def refuse():
            with suppress(OutcomeUnknown):
                await client.post(f"{url}/give?amount=5")
            raise HTTPException(409)

        middle_url = await stack.enter_async_context(serving(middle.app))
        yield proxy, await stack.enter_async_context(calling(shop, log, middle_url))


@pytest.mark.parametrize("is_rollback_lost", [False, True])
async def test_refusal_undoes_the_calls_that_it_has_made(chain, is_rollback_lost):
    proxy, caller = chain
    proxy.refuses_orders = is_rollback_lost
    async with caller.coordinator.transaction():
        await caller.take()
        assert (await caller.client.post("/refuse")).status_code == 409
        assert len(caller.in_doubt()) == is_rollback_lost
    assert await caller.settled() == (70, 100)


@pytest.mark.parametrize(("point", "balance"), [("decide:before", 100), ("decide:after", 70)])
async def test_recovery_never_commits_a_refused_call(chain, point, balance):
    proxy, caller = chain
    proxy.refuses_orders = True  # so a branch of the refused call is still prepared
    async with crash_at(caller.coordinator, point), caller.coordinator.transaction():
        await caller.take()
        await caller.client.post("/refuse")
    await caller.coordinator.open()
    assert await caller.settled() == (balance, 100)


async def test_commit_in_the_logs_database_leaves_out_a_refused_call(database, second_database):
    payments = Payments(database, second_database)
    async with payments.coordinator, serving(payments.app) as url:
        shop = Shop(database, (database, second_database), payments, url, refusals=[409])
        async with shop.coordinator, shop.client, shop.coordinator.transaction():
            await shop.take()
            await shop.call(status=409)
    assert await shop.settled() == (70, 100)


async def send_refused_and_accepted(log, database, events, topic, own=None):
    """Have a service send in two calls. `own` is the caller's producer, which sends too."""
    payments = Payments(log, database, events)

    @payments.app.post("/send")
    async def send(value: str, status: int):
        await events.send(topic, value.encode())
        return Response(status_code=status)

    async with payments.coordinator, serving(payments.app) as url:
        services = Services("services", url, secret=SECRET, refusals=[409])
        participants = [services, own] if own else [services]
        caller = Coordinator(log, cluster="shop", participants=participants, settings=SETTINGS)
        client = httpx.AsyncClient(transport=services.transport(), base_url=url, timeout=PATIENCE)
        async with caller, client, caller.transaction():
            await client.post("/send?value=refused&status=409")
            await client.post("/send?value=accepted&status=200")
            if own:
                await own.send(topic, b"caller")


async def test_refusal_discards_its_records(log, database):
    query(database, ORDERED_DEFINITION.create_sql)
    events = Kafka("events", UNREACHABLE_BROKER, mode="outbox", outbox="ledger")
    await send_refused_and_accepted(log, database, events, "orders")
    assert query(database, "SELECT value FROM syncpoint_outbox") == [(b"accepted",)]


async def test_refusal_discards_its_enqueued_saga(log, database, second_database):
    query(second_database, saga_outbox_table.DEFINITION.create_sql)
    payments = Payments(log, second_database)
    sagas = Sagas(payments.coordinator, service="payments", run=False)

    @sagas.saga
    async def ship() -> None: ...

    @payments.app.post("/ship")
    async def enqueue(status: int):
        await ship.with_id(f"ship-{status}").using(await payments.ledger.connection()).enqueue()
        return Response(status_code=status)

    async with payments.coordinator, serving(payments.app) as url:
        shop = Shop(log, (database, second_database), payments, url, refusals=[409])
        async with shop.coordinator, shop.client, shop.coordinator.transaction():
            assert (await shop.client.post("/ship?status=409")).status_code == 409
            await shop.client.post("/ship?status=200")
        await shop.settled()
    [(row,)] = query(second_database, f"SELECT each::text FROM {saga_outbox_table.TABLE} AS each")
    assert "ship-200" in row


async def test_record_and_saga_before_a_failed_statement_are_no_reads(
    log, database, second_database
):
    query(second_database, saga_outbox_table.DEFINITION.create_sql)
    query(second_database, ORDERED_DEFINITION.create_sql)
    events = Kafka("events", UNREACHABLE_BROKER, mode="outbox", outbox="ledger")
    payments = Payments(log, second_database, events)
    payments.app.add_exception_handler(psycopg.IntegrityError, lambda *_: Response(status_code=409))
    sagas = Sagas(payments.coordinator, service="payments", run=False)

    @sagas.saga
    async def ship() -> None: ...

    @payments.app.post("/open")
    async def open_account():
        connection = await payments.ledger.connection()
        await ship.with_id("ship").using(connection).enqueue()
        await events.send("accounts", b"opened")
        await connection.execute("INSERT INTO account VALUES ('bob', -1)")

    async with payments.coordinator, serving(payments.app) as url:
        shop = Shop(log, (database, second_database), payments, url, refusals=[409])
        async with shop.coordinator, shop.client, shop.coordinator.transaction():
            await shop.call()
            assert (await shop.client.post("/open")).status_code == 409
        assert await shop.settled() == (100, 130)


async def test_delegated_commit_leaves_out_refused_records(log, database, broker, topic):
    servers = broker.bootstrap_servers
    events = Kafka("events", servers, mode="prepared")
    own = Kafka("own", servers, mode="last_resource")
    await send_refused_and_accepted(log, database, events, topic, own)
    records = await read_committed(servers, topic)
    assert sorted(record.value for record in records) == [b"accepted", b"caller"]


async def test_refusal_after_work_outside_the_transaction_is_reported(chain):
    proxy, caller = chain
    proxy.dropped = {CALL_HEADER.lower()}
    with pytest.raises(OutcomeUnknown, match="outside the transaction"):
        async with caller.coordinator.transaction():
            await caller.take()
            await caller.client.post("/refuse")
    assert await caller.settled() == (100, 105)


async def test_aiohttp_continues_after_a_refusal(shop):
    session = aiohttp.ClientSession(
        shop.url, middlewares=[shop.services.aiohttp_middleware()], raise_for_status=True
    )
    async with session, shop.coordinator.transaction():
        await shop.take()
        with pytest.raises(aiohttp.ClientResponseError, match="409"):
            await session.post("/give?amount=5&status=409")
    assert await shop.settled() == (70, 100)


@pytest.mark.parametrize("library", ["httpx", "requests"])
def test_flask_and_sqlalchemy_refuse_a_blocking_client(library, log, database, second_database):
    engine = create_engine(sqlalchemy_url(second_database, "psycopg"))
    ledger = PostgreSQL("ledger", engine, auto_enlist="strict")
    coordinator = Coordinator(log, cluster="shop", participants=[ledger], settings=SETTINGS)
    app = flask.Flask("payments")
    app.wsgi_app = WSGITransactionMiddleware(app.wsgi_app, coordinator=coordinator, secret=SECRET)
    app.register_error_handler(IntegrityError, lambda _: ("overdrawn", 409))

    @app.post("/<way>")
    @coordinator.transactional(propagation="mandatory")
    def give(way):
        amount = -500 if way == "constraint" else 30
        with Session(engine) as session:
            session.execute(text("UPDATE account SET balance = balance + :n"), {"n": amount})
            if way == "raise":
                flask.abort(409)
            session.rollback() if way == "rollback" else session.commit()
        return "", 200 if way == "accept" else 409

    with coordinator.blocking, serving_wsgi(app) as url, requests.Session() as session:
        shop = Shop(log, (database, second_database), None, url, refusals=[HTTPStatus.CONFLICT])
        session.mount("http://", shop.services.blocking.requests_adapter())
        client = session if library == "requests" else shop.blocking_client
        with shop.coordinator.blocking, client, shop.coordinator.blocking.transaction():
            shop.take_blocking(30)
            for way in ("return", "raise", "rollback", "constraint"):
                assert client.post(f"{url}/{way}").status_code == 409
            client.post(f"{url}/accept").raise_for_status()
        assert shop.settled_blocking() == (70, 130)
    engine.dispose()


@pytest.mark.parametrize(
    ("refusals", "message"),
    [
        *(
            ([status], f"{status!r} cannot be a refusal: list only integers from 400 to 499")
            for status in (200, 303, 408, 500, "409", 409.0, True, None)
        ),
        (409, "409 instead of a list"),
        ("409", "'409' instead of a list"),
        ({URL: 409}, "409 instead of a list"),
        ({URL: [503]}, "503 cannot be a refusal"),
        ({f"{URL}/reserve": [409]}, f"not among its urls: use one of {URL}"),
        ({409: [URL]}, "the key 409"),
    ],
)
def test_invalid_refusals_are_rejected(refusals, message):
    with pytest.raises(ConfigurationError, match=re.escape(message)):
        Services("services", URL, secret=SECRET, refusals=refusals)
