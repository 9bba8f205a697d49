"""The relay on a real broker: ordering, concurrent relays, outages and unpublishable rows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgspec
import psycopg
import pytest

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.kafka import Kafka, Relay
from syncpoint.participants.kafka import relay
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.outbox_table import LOCK, TAKE
from tests.support.kafka import new_topic, read_committed
from tests.support.kafka_sending import settled, tell_early
from tests.support.outbox import (
    QUICK,
    SECONDS_MAX,
    TABLE,
    Shop,
    check_exactly_once,
    make_table,
    rows,
    until_published,
    working,
)
from tests.support.postgres import query


@pytest.fixture
async def shop(database: str, broker: Brokers) -> AsyncIterator[Shop]:
    shop = Shop(make_table(database), broker.bootstrap_servers)
    async with shop.coordinator:
        yield shop


async def test_readers_get_what_was_committed_as_it_was_sent(shop: Shop, broker: Brokers) -> None:
    topic = new_topic(broker, 3)
    headers = [("a", b"1"), ("b", None), ("a", b"\0")]
    async with shop.coordinator.transaction():
        await shop.events.send(topic, b"first", b"k", 2, 1_700_000_000_000, headers)
        await shop.events.send(topic, None, b"k", 2)
    with pytest.raises(ZeroDivisionError):
        async with shop.coordinator.transaction():
            await shop.events.send(topic, b"never")
            _ = 1 // 0
    assert await shop.relay().once() == 2
    first, second = await read_committed(shop.servers, topic)
    assert (first.partition, first.key, first.value) == (2, b"k", b"first")
    assert (first.timestamp, list(first.headers)) == (1_700_000_000_000, headers)
    assert (second.partition, second.value, list(second.headers)) == (2, None, [])
    assert rows(shop.database) == []
    assert await shop.relay().once() == 0


async def test_the_order_of_a_key_is_that_of_its_sends(shop: Shop, broker: Brokers) -> None:
    topic = new_topic(broker, 3)
    sent = [(f"key-{number % 5}", number) for number in range(60)]
    for start in range(0, len(sent), 4):
        await shop.send(topic, sent[start : start + 4])
    assert await shop.relay(rows_max=7).once() == len(sent)
    await check_exactly_once(shop.servers, topic, sent)


async def test_a_round_is_bounded_by_bytes_too(
    shop: Shop, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "MAX_BYTES", 10)
    for size in (30, 4, 4, 4, 4):
        async with shop.coordinator.transaction():
            await shop.events.send(topic, bytes(size), b"")
    sizes: list[int] = []
    await Relay(shop.coordinator, shop.events, progress=sizes.append).once()
    assert sizes == [1, 3, 1]  # the oversized row is sent alone


async def test_relays_beside_each_other_double_nothing_and_lose_nothing(
    database: str, broker: Brokers, tmp_path: object
) -> None:
    make_table(database)
    topic, log = new_topic(broker, 3), f"sqlite:///{tmp_path}/log.db"
    shops = [Shop(database, broker.bootstrap_servers, log=log) for _ in range(2)]
    sent: list[tuple[str, int]] = []

    async def sell(shop: Shop, key: str) -> None:
        for number in range(20):
            await shop.send(topic, [(key, number)])
            sent.append((key, number))

    async with (
        shops[0].coordinator,
        shops[1].coordinator,
        working(shops[0].relay(5)) as first,
        working(shops[1].relay(5)),
    ):
        selling = [asyncio.create_task(sell(shops[n % 2], f"key-{n}")) for n in range(4)]
        while len(sent) < 30:
            await asyncio.sleep(0.01)
        first.cancel()
        await asyncio.gather(*selling)
        await until_published(database)
    await check_exactly_once(broker.bootstrap_servers, topic, sent)


async def test_one_at_a_time_publishes_and_the_next_takes_over(shop: Shop, topic: str) -> None:
    await shop.send(topic, [("key", 1)])
    parameters = {"participant": "events"}
    with psycopg.connect(shop.database) as other:
        assert other.execute(LOCK, parameters).fetchall() == [(True,)]
        assert await shop.relay().once() == 0
        other.execute("PREPARE TRANSACTION 'a relay that was killed'")
    with psycopg.connect(shop.database, autocommit=True) as operator:
        assert await shop.relay().once() == 0
        operator.execute("ROLLBACK PREPARED 'a relay that was killed'")
    with psycopg.connect(shop.database) as other:
        assert other.execute(LOCK, {"participant": "another"}).fetchall() == [(True,)]
        assert await shop.relay().once() == 1


async def test_brokers_that_are_away_are_waited_for(
    database: str, broker: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    tell_early(monkeypatch)
    settings = msgspec.structs.replace(QUICK, timeout=3.0)  # for a round without brokers
    shop = Shop(make_table(database), broker.bootstrap_servers, settings=settings)
    topic = new_topic(broker)
    sent = [("key", number) for number in range(6)]
    async with shop.coordinator, working(shop.relay()):
        await shop.send(topic, sent[:2])
        await until_published(shop.database)
        await settled(shop.servers)
        await asyncio.to_thread(broker.stop)
        await shop.send(topic, sent[2:4])  # senders are not blocked
        with pytest.raises(TransactionError, match="events"):
            async with asyncio.timeout(SECONDS_MAX):
                while True:  # until this relay gets the lock
                    assert await shop.relay().once() == 0
        await asyncio.to_thread(broker.start)
        await shop.send(topic, sent[4:])
        await until_published(shop.database)
    await check_exactly_once(shop.servers, topic, sent)


async def test_a_row_that_cannot_go_holds_its_topic_and_no_other(
    shop: Shop, topic: str, broker: Brokers, monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    monkeypatch.setattr(relay, "INITIAL_ROW_BACKOFF", 60.0)
    narrow = new_topic(broker, max_message_bytes=1000)
    async with shop.coordinator.transaction():
        await shop.events.send(narrow, b"0", b"key")
        await shop.events.send(topic, b"0", b"key")
        await shop.events.send(narrow, bytes(5000), b"key")
        await shop.events.send(topic, b"1", b"key")
        await shop.events.send(narrow, b"1", b"key")
        await shop.events.send(topic, b"2", b"key")
    worker = shop.relay()
    async with asyncio.timeout(SECONDS_MAX):
        assert await worker.once() == 4
    first = query(shop.database, f"SELECT min(id) FROM {TABLE}")[0][0]
    ((held, reason),) = worker.held.items()
    assert held == first and "max.message.bytes" in reason
    warned = [record.getMessage() for record in caplog.records if record.name == "syncpoint.relay"]
    assert len(warned) == 1 and f"row {first} of {TABLE} cannot be published" in warned[0]
    await check_exactly_once(shop.servers, topic, [("key", number) for number in range(3)])
    await check_exactly_once(shop.servers, narrow, [("key", 0)])
    query(shop.database, f"DELETE FROM {TABLE} WHERE id = {first}")
    assert await shop.relay().once() == 1
    await check_exactly_once(shop.servers, narrow, [("key", 0), ("key", 1)])


async def test_a_held_row_is_tried_again_until_the_cause_is_mended(
    shop: Shop, topic: str, broker: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "INITIAL_ROW_BACKOFF", 0.05)
    monkeypatch.setattr(relay, "MAX_ROW_BACKOFF", 0.05)
    missing = f"{topic}-too"
    await shop.send(missing, [("key", 1), ("key", 2)])
    worker = shop.relay()
    async with working(worker), asyncio.timeout(SECONDS_MAX):
        while not worker.held:
            await asyncio.sleep(0.01)
        assert "UNKNOWN_TOPIC_OR_PARTITION" in "".join(worker.held.values())
        await shop.send(missing, [("key", 3)])
        await shop.send(topic, [("key", 9)])
        while len(rows(shop.database)) > 3:
            await asyncio.sleep(0.01)
        await asyncio.to_thread(broker.create_topic, missing)
        await until_published(shop.database)
        while worker.held:
            await asyncio.sleep(0.01)
    await check_exactly_once(shop.servers, missing, [("key", 1), ("key", 2), ("key", 3)])


async def test_a_partition_that_is_not_there_names_its_row(shop: Shop, topic: str) -> None:
    async with shop.coordinator.transaction():
        await shop.events.send(topic, b"1", partition=7)
    worker = shop.relay()
    assert await worker.once() == 0
    assert ["no partition 7" in reason for reason in worker.held.values()] == [True]


async def test_rows_of_another_participant_are_left_alone(shop: Shop, topic: str) -> None:
    await shop.send(topic, [("key", 1), ("key", 2)])
    query(shop.database, f"UPDATE {TABLE} SET participant = 'other' WHERE id = 1")
    assert await shop.relay(rows_max=1).once() == 1  # nor are they in the way
    assert rows(shop.database) == [1]


async def test_a_transaction_that_commits_late_is_not_passed_over(shop: Shop, topic: str) -> None:
    started, may_continue = asyncio.Event(), asyncio.Event()

    async def slow() -> None:
        async with shop.coordinator.transaction():
            await shop.events.send(topic, b"1", b"slow")
            started.set()
            await may_continue.wait()

    task = asyncio.create_task(slow())
    await started.wait()
    await shop.send(topic, [("quick", 2)])
    worker = shop.relay()
    assert await worker.once() == 1
    may_continue.set()
    await task
    assert await worker.once() == 1
    await check_exactly_once(shop.servers, topic, [("slow", 1), ("quick", 2)])


def test_the_first_rows_are_found_by_the_index(database: str) -> None:
    make_table(database)
    query(
        database,
        f"INSERT INTO {TABLE} (participant, topic) SELECT 'events', 't' "
        f"FROM generate_series(1, 20000); ANALYZE {TABLE}",
    )
    parameters = {"participant": "events", "topics": [], "ids": [], "rows": 500, "bytes": 10**6}
    with psycopg.connect(database) as connection:
        plan = "\n".join(
            row[0] for row in connection.execute(f"EXPLAIN {TAKE}".encode(), parameters)
        )
    assert "Seq Scan" not in plan, plan


async def test_what_cannot_be_relayed_is_refused(shop: Shop) -> None:
    prepared = Kafka("events", shop.servers)
    with pytest.raises(ConfigurationError, match="is in mode prepared: a relay is for mode outb"):
        Relay(shop.coordinator, prepared)
    with pytest.raises(ConfigurationError, match="events is not a participant of this coordin"):
        Relay(shop.coordinator, Shop(shop.database).events)
    with pytest.raises(ConfigurationError, match="rows_max is 0"):
        shop.relay(rows_max=0)
    await shop.coordinator.close()
    with pytest.raises(TransactionError, match="is not open"):
        await shop.relay().run()
