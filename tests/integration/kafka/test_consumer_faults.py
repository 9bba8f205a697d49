"""A consumer continues through temporary failures, slow handlers and unusual records."""

from __future__ import annotations

import asyncio
import re
import struct
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import psycopg
import pytest
from aiokafka import AIOKafkaProducer, ConsumerRecord
from aiokafka.errors import KafkaConnectionError

from syncpoint.adapter import require_transaction
from syncpoint.coordinator.errors import OutcomeUnknown, TransactionAborted
from syncpoint.participants.kafka.consumer import partitions
from syncpoint.participants.kafka.embedded import Brokers
from tests.support.participants.kafka.billing import Billing, notes, publish, running
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.servers.postgres import new_log, new_server
from tests.support.waiting import PATIENCE, until


@pytest.fixture
def bills(database: str) -> str:
    with psycopg.connect(database, autocommit=True) as conn:
        conn.execute("DROP TABLE IF EXISTS bill")
        conn.execute("CREATE TABLE bill (note text)")
    return database


@pytest.fixture
async def billing(broker: Brokers, bills: str) -> AsyncIterator[Billing]:
    service = Billing(broker.bootstrap_servers, bills)
    async with service.coordinator:
        yield service


async def expect_rows(billing: Billing, task: asyncio.Task[None], expected: list[str]) -> None:
    async def has_enough() -> bool:
        assert not task.done(), task.result()
        return len(await billing.entered()) >= len(expected)

    await until(has_enough)
    assert await billing.entered() == expected


@pytest.mark.parametrize("fault", ["connection", "recovery", "unknown"])
async def test_consumer_retries_interrupted_transaction(broker, topic, billing, caplog, fault):
    await publish(broker.bootstrap_servers, topic, notes(0, 3))
    attempts = []

    async def enter(record: ConsumerRecord) -> None:
        attempts.append(record.offset)
        await billing.enter(record)
        if len(attempts) != 2:
            return
        transaction = require_transaction("enter()")
        if fault == "connection":
            conn = await billing.ledger.connection()
            await conn.execute("SELECT pg_terminate_backend(pg_backend_pid())")
        elif fault == "recovery":
            await billing.coordinator.abort(transaction.id)
        else:
            raise OutcomeUnknown("no answer", transaction_id=transaction.id)

    async with running(billing.consumer(topic), enter) as task:
        await expect_rows(billing, task, notes(0, 3))
    assert attempts == [0, 1, 1, 2]
    assert f"is retrying {topic}/0" in caplog.text


@pytest.mark.parametrize(
    "error", [ConnectionError(), KafkaConnectionError(), TransactionAborted("mine")], ids=repr
)
async def test_handler_exception_stops_all_topics(broker, billing, error):
    topics = [new_topic(broker), new_topic(broker)]
    for topic in topics:
        await publish(broker.bootstrap_servers, topic, ["000"])
    attempts = []

    async def fail(record: ConsumerRecord) -> None:
        attempts.append(record)
        await billing.enter(record)
        raise error

    with pytest.raises(type(error)) as raised:
        await asyncio.wait_for(billing.consumer(topics).run(fail), PATIENCE)
    assert raised.value is error
    assert len(attempts) == 1


async def test_lasting_failure_keeps_warning(broker, topic, billing, caplog, monkeypatch):
    monkeypatch.setattr(partitions, "backoff_delay", lambda failures: 0.0)
    await publish(broker.bootstrap_servers, topic, ["000"])
    attempts = []

    async def fail(record: ConsumerRecord) -> None:
        attempts.append(record)
        raise TransactionAborted(f"attempt {len(attempts)}", retryable=len(attempts) <= 300)

    with pytest.raises(TransactionAborted), caplog.at_level("WARNING", "syncpoint.consumer"):
        await asyncio.wait_for(billing.consumer(topic).run(fail), PATIENCE)
    assert caplog.text.count(f"is retrying {topic}/0: attempt") == 5  # 1, 10, 100, 200 and 300


@pytest.mark.long
async def test_consumer_outlives_log_restart(broker, topic, bills, caplog):
    with new_server() as server:
        billing = Billing(broker.bootstrap_servers, bills, new_log(server))
        async with billing.coordinator, running(billing.consumer(topic), billing.enter) as task:
            await publish(broker.bootstrap_servers, topic, notes(0, 1))
            await expect_rows(billing, task, notes(0, 1))
            await asyncio.to_thread(server.stop)
            await until(lambda: billing.coordinator._require_engine().cluster.heartbeat_error)
            await publish(broker.bootstrap_servers, topic, notes(1, 3))
            retry = f"is retrying {topic}/0: .*schema=log_.* cannot be reached"
            await until(lambda: task.done() or re.search(retry, caplog.text))
            await asyncio.to_thread(server.start)
            await expect_rows(billing, task, notes(0, 3))


