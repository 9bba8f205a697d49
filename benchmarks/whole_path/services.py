"""A shop with its relay, and a billing consumer, written with Syncpoint and by hand.

The hand-written relay can publish a row twice, so its consumer keeps the orders' ids in an inbox.
"""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Callable
from typing import Any, NamedTuple

import psycopg
import uvicorn
from aiokafka import AIOKafkaProducer
from fastapi import FastAPI, Response
from faststream import AckPolicy
from faststream.kafka import KafkaBroker
from psycopg_pool import AsyncConnectionPool

from benchmarks.consumer_rate import INSERT_INTO_INBOX
from syncpoint import Coordinator, Settings
from syncpoint.kafka import Kafka, run_consumers
from syncpoint.postgres import PostgreSQL
from syncpoint.schema import schema_statements

SHOP_TABLES = """
CREATE TABLE orders (id int PRIMARY KEY, quantity int);
CREATE TABLE outbox (id bigserial PRIMARY KEY, topic text, key bytea, value bytea)"""
BILLING_TABLES = """
CREATE TABLE invoices (id int, quantity int, created_at timestamptz DEFAULT clock_timestamp());
CREATE TABLE inbox (id int PRIMARY KEY)"""
INSERT_ORDER = "INSERT INTO orders VALUES (%s, %s)"
INSERT_INVOICE = "INSERT INTO invoices VALUES (%(id)s, %(quantity)s)"
INSERT_RECORD = "INSERT INTO outbox (topic, key, value) VALUES (%s, %s, %s)"
RELAY_ROWS = 1000
TAKE_RECORDS = f"""
DELETE FROM outbox WHERE id = ANY (ARRAY(SELECT id FROM outbox ORDER BY id LIMIT {RELAY_ROWS}))
RETURNING id, topic, key, value"""
POLL_SECONDS = 0.1
POOL_SIZE = 20


class Deployment(NamedTuple):
    """The resources of one shop and its consumer."""

    listener: socket.socket
    shop_url: str
    billing_url: str
    servers: str
    topic: str
    batch_size: int


async def serve_orders(place_order: Callable[..., Any], listener: socket.socket) -> None:
    app = FastAPI(exception_handlers={Exception: lambda _, error: Response(repr(error), 500)})
    app.put("/orders/{number}")(place_order)
    config = uvicorn.Config(app, log_level="warning", timeout_keep_alive=600)
    await uvicorn.Server(config).serve([listener])


def create_coordinator(name: str, url: str, servers: str) -> tuple[Coordinator, PostgreSQL, Kafka]:
    database = PostgreSQL(name, url)
    events = Kafka("events", servers, outbox=database, ordered=True)
    coordinator = Coordinator(
        url, cluster=name, participants=[database, events], settings=Settings(own_tasks=True)
    )
    with psycopg.connect(url) as connection:
        for statement in schema_statements(coordinator):
            connection.execute(statement)
    return coordinator, database, events


async def run_shop(deployment: Deployment) -> None:
    coordinator, shop, events = create_coordinator("shop", deployment.shop_url, deployment.servers)

    @coordinator.transactional
    async def place_order(number: int, quantity: int) -> None:
        await (await shop.connection()).execute(INSERT_ORDER, (number, quantity))
        order = {"id": number, "quantity": quantity}
        await events.send(deployment.topic, key=str(number), json=order)

    async with run_consumers(coordinator, relay=True):
        await serve_orders(place_order, deployment.listener)


async def run_billing(deployment: Deployment) -> None:
    _, _, url, servers, topic, batch_size = deployment
    coordinator, billing, events = create_coordinator("billing", url, servers)

    @events.consumer(topic, group=topic, value_type=dict, records_per_transaction=batch_size)
    async def bill(record: Any) -> None:
        await (await billing.connection()).execute(INSERT_INVOICE, record.value)

    await run_consumers(coordinator)


async def run_relay_by_hand(servers: str, url: str) -> None:
    async with (
        await psycopg.AsyncConnection.connect(url) as connection,
        AIOKafkaProducer(bootstrap_servers=servers, enable_idempotence=True) as producer,
    ):
        while True:
            rows = sorted(await (await connection.execute(TAKE_RECORDS)).fetchall())
            sent = [await producer.send(topic, value, key) for _, topic, key, value in rows]
            await asyncio.gather(*sent)
            await connection.commit()
            if len(rows) < RELAY_ROWS:
                await asyncio.sleep(POLL_SECONDS)


async def run_shop_by_hand(deployment: Deployment) -> None:
    pool = AsyncConnectionPool(deployment.shop_url, min_size=POOL_SIZE, open=False)

    async def place_order(number: int, quantity: int) -> None:
        value = json.dumps({"id": number, "quantity": quantity}).encode()
        async with pool.connection() as connection:
            await connection.execute(INSERT_ORDER, (number, quantity))
            await connection.execute(INSERT_RECORD, (deployment.topic, b"%d" % number, value))

    async with pool:
        await asyncio.gather(
            run_relay_by_hand(deployment.servers, deployment.shop_url),
            serve_orders(place_order, deployment.listener),
        )


async def run_billing_by_hand(deployment: Deployment) -> None:
    _, _, url, servers, topic, batch_size = deployment
    broker = KafkaBroker(servers, logger=None)
    is_batched = batch_size > 1
    options = {"batch": True, "max_records": batch_size} if is_batched else {}
    insert_ids = INSERT_INTO_INBOX("SELECT unnest(%s::int[])" if is_batched else "VALUES (%s)")

    @broker.subscriber(
        topic,
        group_id=topic,
        auto_offset_reset="earliest",
        ack_policy=AckPolicy.NACK_ON_ERROR,
        **options,
    )
    async def bill(body: Any) -> None:
        orders = {order["id"]: order for order in (body if is_batched else [body])}
        async with connection.transaction():
            new = await connection.execute(insert_ids, [list(orders) if is_batched else body["id"]])
            for (number,) in await new.fetchall():
                await connection.execute(INSERT_INVOICE, orders[number])

    async with await psycopg.AsyncConnection.connect(url, autocommit=True) as connection, broker:
        await broker.start()
        await asyncio.Event().wait()


IMPLEMENTATIONS = {
    "Syncpoint": (run_shop, run_billing),
    "by hand": (run_shop_by_hand, run_billing_by_hand),
}


def run_service(service: Callable[[Deployment], Any], deployment: Deployment) -> None:
    asyncio.run(service(deployment))
