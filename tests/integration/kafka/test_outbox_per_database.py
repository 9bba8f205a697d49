"""Each database of a service has its own outbox for one Kafka cluster."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator
from syncpoint.kafka import Kafka, Relay, run_consumers
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import crash_at
from tests.support.participants.kafka.outbox import (
    QUICK,
    check_exactly_once,
    create_outbox_table,
    until_published,
)
from tests.support.servers.postgres import gids, new_log
from tests.support.waiting import PATIENCE, until


class Regions:
    def __init__(self, urls, servers, log, **options):
        databases = {name: PostgreSQL(name, url, pool_size=5) for name, url in urls.items()}
        self.events = {
            name: Kafka(f"events-{name}", servers, outbox=database, **options)
            for name, database in databases.items()
        }
        participants = [*databases.values(), *self.events.values()]
        self.coordinator = Coordinator(
            log, cluster="shop", participants=participants, settings=QUICK
        )

    async def send(self, topic, value):
        async with self.coordinator.transaction(timeout=PATIENCE):
            for name, events in self.events.items():
                await events.send(topic, str(value), key=name)


@pytest.fixture
def urls(database, second_database):
    return {"us": create_outbox_table(database), "eu": create_outbox_table(second_database)}


async def check_published(urls, broker, topic, count):
    for url in urls.values():
        await until_published(url)
    sent = [(name, value) for name in urls for value in range(count)]
    await check_exactly_once(broker.bootstrap_servers, topic, sent)


@pytest.mark.parametrize("direct_rounds", [False, True])
async def test_relays_do_not_fence_each_other(urls, broker, topic, direct_rounds, caplog):
    shop = Regions(urls, broker.bootstrap_servers, "memory:", direct_rounds=direct_rounds)
    async with shop.coordinator, run_consumers(shop.coordinator, relay=True, round_interval=0):
        for value in range(20):
            await shop.send(topic, value)
            await asyncio.gather(*map(until_published, urls.values()))
        await check_published(urls, broker, topic, 20)
    assert "fenced" not in caplog.text.lower()


@pytest.mark.parametrize("point", ["decide:before", "decide:after", "commit:before"])
async def test_round_of_second_outbox_is_recovered(urls, postgres_server, broker, topic, point):
    """The brokers list its transaction for both participants."""
    log = new_log(postgres_server)
    crashing = Regions(urls, broker.bootstrap_servers, log)
    async with crashing.coordinator:
        await crashing.send(topic, 0)
        await until(lambda: not any(map(gids, urls.values())))
    await crashing.coordinator.open()
    async with crash_at(crashing.coordinator, point):
        await Relay(crashing.coordinator, crashing.events["eu"]).once()
    shop = Regions(urls, broker.bootstrap_servers, log)
    async with shop.coordinator, run_consumers(shop.coordinator, relay=True):
        await shop.send(topic, 1)
        await check_published(urls, broker, topic, 2)
        assert not await shop.coordinator._require_engine().log.incidents()
