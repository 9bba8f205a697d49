"""The kinds of call to interrupt. Each shape sets up an `Application` and returns its call."""

from __future__ import annotations

from collections import Counter
from functools import partial

import aiohttp
import httpx
from aiokafka import AIOKafkaConsumer, TopicPartition
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from syncpoint import Sagas
from syncpoint.http import Services, TransactionMiddleware
from syncpoint.kafka import Kafka
from tests.integration.cancellation.application import COUNT, INSERT, TIMEOUT
from tests.support.participants.http.services import serving
from tests.support.servers.postgres import query

SECRET = "0123456789abcdef"
STALLED_READ_SECONDS = 0.02
"""The client's limit for a response that does not come before its call has ended."""


async def execute(statement, database, number):
    async with (await database.connection()).cursor() as cursor:
        await cursor.execute(statement.format(number))


def insert_into(database):
    return partial(execute, INSERT, database)


async def connections(app, names=("orders", "stock"), **options):
    databases = [app.add_database(name) for name in names]
    app.is_idempotent = "idempotency_key" in options
    coordinator = app.add_coordinator(*databases)
    return app.define_function(coordinator, *map(insert_into, databases), **options)


async def synchronous_engine(app):
    """An asynchronous function, for which a thread checks the connection out."""
    stock = app.add_database("stock", "sync-psycopg", auto_enlist="strict")
    return app.define_function(app.add_coordinator(stock), insert_into(stock))


async def session(app, driver, origin):
    """A session that the function creates, its caller has used, or the participant provides."""
    orders = app.add_database("orders")
    name = "mysql" if driver == "aiomysql" else "stock"
    stock = app.add_database(name, driver, auto_enlist=origin != "provided" and "strict")
    coordinator = app.add_coordinator(orders, stock)

    async def insert(session, number):
        await session.execute(text(INSERT.format(number)))
        await session.commit()

    async def use_own(number):
        async with AsyncSession(app.engine) as session:
            await insert(session, number)

    async def use_provided(number):
        await (await stock.session()).execute(text(INSERT.format(number)))

    async def read_then_call(number):
        async with AsyncSession(app.engine) as session:
            await session.execute(text("SELECT 1"))
            steps = partial(insert, session), insert_into(orders)
            await app.define_function(coordinator, *steps)(number)

    if origin == "outer":
        return read_then_call
    step = use_own if origin == "own" else use_provided
    return app.define_function(coordinator, step, insert_into(orders))


async def kafka(app, mode):
    orders = app.add_database("orders")
    address = app.get_fixture("broker").bootstrap_servers
    topic = app.get_fixture("topic")
    events = Kafka("events", address, mode=mode, outbox=orders if mode == "outbox" else None)
    if mode == "outbox":
        url = app.get_fixture("database")
        count = "SELECT count(*) FROM syncpoint_outbox WHERE value = '{}'"
        app.counters.append(lambda number: query(url, count.format(number))[0][0])
    else:
        await _count_records(app, address, topic)

    async def send(number):
        await events.send(topic, value=b"%d" % number)

    return app.define_function(app.add_coordinator(orders, events), insert_into(orders), send)


async def _count_records(app, address, topic):
    consumer = AIOKafkaConsumer(
        bootstrap_servers=address, isolation_level="read_committed", auto_offset_reset="earliest"
    )
    await app.enter_async_context(consumer)
    consumer.assign([TopicPartition(topic, 0)])
    seen = Counter()

    async def consume():
        async for record in consumer:
            seen[int(record.value)] += 1

    app.start_task(consume())
    app.counters.append(lambda number: seen[number])


