"""A shop with its relay, and a billing consumer, written with Syncpoint. A release runs it too."""

from __future__ import annotations

from typing import Any

import psycopg

from benchmarks.whole_path.application import (
    INSERT_INVOICE,
    INSERT_ORDER,
    Resources,
    create_pool,
    run_service,
    serve_orders,
)
from syncpoint import Coordinator
from syncpoint.kafka import Kafka, run_consumers
from syncpoint.postgres import PostgreSQL
from syncpoint.schema import schema_statements


def create_coordinator(
    name: str, url: str, servers: str, **options: Any
) -> tuple[Coordinator, PostgreSQL, Kafka]:
    database = PostgreSQL(name, url)
    events = Kafka("events", servers, outbox=database, **options)
    coordinator = Coordinator(url, cluster=name, participants=[database, events])
    with psycopg.connect(url) as connection:
        for statement in schema_statements(coordinator):
            connection.execute(statement)
    return coordinator, database, events


async def run_shop(resources: Resources) -> None:
    coordinator, shop, events = create_coordinator("shop", resources.shop_url, resources.servers)

    @coordinator.transactional
    async def place_order(number: int, quantity: int) -> None:
        await (await shop.connection()).execute(INSERT_ORDER, (number, quantity))
        order = {"id": number, "quantity": quantity}
        await events.send(resources.topic, key=str(number), json=order)

    async with run_consumers(coordinator, relay=True):
        await serve_orders(place_order, resources)


async def run_direct_shop(resources: Resources) -> None:
    """Use direct rounds, and send on a connection of the baseline's pool."""
    _, url, _, servers, topic, _ = resources
    coordinator, _, events = create_coordinator("shop", url, servers, direct_rounds=True)
    pool = create_pool(resources)

    async def place_order(number: int, quantity: int) -> None:
        order = {"id": number, "quantity": quantity}
        async with pool.connection() as connection:
            await connection.execute(INSERT_ORDER, (number, quantity))
            await events.send(topic, key=str(number), json=order, connection=connection)

    async with pool, run_consumers(coordinator, relay=True):
        await serve_orders(place_order, resources)


async def run_billing(resources: Resources) -> None:
    _, _, url, servers, topic, batch_size = resources
    coordinator, billing, events = create_coordinator("billing", url, servers)

    @events.consumer(topic, group=topic, value_type=dict, records_per_transaction=batch_size)
    async def bill(record: Any) -> None:
        await (await billing.connection()).execute(INSERT_INVOICE, record.value)

    await run_consumers(coordinator)


if __name__ == "__main__":
    run_service(shop=run_shop, direct_shop=run_direct_shop, billing=run_billing)
