"""An outbox table of 0.7.0 keeps its rows when it is migrated for ordered writers."""

from __future__ import annotations

import asyncio

import pytest

from tests.released import versions
from tests.support.marks import long
from tests.support.participants.kafka.outbox import Shop, check_exactly_once
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import new_log
from tests.support.waiting import PATIENCE

SERVICE = f"""
import asyncio, sys
from syncpoint import Coordinator
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL

log, database, servers, topic, value = sys.argv[1:]
ledger = PostgreSQL("ledger", database)
events = Kafka("events", servers, mode="outbox", outbox=ledger)
shop = Coordinator(log, cluster="shop", participants=[ledger, events])

async def main():
    await events.outbox.create()
    async with shop:
        async with shop.transaction(timeout={PATIENCE}):
            await events.send(topic, value.encode(), key=b"key")

asyncio.run(main())
"""


@pytest.mark.parametrize("server", ["stock_database", long("database")])
async def test_row_of_0_7_0_is_published_first_after_migration(
    request, v0_7_0, postgres_server, second_database, broker, topic, tmp_path, server
):
    log = new_log(postgres_server)
    database = request.getfixturevalue(server)
    shop = Shop(database, broker.bootstrap_servers, log=log, other=second_database)

    async def run_release(*arguments):
        program = "-c", SERVICE, log, shop.database, shop.servers, topic, *arguments
        await asyncio.to_thread(versions.run, v0_7_0, *program, cwd=tmp_path)

    await run_release("1")
    assert await shop.events._outbox.create()
    async with shop.coordinator:
        await shop.send(topic, [("key", 2), ("key", 3)])
        assert await shop.relay().once() == 3
    await check_exactly_once(shop.servers, topic, [("key", value) for value in range(1, 4)])
    assert not any(record.headers for record in await read_committed(shop.servers, topic))
