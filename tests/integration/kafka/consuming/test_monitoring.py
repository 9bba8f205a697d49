"""Lag, dead letters, and stopped or stuck consumers reach the overview and the metrics."""

from __future__ import annotations

import asyncio
import math
import os
import re
import socket

import pytest
from aiokafka import AIOKafkaProducer

from syncpoint import Coordinator
from syncpoint._operations.admin import consumer_watch
from syncpoint._operations.admin.consumer_watch import ConsumerWatch
from syncpoint._operations.admin.due import describe_due
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.kafka import PositionLost
from syncpoint.participants.kafka.consumer import reports, status
from tests.support.marks import long
from tests.support.operations.server_app import ServerHarness
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.waiting import until


def insert_positions(orders, offset=0):
    orders.query(
        f"INSERT INTO syncpoint_position SELECT 'events', '{orders.group}', '{orders.topic}', "
        f"number, 1, {offset}, '' FROM generate_series(0, {orders.partitions - 1}) AS number"
    )


async def read_group(orders):
    (group,) = await status.read_groups(ConsumingService(orders).events)
    return group


async def test_lag_counts_only_committed_records(orders):
    async def read_lag_at(end):
        async def has_reached_end():
            return (await read_group(orders)).partitions[0].end_offset == end

        await until(has_reached_end)
        return (await read_group(orders)).lag

    insert_positions(orders)
    options = {"bootstrap_servers": orders.servers, "transactional_id": orders.topic}
    async with AIOKafkaProducer(**options) as producer:
        await producer.begin_transaction()
        for _ in range(3):  # more than the first fetch returns
            await producer.send_and_wait(orders.topic, os.urandom(20_000))
        assert await read_lag_at(0) == 0
        await producer.abort_transaction()
        assert await read_lag_at(4) == 0
        async with producer.transaction():
            await producer.send(orders.topic, b"1")
            await producer.send(orders.topic, b"2")
    for offset, lag in [(0, 2), (5, 1), (6, 0)]:
        orders.query(f"UPDATE syncpoint_position SET next_offset = {offset}")
        assert await read_lag_at(7) == lag


async def test_old_records_are_overdue_only_if_their_partition_stands_still(orders, monkeypatch):
    monkeypatch.setattr(consumer_watch, "STANDSTILL_SECONDS", 0.01)
    insert_positions(orders)
    orders.query("UPDATE syncpoint_position SET failed_offset = 0, failure = 'KeyError'")
    await orders.produce(range(4), timestamp_ms=now_ms() - 3 * 86_400_000)
    watch = ConsumerWatch(ConsumingService(orders).coordinator)
    lag, letters = await watch.measure_conclusively()
    assert (lag.overdue, letters.overdue) == (True, False)
    assert describe_due(lag).startswith(f"4 records of events/{orders.group} are due")
    assert describe_due(lag).endswith(f": {orders.topic}/0 at offset 0 fails with KeyError")
    orders.query("UPDATE syncpoint_position SET next_offset = 1")
    lag, _ = await watch.measure_conclusively()
    assert (lag.count, lag.overdue, lag.failure) == (3, False, "")


@pytest.mark.parametrize(
    ("change", "problem"),
    [("next_offset = 9", "no longer has the group's offset"), ("topic = 'gone'", "does not exist")],
)
async def test_lag_of_an_invalid_position_is_unknown(orders, change, problem):
    await orders.produce([0])
    insert_positions(orders)
    orders.query(f"UPDATE syncpoint_position SET {change}")
    group = await read_group(orders)
    assert group.lag is None
    assert problem in group.problem


async def test_positions_are_listed_while_kafka_hangs(orders, monkeypatch):
    monkeypatch.setattr(status, "KAFKA_TIMEOUT", 0.2)  # timing: the server never responds
    insert_positions(orders, 7)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        orders.servers = f"127.0.0.1:{silent.getsockname()[1]}"
        group = await read_group(orders)
    assert (group.partitions[0].offset, group.lag) == (7, None)
    assert "did not respond" in group.problem


