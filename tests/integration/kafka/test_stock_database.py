"""Kafka with a database that has `max_prepared_transactions = 0` and holds the decision log."""

from __future__ import annotations

import asyncio
import secrets

import pytest

from syncpoint import ConfigurationError, Coordinator, TransactionAborted
from syncpoint.coordinator.runtime import failpoint
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.postgres import PostgreSQL
from tests.integration.kafka.relay_crash import RelayCrashScenario
from tests.support.marks import long
from tests.support.participants.kafka.billing import Billing, check_resumes_at_failed_record
from tests.support.participants.kafka.outbox import (
    TABLE,
    Shop,
    check_exactly_once,
    check_late_commit_is_published,
    create_outbox_table,
    rows,
    running_relay,
    until_published,
)
from tests.support.participants.kafka.relay_process import RelayCrashPlan, RelayForkServer
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import query

# The first commit in one phase writes the intent, and the second removes it.
POINTS = [
    ("ask:after", 1),
    *(
        long(*point)
        for point in [
            ("one-phase:before", 1),
            ("one-phase:after", 1),
            ("sent", 1),
            ("prepare:after", 1),
            ("decide:before", 1),
            ("decide:after", 1),
            ("ask:before", 1),
            ("record-answer:before", 1),
            ("record-answer:after", 1),
            ("one-phase:before", 2),
            ("one-phase:after", 2),
        ]
    ),
]


@pytest.fixture
def log(stock_database: str) -> str:
    return f"{stock_database}?schema=log_{secrets.token_hex(4)}"


@pytest.fixture
def shop(stock_database: str, broker: Brokers, log: str) -> Shop:
    return Shop(create_outbox_table(stock_database), broker.bootstrap_servers, log=log)


@pytest.mark.parametrize(("point", "occurrence"), POINTS)
async def test_relay_crash_publishes_every_row_once(
    stock_database: str,
    broker: Brokers,
    topic: str,
    relays: RelayForkServer,
    log: str,
    point: str,
    occurrence: int,
) -> None:
    scenario = RelayCrashScenario(stock_database, broker, topic, relays, log)
    await scenario.kill_and_go_on(point, occurrence)


async def test_concurrent_relays_publish_exactly_once(shop: Shop, log: str, topic: str) -> None:
    other = Shop(shop.database, shop.servers, log=log)
    sent = [(f"key-{number % 3}", number) for number in range(30)]
    async with (
        shop.coordinator,
        other.coordinator,
        running_relay(shop.relay(2)),
        running_relay(other.relay(3)),
    ):
        for start in range(0, len(sent), 5):
            await shop.send(topic, sent[start : start + 5])
        await until_published(shop.database)
    await check_exactly_once(shop.servers, topic, sent)


async def test_relay_blocks_only_the_topic_of_an_unpublishable_row(shop: Shop, topic: str) -> None:
    async with shop.coordinator:
        await shop.send(topic, [("key", 1)])
        await shop.send(f"missing-{topic}", [("key", 2)])
        _, second = rows(shop.database)
        query(shop.database, f"UPDATE {TABLE} SET topic = 'not valid' WHERE id = {second}")
        await shop.send(topic, [("key", 3)])
        relay = shop.relay()
        assert await relay.once() == 2
    assert list(relay.held) == rows(shop.database) == [second]
    await check_exactly_once(shop.servers, topic, [("key", 1), ("key", 3)])


@pytest.mark.long
async def test_relay_does_not_skip_late_commit(shop: Shop, topic: str) -> None:
    async with shop.coordinator:
        await check_late_commit_is_published(shop, topic)


@pytest.mark.parametrize("change", ["created_at = now() - interval '2 days'", "key = 'other log'"])
async def test_relay_does_not_guess_the_outcome_of_a_batch(
    shop: Shop, log: str, topic: str, relays: RelayForkServer, change: str
) -> None:
    async with shop.coordinator:
        await shop.send(topic, [("key", 1)])
        # The intent exists at this point, whichever way its transaction committed.
        plan = RelayCrashPlan(database=shop.database, servers=shop.servers, log=log, point="sent")
        await asyncio.to_thread(relays.kill, plan)
        query(shop.database, f"UPDATE {TABLE} SET {change} WHERE id = 0")
        with pytest.raises(ConfigurationError, match="unknown whether it was published") as raised:
            await shop.relay().once()
        query(shop.database, str(raised.value).partition("then run ")[2].partition(". The")[0])
        assert await shop.relay().once() == 1
    await check_exactly_once(shop.servers, topic, [("key", 1)])


@pytest.mark.parametrize(
    ("point", "occurrence"),
    [
        ("one-phase:before", 1),
        long("prepare:before", 1),
        long("ask:before", 1),
        long("one-phase:before", 2),
    ],
)
async def test_cancelled_relay_leaves_no_batch_to_expire(
    shop: Shop, topic: str, point: str, occurrence: int
) -> None:
    reached = []

    def cancel_relay(name: str) -> None:
        reached.append(name)
        if name == point and reached.count(name) == occurrence:
            relay.cancel()

    async with shop.coordinator:
        await shop.send(topic, [("key", 1)])
        relay = asyncio.create_task(shop.relay().run())
        failpoint.install(cancel_relay)
        try:
            await asyncio.wait([relay])
        finally:
            failpoint.install(None)
        assert relay.cancelled()
        query(shop.database, f"UPDATE {TABLE} SET created_at = now() - interval '3 days'")
        await shop.relay().once()
    assert rows(shop.database) == []
    await check_exactly_once(shop.servers, topic, [("key", 1)])


async def test_consumer_commits_offsets_with_writes(
    stock_database: str, broker: Brokers, topic: str, log: str
) -> None:
    query(stock_database, "CREATE TABLE bill (note text)")
    billing = Billing(broker.bootstrap_servers, stock_database, log)
    async with billing.coordinator:
        await check_resumes_at_failed_record(broker.bootstrap_servers, topic, billing)


async def test_last_resource_with_write_is_final(
    stock_database: str, broker: Brokers, topic: str, log: str
) -> None:
    ledger = PostgreSQL("ledger", stock_database)
    events = Kafka("events", broker.bootstrap_servers, mode="last_resource")
    write, fix = "UPDATE account SET balance = 0", "mode='outbox' or mode='prepared'"
    async with Coordinator(log, cluster="shop", participants=[ledger, events]) as coordinator:
        with pytest.raises(ConfigurationError, match=fix):
            async with coordinator.transaction():
                await (await ledger.connection()).execute(write)
                await events.send(topic, b"never")
        with pytest.raises(TransactionAborted, match=fix) as raised:
            async with coordinator.transaction():
                await events.send(topic, b"never")
                await (await ledger.connection()).execute(write)
        assert not raised.value.retryable
        async with coordinator.transaction():
            await (await ledger.connection()).execute("SELECT * FROM account")
            await events.send(topic, b"after a read")
    records = await read_committed(broker.bootstrap_servers, topic)
    assert [record.value for record in records] == [b"after a read"]
    assert query(stock_database, "SELECT min(balance) FROM account") == [(100,)]
