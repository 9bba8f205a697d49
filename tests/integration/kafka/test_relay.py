"""The relay on a real broker: ordering, concurrent relays, outages and unpublishable rows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgspec
import psycopg
import pytest

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.kafka import Kafka, KafkaUnavailable, Relay
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.outbox.outbox import LOCK, PEEK
from syncpoint.participants.kafka.relay import rounds
from tests.support.participants.kafka.outbox import (
    QUICK,
    TABLE,
    Shop,
    check_exactly_once,
    check_late_commit_is_published,
    create_outbox_table,
    rows,
    running_relay,
    until_published,
)
from tests.support.participants.kafka.sending import time_out_waits_early, wait_for_markers
from tests.support.servers.kafka import new_topic, read_committed, read_written
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until


@pytest.fixture
async def shop(database: str, broker: Brokers) -> AsyncIterator[Shop]:
    shop = Shop(create_outbox_table(database), broker.bootstrap_servers)
    async with shop.coordinator:
        yield shop


async def test_relay_publishes_committed_rows_unchanged(shop: Shop, broker: Brokers) -> None:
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


async def test_relay_keeps_order_per_key(shop: Shop, broker: Brokers) -> None:
    topic = new_topic(broker, 3)
    sent = [(f"key-{number % 5}", number) for number in range(60)]
    for start in range(0, len(sent), 4):
        await shop.send(topic, sent[start : start + 4])
    assert await shop.relay(rows_max=7).once() == len(sent)
    await check_exactly_once(shop.servers, topic, sent)


async def test_relay_round_is_limited_by_bytes(
    shop: Shop, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "MAX_BYTES", 10)
    for size in (30, 4, 4, 4, 4):
        async with shop.coordinator.transaction():
            await shop.events.send(topic, bytes(size), b"")
    sizes: list[int] = []
    await Relay(shop.coordinator, shop.events, progress=sizes.append).once()
    assert sizes == [1, 3, 1]  # the oversized row is sent alone


async def test_concurrent_relays_publish_exactly_once(
    database: str, broker: Brokers, tmp_path: object
) -> None:
    create_outbox_table(database)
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
        running_relay(shops[0].relay(5)) as first,
        running_relay(shops[1].relay(5)),
    ):
        selling = [asyncio.create_task(sell(shops[n % 2], f"key-{n}")) for n in range(4)]
        await until(lambda: len(sent) >= 30)
        first.cancel()
        await asyncio.gather(*selling)
        await until_published(database)
    await check_exactly_once(broker.bootstrap_servers, topic, sent)


async def test_relay_lock_admits_one_relay_at_a_time(shop: Shop, topic: str) -> None:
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


@pytest.mark.long
async def test_relay_waits_for_unreachable_brokers(
    database: str, broker: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    time_out_waits_early(monkeypatch)
    settings = msgspec.structs.replace(QUICK, timeout=3.0)  # for a round without brokers
    shop = Shop(create_outbox_table(database), broker.bootstrap_servers, settings=settings)
    topic = new_topic(broker)
    sent = [("key", number) for number in range(6)]
    async with shop.coordinator, running_relay(shop.relay()):
        await shop.send(topic, sent[:2])
        await until_published(shop.database)
        await wait_for_markers(shop.servers)
        await asyncio.to_thread(broker.stop)
        await shop.send(topic, sent[2:4])  # senders are not blocked
        with pytest.raises(TransactionError, match="events"):
            async with asyncio.timeout(PATIENCE):
                while True:  # until this relay gets the lock
                    assert await shop.relay().once() == 0
        await asyncio.to_thread(broker.start)
        await shop.send(topic, sent[4:])
        await until_published(shop.database)
    await check_exactly_once(shop.servers, topic, sent)


async def test_unpublishable_row_blocks_only_its_topic(
    shop: Shop, topic: str, broker: Brokers, monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:  # fmt: skip
    monkeypatch.setattr(rounds, "INITIAL_ROW_BACKOFF", 60.0)
    narrow = new_topic(broker, max_message_bytes=1000)
    async with shop.coordinator.transaction():
        await shop.events.send(narrow, b"0", b"key")
        await shop.events.send(topic, b"0", b"key")
        await shop.events.send(narrow, bytes(5000), b"key")
        await shop.events.send(topic, b"1", b"key")
        await shop.events.send(narrow, b"1", b"key")
        await shop.events.send(topic, b"2", b"key")
    worker = shop.relay()
    async with asyncio.timeout(PATIENCE):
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


async def test_blocked_row_is_retried_until_fixed(
    shop: Shop, topic: str, broker: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "INITIAL_ROW_BACKOFF", 0.05)
    monkeypatch.setattr(rounds, "MAX_ROW_BACKOFF", 0.05)
    missing = f"{topic}-too"
    await shop.send(missing, [("key", 1), ("key", 2)])
    worker = shop.relay()
    async with running_relay(worker):
        await until(lambda: worker.held)
        assert "UNKNOWN_TOPIC_OR_PARTITION" in "".join(worker.held.values())
        await shop.send(missing, [("key", 3)])
        await shop.send(topic, [("key", 9)])
        await until(lambda: len(rows(shop.database)) <= 3)
        await asyncio.to_thread(broker.create_topic, missing)
        await until_published(shop.database)
        await until(lambda: not worker.held)
    await check_exactly_once(shop.servers, missing, [("key", 1), ("key", 2), ("key", 3)])


async def test_blocked_row_is_retried_without_other_rows(
    shop: Shop, topic: str, broker: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "INITIAL_ROW_BACKOFF", 0.0)
    narrow = new_topic(broker, max_message_bytes=1000)
    await shop.send(narrow, [("long" * 1000, 0), ("key", 1)])
    worker = shop.relay()
    async with asyncio.timeout(PATIENCE):
        assert await worker.once() == 0
        await shop.send(topic, [("key", 1), ("key", 2)])
        assert await worker.once() == 2
    assert len(await read_written(shop.servers, topic)) == 2  # none was aborted
    query(shop.database, f"DELETE FROM {TABLE} WHERE id = {rows(shop.database)[0]}")
    assert await worker.once() == 1
    assert not worker.held


async def test_single_pass_waits_for_briefly_unwritable_partition(
    shop: Shop, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "PARTITION_RETRY_SECONDS", 0.0)
    cluster = await shop.events._connect_cluster()
    send_request = cluster.request
    faults = [KafkaUnavailable("the leader is not ready")]

    async def fail_first_write(node, request, *rest):
        if request.name == "Produce" and faults:
            raise faults.pop()
        return await send_request(node, request, *rest)

    monkeypatch.setattr(cluster, "request", fail_first_write)
    await shop.send(topic, [("key", 1)])
    assert await shop.relay().once() == 1
    assert not faults


async def test_relay_names_row_with_missing_partition(shop: Shop, topic: str) -> None:
    async with shop.coordinator.transaction():
        await shop.events.send(topic, b"1", partition=7)
    worker = shop.relay()
    assert await worker.once() == 0
    assert ["no partition 7" in reason for reason in worker.held.values()] == [True]


async def test_relay_ignores_rows_of_other_participants(shop: Shop, topic: str) -> None:
    await shop.send(topic, [("key", 1), ("key", 2)])
    first, _ = rows(shop.database)
    query(shop.database, f"UPDATE {TABLE} SET participant = 'other' WHERE id = {first}")
    assert await shop.relay(rows_max=1).once() == 1  # nor are they in the way
    assert rows(shop.database) == [first]


async def test_relay_does_not_skip_late_commit(shop: Shop, topic: str) -> None:
    await check_late_commit_is_published(shop, topic)


def test_relay_query_uses_index(database: str) -> None:
    create_outbox_table(database)
    query(
        database,
        f"INSERT INTO {TABLE} (participant, topic) SELECT 'events', 't' "
        f"FROM generate_series(1, 20000); ANALYZE {TABLE}",
    )
    parameters = {"participant": "events", "topics": [], "ids": [], "rows": 500, "bytes": 10**6}
    parameters["floor"] = 0
    with psycopg.connect(database) as connection:
        plan = "\n".join(
            row[0] for row in connection.execute(f"EXPLAIN {PEEK}".encode(), parameters)
        )
    assert "Seq Scan" not in plan, plan


async def test_relay_rejects_invalid_use(shop: Shop) -> None:
    prepared = Kafka("events", shop.servers, mode="prepared")
    with pytest.raises(ConfigurationError, match="is in mode prepared: a relay is for mode outb"):
        Relay(shop.coordinator, prepared)
    with pytest.raises(ConfigurationError, match="events is not a participant of this coordin"):
        Relay(shop.coordinator, Shop(shop.database).events)
    with pytest.raises(ConfigurationError, match="rows_max is 0"):
        shop.relay(rows_max=0)
    await shop.coordinator.close()
    with pytest.raises(TransactionError, match="is not open"):
        await shop.relay().run()