async def test_unreadable_tables_are_due_work_only_after_they_had_groups(orders):
    insert_positions(orders)
    coordinator = ConsumingService(orders).coordinator
    watch = ConsumerWatch(coordinator)
    await watch.measure()
    orders.query("ALTER TABLE syncpoint_position DROP failure")
    (unknown,) = await watch.measure_conclusively()
    assert (unknown.count, watch.groups, list(watch.unreadable)) == (None, [], ["events"])
    assert await ConsumerWatch(coordinator).measure_conclusively() == []
    orders.query("DROP TABLE syncpoint_position, syncpoint_dead_letter")
    assert (await watch.measure_conclusively(), watch.unreadable) == ([], {})


@pytest.mark.parametrize(("partitions", "letters"), [(3, 10), long(200, 100_000)])
async def test_group_sums_its_partitions_and_dead_letters(
    broker, stock_database, partitions, letters
):
    orders = ConsumedTopic(broker, stock_database, partitions)
    insert_positions(orders)
    await orders.produce(range(5 * partitions))
    orders.query(
        "INSERT INTO syncpoint_dead_letter (participant, group_id, topic, partition, "
        f"record_offset, error_type, error) SELECT 'events', '{orders.group}', 'orders', 0, "
        f"number, 'KeyError', repeat('x', 500) FROM generate_series(1, {letters}) AS number"
    )
    group = await read_group(orders)
    assert (group.lag, group.dead_letters) == (5 * partitions, letters)
    events = ConsumingService(orders).events
    page = await status.list_dead_letters(events, orders.group, letters - 3, 2)
    assert [letter.offset for letter in page] == [letters - 2, letters - 1]


@pytest.fixture
async def expect_alerts(orders, tmp_path):
    """A function that waits for another member's consumer alerts, and checks their metric."""
    async with Coordinator(orders.log, cluster="shop") as coordinator:
        harness = ServerHarness(tmp_path, coordinator, per_second=1e6)
        client = harness.client(harness.token(Role.READER))
        texts = {}

        async def has_alerts(states):
            await harness.poll()
            alerts = (await client.get("/api/v1/overview")).json()["alerts"]
            texts.clear()
            texts.update({x["name"]: x["text"] for x in alerts if orders.group in x["text"]})
            return list(texts) == [f"consumer {state}" for state in states]

        async def expect(*states):
            await until(lambda: has_alerts(states))
            metrics = (await client.get("/metrics")).text
            series = rf'consumer_failing{{name="events/{orders.group}",state="(\w+)"}} 1'
            assert tuple(re.findall(series, metrics)) == states
            page = (await client.get("/consumers")).text
            assert ("Stopped or stuck" in page) == bool(states)
            assert "card number" not in page
            return "".join(texts.values())

        yield expect


@pytest.mark.parametrize("mode", ["outbox", long("last_resource")])
async def test_stopped_or_stuck_consumer_is_a_problem_until_it_recovers(
    orders, expect_alerts, monkeypatch, mode
):
    monkeypatch.setattr(reports, "STUCK_SECONDS", 0.1)
    is_fixed = asyncio.Event()

    async def handle(record):
        if not is_fixed.is_set():
            raise KeyError("card number")

    await orders.produce([0])
    async with ConsumingService(orders, mode=mode) as service:
        with pytest.raises(KeyError):
            await service.run_until_error(handle)
        assert "KeyError, at offset 0" in await expect_alerts("stopped")
        async with service.running(handle, attempts=math.inf):
            assert "/0 keeps failing with KeyError" in await expect_alerts("stuck")
            is_fixed.set()
            await expect_alerts()


async def test_lost_position_is_a_problem(orders, service, expect_alerts):
    insert_positions(orders, 9)
    with pytest.raises(PositionLost):
        await service.run_until_error()
    assert (await expect_alerts("stopped")).endswith("is stopped: PositionLost")