@pytest.mark.long
async def test_consumer_starts_during_broker_outage(new_brokers, bills, caplog):
    brokers = new_brokers()
    topic = new_topic(brokers)
    await publish(brokers.bootstrap_servers, topic, notes(0, 2))
    billing = Billing(brokers.bootstrap_servers, bills)
    async with billing.coordinator:
        brokers.kill()
        async with running(billing.consumer(topic), billing.enter) as task:
            await until(lambda: task.done() or f"is retrying {topic}" in caplog.text)
            await asyncio.to_thread(brokers.start)
            await expect_rows(billing, task, notes(0, 2))


@pytest.mark.parametrize("fault", ["aborts", "stalls"])
async def test_failing_topic_keeps_its_order_while_another_continues(broker, billing, fault):
    failing = new_topic(broker)
    healthy = new_topic(broker)
    has_failed = asyncio.Event()
    is_repaired = asyncio.Event()
    offsets = []

    async def enter(record: ConsumerRecord) -> None:
        await billing.enter(record)
        if record.topic == failing:
            offsets.append(record.offset)
            has_failed.set()
            if fault == "stalls":
                require_transaction("enter()").before_commit(is_repaired.wait)
            elif not is_repaired.is_set():
                raise TransactionAborted("no leader", retryable=True)

    async with running(billing.consumer([failing, healthy]), enter) as task:
        await publish(broker.bootstrap_servers, failing, notes(0, 2))
        await until(has_failed.is_set)
        await publish(broker.bootstrap_servers, healthy, notes(2, 5))
        await expect_rows(billing, task, notes(2, 5))
        assert set(offsets) == {0}
        is_repaired.set()
        await expect_rows(billing, task, notes(0, 5))


async def test_handler_slower_than_poll_interval_runs_once_and_alone(broker, billing):
    topics = [new_topic(broker), new_topic(broker)]
    for topic in topics:
        await publish(broker.bootstrap_servers, topic, ["000"])
    steps = []

    async def enter(record: ConsumerRecord) -> None:
        steps.append("start")
        if len(steps) == 1:
            await asyncio.sleep(2)  # timing: must only exceed the poll interval
        await billing.enter(record)
        steps.append("end")

    async with running(billing.consumer(topics, max_poll_interval_ms=500), enter) as task:
        await expect_rows(billing, task, ["000", "000"])
    assert steps == ["start", "end"] * 2


async def test_record_without_key_and_value_is_forwarded(broker, topic, billing):
    dead_letters = new_topic(broker)
    async with billing.coordinator.transaction(timeout=PATIENCE):
        await billing.events.send(topic, headers=[("source", b"shop")])

    async def forward(record: ConsumerRecord) -> None:
        await billing.events.send(dead_letters, record.value, record.key, headers=record.headers)

    async with running(billing.consumer(topic), forward):
        (record,) = await until(lambda: read_committed(broker.bootstrap_servers, dead_letters))
    assert (record.key, record.value, record.headers[0]) == (None, None, ("source", b"shop"))


def has_empty_marker(segment: Path) -> bool:
    header = struct.Struct(">8xi9xh34xi")  # a batch's length, attributes and record count
    with suppress(FileNotFoundError):  # the cleaner replaces segments
        content = segment.read_bytes()
        while len(content) >= header.size:
            length, attributes, count = header.unpack_from(content)
            if attributes & 0x20 and not count:
                return True
            content = content[12 + length :]
    return False


@pytest.mark.long
@pytest.mark.kafka4
async def test_consumer_reads_committed_records_around_empty_marker(new_brokers, bills):
    brokers = new_brokers(1, {"log.cleaner.backoff.ms": "100"})
    servers = brokers.bootstrap_servers
    topic = new_topic(
        brokers,
        cleanup_policy="compact",
        segment_ms=100,
        delete_retention_ms=100,
        min_cleanable_dirty_ratio=0.01,
    )
    await publish(servers, topic, ["before"])
    billing = Billing(servers, bills)
    # The cleaner keeps a marker as an empty batch if it has raised its producer's epoch.
    async with billing.coordinator, billing.coordinator.transaction(timeout=PATIENCE):
        await billing.events.send(topic, b"replaced", b"filler")

    async def is_compacted() -> bool:
        await publish(servers, topic, ["filler"])
        return any(map(has_empty_marker, brokers[0]._directory.rglob(f"{topic}-0/*.log")))

    await until(is_compacted)
    async with AIOKafkaProducer(bootstrap_servers=servers, transactional_id="new") as producer:
        await producer.begin_transaction()
        await producer.send_and_wait(topic, b"aborted", b"aborted")
        await producer.abort_transaction()
    await publish(servers, topic, ["last"])

    async def enter(record: ConsumerRecord) -> None:
        if record.value != b"filler":
            await billing.enter(record)

    async with billing.coordinator, running(billing.consumer(topic), enter) as task:
        await expect_rows(billing, task, ["before", "last"])