async def service(app, client, stalls=False):
    """A call to a service. One that `stalls` gets the victim's request after its caller's end."""
    orders = app.add_database("orders")
    url = await _serve_stock(app, stalls)
    services = Services("services", [url], secret=SECRET)
    if client == "httpx":
        http = httpx.AsyncClient(transport=services.transport())
    else:
        http = aiohttp.ClientSession(middlewares=[services.aiohttp_middleware()])
    await app.enter_async_context(http)

    async def post(number):
        seconds = STALLED_READ_SECONDS if stalls and app.is_victim(number) else TIMEOUT
        if client == "httpx":
            timeout = httpx.Timeout(TIMEOUT, read=seconds)
        else:
            timeout = aiohttp.ClientTimeout(sock_read=seconds)
        (await http.post(f"{url}/{number}", timeout=timeout)).raise_for_status()

    return app.define_function(app.add_coordinator(orders, services), insert_into(orders), post)


async def _serve_stock(app, stalls):
    stock = app.add_database("stock")
    paths = []
    app.probes["requests in progress"] = paths.copy

    async def endpoint(scope, receive, send):
        await execute(INSERT, stock, int(scope["path"][1:]))
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})

    callee = app.add_coordinator(stock)
    middleware = TransactionMiddleware(endpoint, coordinator=callee, secret=SECRET)

    async def handle(scope, receive, send):
        paths.append(scope["path"])
        try:
            if stalls and app.victim and scope["path"] == f"/{app.victim.number}":
                await app.victim.has_ended.wait()
            await middleware(scope, receive, send)
        finally:
            paths.remove(scope["path"])

    return await app.enter_async_context(serving(handle))


async def snapshot(app, names=("orders", "stock")):
    insert = await connections(app, names)
    (coordinator,) = app.coordinators
    reads = [partial(execute, COUNT, each) for each in coordinator.participants]

    async def read_then_insert(number):
        async with coordinator.snapshot(*coordinator.participants):
            await app.run_body(number, reads)
        await insert(number)

    return read_then_insert


async def saga(app, start):
    """A saga that is called, enqueued, or enqueued inside a transaction."""
    orders = app.add_database("orders")
    stock = app.add_database("stock")
    coordinator = app.add_coordinator(orders, stock)
    sagas = Sagas(coordinator, service="shop")
    app.is_idempotent = start != "inside"

    @sagas.step(transactional=True, pivot=True)
    async def ship(number: int) -> None:
        for database in [stock] if start == "inside" else [orders, stock]:
            await execute(INSERT, database, number)

    @sagas.saga
    async def order(number: int) -> None:
        await ship(number)

    async def call(number):
        await order.with_id(str(number))(number)

    async def enqueue_then_wait(number):
        enqueue = order.with_id(str(number)).enqueue
        if start == "inside":
            enqueue = app.define_function(coordinator, insert_into(orders), enqueue)
        await enqueue(number)
        await sagas.handle(str(number)).result()

    return call if start == "call" else enqueue_then_wait


SHAPES = {
    "one-database": partial(connections, names=["orders"]),
    "two-databases": connections,
    "key": partial(
        connections, idempotency_key=lambda number: f"k{number}", record_result=True, attempts=3
    ),
    "lock": partial(connections, lock=lambda number: "stock"),
    "snapshot": snapshot,
    "synchronous-engine": synchronous_engine,
    **{
        f"{driver}-{origin}-session": partial(session, driver=driver, origin=origin)
        for driver in ("psycopg", "asyncpg", "aiomysql")
        for origin in ("own", "outer", "provided")
    },
    "mysql": partial(connections, names=["orders", "mysql"]),
    "mysql-snapshot": partial(snapshot, names=["orders", "mysql"]),
    "httpx": partial(service, client="httpx"),
    "httpx-stalled": partial(service, client="httpx", stalls=True),
    "aiohttp": partial(service, client="aiohttp"),
    "aiohttp-stalled": partial(service, client="aiohttp", stalls=True),
    "saga-call": partial(saga, start="call"),
    "saga-enqueue": partial(saga, start="enqueue"),
    "saga-inside": partial(saga, start="inside"),
    "kafka-outbox": partial(kafka, mode="outbox"),
    "kafka-prepared": partial(kafka, mode="prepared"),
    "kafka-last-resource": partial(kafka, mode="last_resource"),
}
WITHOUT_BODY = ("saga-call", "saga-enqueue")
"""The shapes whose caller runs no transaction, and so has neither a sibling nor a deadline."""
