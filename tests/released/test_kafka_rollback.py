"""After a rollback, 0.9.0 alone finishes the Kafka work of a crash of the present code."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from syncpoint import Coordinator
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import crash_at
from tests.released.processes import Process
from tests.support.participants.kafka.outbox import (
    Shop,
    check_exactly_once,
    create_outbox_table,
    until_published,
)
from tests.support.servers.kafka import stable_offset_lag
from tests.support.servers.postgres import gids, new_log, query
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.long

INSERT = "INSERT INTO entry (note) VALUES (%s)"
SERVICE = f"""
import asyncio, sys
from syncpoint import Coordinator
from syncpoint.kafka import Kafka, Relay
from syncpoint.postgres import PostgreSQL

log, database, servers, topic, mode = sys.argv[1:]
ledger = PostgreSQL("ledger", database)
events = Kafka("events", servers, mode=mode, outbox=ledger if mode == "outbox" else None)
shop = Coordinator(log, cluster="shop", participants=[ledger, events])

async def main():
    async with shop:
        async with shop.transaction(timeout={PATIENCE}):
            await (await ledger.connection()).execute({INSERT!r}, ("after",))
            await events.send(topic, b"1", key=b"after")
        await (Relay(shop, events).run() if mode == "outbox" else asyncio.Event().wait())

asyncio.run(main())
"""
"""Commits one more record, and keeps running. Only its background recovery finishes older work."""


@pytest.fixture
def log(postgres_server) -> str:
    return new_log(postgres_server)


@pytest.fixture
def start_release(v0_9_0: Path, log, broker, topic, tmp_path) -> Callable[[str, str], Process]:
    def start(database: str, mode: str) -> Process:
        arguments = "-c", SERVICE, log, database, broker.bootstrap_servers, topic, mode
        return Process(v0_9_0, *arguments, cwd=tmp_path, variables={})

    return start


def read_notes(database: str) -> list[str]:
    return sorted(note for (note,) in query(database, "SELECT note FROM entry"))


@pytest.mark.parametrize(
    ("mode", "point", "is_committed"),
    [
        ("prepared", "decide:before", False),
        ("prepared", "decide:after", True),
        ("last_resource", "ask:before", False),
        ("last_resource", "ask:after", True),
    ],
)
async def test_release_finishes_kafka_transaction(
    start_release, log, database, broker, topic, mode, point, is_committed
):
    servers = broker.bootstrap_servers
    ledger = PostgreSQL("ledger", database)
    events = Kafka("events", servers, mode=mode)
    shop = Coordinator(log, cluster="shop", participants=[ledger, events])
    await shop.open()
    async with crash_at(shop, point), shop.transaction(timeout=PATIENCE):
        await (await ledger.connection()).execute(INSERT, ("before",))
        await events.send(topic, b"1", key=b"before")
    assert gids(database)
    assert point == "ask:after" or await stable_offset_lag(servers, topic)

    expected = ["after", "before"] if is_committed else ["after"]
    with start_release(database, mode):
        await until(lambda: "after" in read_notes(database) and not gids(database))
        await check_exactly_once(servers, topic, [(key, 1) for key in expected])
    assert read_notes(database) == expected


@pytest.mark.parametrize("point", ["ask:before", "ask:after"])
@pytest.mark.parametrize("server", ["database", "stock_database"])
async def test_relay_of_release_publishes_interrupted_batch_once(
    request, start_release, log, broker, topic, server, point
):
    database = create_outbox_table(request.getfixturevalue(server))
    shop = Shop(database, broker.bootstrap_servers, log=log)
    await shop.coordinator.open()
    await shop.send(topic, [("before", 1), ("before", 2)])
    async with crash_at(shop.coordinator, point):
        await shop.relay().once()

    with start_release(database, "outbox"):
        await until(lambda: read_notes(database))
        await until_published(database)
        await check_exactly_once(shop.servers, topic, [("before", 1), ("before", 2), ("after", 1)])
