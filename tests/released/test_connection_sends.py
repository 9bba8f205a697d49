"""A relay of 0.9.0 publishes the rows of `send(connection=...)`."""

from __future__ import annotations

import asyncio

import asyncpg
import psycopg
import pytest
from sqlalchemy import NullPool, create_engine, make_url
from sqlalchemy.orm import Session

from tests.released import versions
from tests.support.marks import long
from tests.support.participants.kafka.outbox import Shop, rows
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import new_log, query
from tests.support.waiting import PATIENCE

RELAY = """
import asyncio, sys
from syncpoint import Coordinator
from syncpoint.kafka import Kafka, Relay
from syncpoint.postgres import PostgreSQL

log, database, servers, ordered = sys.argv[1:]
ledger = PostgreSQL("ledger", database)
events = Kafka("events", servers, mode="outbox", outbox=ledger, ordered=ordered == "True")
shop = Coordinator(log, cluster="shop", participants=[ledger, events])

async def main():
    await events.outbox.create()
    async with shop:
        await Relay(shop, events).once()

asyncio.run(main())
"""
EVERY_BYTE = bytes(range(256))
HEADERS = [("größe", EVERY_BYTE), ("none", None)]


@pytest.mark.parametrize("ordered", [True, long(False)])
async def test_released_relay_publishes_records_sent_with_a_connection(
    v0_9_0, postgres_server, stock_database, broker, topic, tmp_path, ordered
):
    log = new_log(postgres_server)
    shop = Shop(stock_database, broker.bootstrap_servers, log=log, ordered=ordered)
    events = shop.events
    fields = {"key": EVERY_BYTE, "headers": HEADERS}

    async def run_release():
        program = "-c", RELAY, log, shop.database, shop.servers, str(ordered)
        await asyncio.to_thread(versions.run, v0_9_0, *program, cwd=tmp_path)

    def send_in_session():
        url = make_url(shop.database).set(drivername="postgresql+psycopg2")
        with Session(create_engine(url, poolclass=NullPool)) as session, session.begin():
            events.blocking.send(topic, json=[1], connection=session, **fields)

    query(shop.database, "DROP TABLE IF EXISTS syncpoint_outbox")
    await run_release()  # creates the release's own table
    async with await psycopg.AsyncConnection.connect(shop.database) as connection:
        await events.send(topic, b"rolled back", connection=connection, **fields)
        await connection.rollback()
        await events.send(topic, EVERY_BYTE, connection=connection, **fields)
    async with (
        asyncpg.create_pool(shop.database, min_size=1) as pool,
        pool.acquire() as connection,
        connection.transaction(),
    ):
        await events.send(topic, None, connection=connection, **fields)
    await asyncio.to_thread(send_in_session)
    async with shop.coordinator, shop.coordinator.transaction(timeout=PATIENCE):
        await events.send(topic, b"global", connection=await shop.ledger.connection(), **fields)
    assert len(rows(shop.database)) == 4

    await run_release()

    records = await read_committed(shop.servers, topic)
    assert [(each.key, each.value, list(each.headers)) for each in records] == [
        (EVERY_BYTE, value, HEADERS) for value in (EVERY_BYTE, None, b"[1]", b"global")
    ]
    assert not rows(shop.database)
