"""A relay of 0.9.0 and a current one take over from each other."""

from __future__ import annotations

import psycopg
import pytest

from syncpoint.kafka import Relay
from tests.released.processes import Process
from tests.support.participants.kafka.outbox import (
    Shop,
    check_exactly_once,
    create_outbox_table,
    running_relay,
    until_published,
)
from tests.support.servers.postgres import new_log

RELAY = """
import asyncio, sys
from syncpoint import Coordinator
from syncpoint.kafka import Kafka, Relay
from syncpoint.postgres import PostgreSQL

log, database, servers = sys.argv[1:]
ledger = PostgreSQL("ledger", database)
events = Kafka("events", servers, mode="outbox", outbox=ledger)

async def main():
    async with Coordinator(log, cluster="shop", participants=[ledger, events]) as shop:
        await Relay(shop, events).run()

asyncio.run(main())
"""


@pytest.mark.long
@pytest.mark.parametrize("server", ["stock_database", "database"])
async def test_relays_of_two_releases_publish_once_and_in_order(
    request, v0_9_0, postgres_server, broker, topic, tmp_path, server
):
    log = new_log(postgres_server)
    database = create_outbox_table(request.getfixturevalue(server))
    shop = Shop(database, broker.bootstrap_servers, log=log)
    program = "-c", RELAY, log, database, shop.servers
    sent = []

    async def send(connection, count):
        async with connection.transaction():
            for _ in range(count):
                await shop.events.send(topic, b"%d" % len(sent), b"key", connection=connection)
                sent.append(("key", len(sent)))

    async def publish(connection):
        for _ in range(5):
            await send(connection, 20)
        await until_published(database)

    async with shop.coordinator, await psycopg.AsyncConnection.connect(database) as connection:
        with Process(v0_9_0, *program, cwd=tmp_path, variables={}):
            await publish(connection)
            async with running_relay(Relay(shop.coordinator, shop.events)):
                await publish(connection)
            await publish(connection)
            await send(connection, 2000)
        async with running_relay(Relay(shop.coordinator, shop.events)):
            await publish(connection)
    await check_exactly_once(shop.servers, topic, sent)
