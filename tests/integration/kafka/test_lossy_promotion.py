"""The relay and a consumer under `failover=follow`, after a promotion that loses commits."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from syncpoint import ConfigurationError, Coordinator
from syncpoint.kafka import Kafka, run_consumers
from tests.support.marks import long
from tests.support.participants.kafka.outbox import Shop, rows, running_relay, until_published
from tests.support.participants.postgres.following import (
    create_tables,
    follow_url,
    list_log_incidents,
    read_entries,
)
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.kafka import read_committed
from tests.support.servers.replicas import Standby, once_at_failpoint
from tests.support.waiting import until

BOTH_SERVERS = pytest.mark.parametrize("server", [0, 10], ids=["stock", "prepares"], indirect=True)


@pytest.fixture
def server(request):
    with PrivateServer(max_prepared_transactions=getattr(request, "param", 0)) as server:
        create_tables(server, Shop(server.url(), log=follow_url(server)).coordinator)
        yield server


@pytest.fixture
def standby(server):
    with closing(Standby(server)) as standby:
        yield standby


@pytest.fixture
def shop(server, broker):
    return Shop(server.url(), broker.bootstrap_servers, log=follow_url(server))


async def read_values(shop, topic):
    return [int(record.value) for record in await read_committed(shop.servers, topic)]


async def test_kafka_in_another_mode_is_rejected(server, broker):
    events = Kafka("events", broker.bootstrap_servers, mode="last_resource")
    with pytest.raises(ConfigurationError, match="not true of 'events'"):
        await Coordinator(follow_url(server), cluster="shop", participants=[events]).open()


@BOTH_SERVERS
async def test_relay_repeats_rows_and_a_lost_transaction_keeps_its_record(shop, standby, topic):
    async with shop.coordinator:
        await shop.send(topic, [("key", 1)])
        await asyncio.to_thread(standby.take)
        await shop.send(topic, [("key", 2)])
        await shop.relay().once()
    await asyncio.to_thread(standby.promote_in_place)
    async with shop.coordinator, running_relay(shop.relay()):
        await shop.send(topic, [("key", 3)])
        await until_published(shop.database)
        assert await list_log_incidents(shop.coordinator) == ["promoted"]
    assert await read_values(shop, topic) == [1, 2, 1, 3]


@BOTH_SERVERS
@pytest.mark.parametrize("point", [long("decide:before"), "record-answer:before"])
@pytest.mark.parametrize("later_rounds", [long(0), 3])
async def test_round_that_the_standby_has_in_part_loses_no_record(
    shop, standby, topic, point, later_rounds
):
    """Later rounds can reuse the transactional id, so that Kafka forgets this round's outcome."""
    async with shop.coordinator:
        await shop.send(topic, [("key", 1)])
        with once_at_failpoint(point, standby.take) as reached:
            await shop.relay().once()
        assert reached
        for _ in range(later_rounds):
            await shop.send(topic, [("key", 2)])
            await shop.relay().once()
    await asyncio.to_thread(standby.promote_in_place)
    async with shop.coordinator, running_relay(shop.relay()):
        await shop.send(topic, [("key", 3)])
        await until_published(shop.database)
        incidents = await shop.coordinator._require_engine().log.incidents()
    before = [1] + [2] * later_rounds
    assert await read_values(shop, topic) in ([*before, 3], [*before, 1, 3])
    if point == "record-answer:before":  # the log knows the round, so no repetition is silent
        is_repeated = (await read_values(shop, topic)).count(1) == 2
        assert is_repeated == any("may get them twice" in each.evidence for each in incidents)


async def test_consumer_handles_lost_records_again_and_writes_each_once(shop, standby, topic):
    handled = []

    @shop.events.consumer(topic, group=topic)
    async def bill(record):
        handled.append(int(record.value))
        connection = await shop.ledger.connection()
        await connection.execute("INSERT INTO entry VALUES (%s)", (record.value.decode(),))

    async def publish(value):
        await shop.send(topic, [("key", value)])
        await shop.relay().once()
        await until(lambda: str(value) in read_entries(standby._origin))

    async with run_consumers(shop.coordinator):
        await publish(1)
        assert not rows(shop.database)
        await asyncio.to_thread(standby.take)
        await publish(2)
    await asyncio.to_thread(standby.promote_in_place)
    assert read_entries(standby) == ["1"]
    async with run_consumers(shop.coordinator):
        await until(lambda: read_entries(standby) == ["1", "2"])
    assert handled == [1, 2, 2]
