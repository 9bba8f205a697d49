"""The consumer commits offsets and database writes together: each record takes effect once."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import pytest
from aiokafka import ConsumerRecord, TopicPartition

from syncpoint import Coordinator
from syncpoint.adapter import require_transaction
from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.model import FINISHED, Branch, VoteKind
from syncpoint.kafka import Consumer, Kafka
from syncpoint.participants.conformance import binding, trial
from syncpoint.participants.kafka.client.failures import GroupMembershipLost
from syncpoint.participants.kafka.consumer.offsets import fetch_positions
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.participants.kafka.billing import (
    Billing,
    check_resumes_at_failed_record,
    notes,
    publish,
    running,
    until_entered,
)
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.servers.kafka_versions import MODE
from tests.support.servers.postgres import new_log
from tests.support.waiting import PATIENCE, until


@pytest.fixture
async def billing(broker: Brokers, database: str) -> AsyncIterator[Billing]:
    with psycopg.connect(database, autocommit=True) as conn:
        conn.execute("DROP TABLE IF EXISTS bill")
        conn.execute("CREATE TABLE bill (note text)")  # allows duplicates
    service = Billing(broker.bootstrap_servers, database)
    async with service.coordinator:
        yield service


async def test_consumer_resumes_at_failed_record(
    broker: Brokers, topic: str, billing: Billing
) -> None:
    await check_resumes_at_failed_record(broker.bootstrap_servers, topic, billing)


async def test_consumer_reads_topics_that_the_broker_compresses(
    broker: Brokers, billing: Billing
) -> None:
    codecs = ["gzip", "lz4", "snappy", "zstd"]
    topics = [new_topic(broker, compression_type=codec) for codec in codecs]
    for topic, codec in zip(topics, codecs, strict=True):
        await publish(broker.bootstrap_servers, topic, [codec])
    async with running(billing.consumer(topics), billing.enter) as task:
        assert await until_entered(billing, lambda rows: len(rows) >= 4 or task.done()) == codecs


async def test_undeserializable_record_is_named_and_forwarded_atomically(
    broker: Brokers, topic: str, billing: Billing
) -> None:
    servers, dead_letters = broker.bootstrap_servers, new_topic(broker)
    await publish(servers, topic, ["1", "bad", "3"])

    async def enter(record: ConsumerRecord) -> None:
        conn = await billing.ledger.connection()
        await conn.execute("INSERT INTO bill (note) VALUES (%s)", (str(record.value * 2),))

    async def forward(record: ConsumerRecord, error: Exception) -> None:
        await billing.events.send(dead_letters, record.value, record.key)

    async def forward_and_fail(record: ConsumerRecord, error: Exception) -> None:
        await forward(record, error)
        raise error

    consumer = partial(
        billing.consumer, topic, key_deserializer=bytes.decode, value_deserializer=int
    )
    for on_error in (None, forward_and_fail):
        with pytest.raises(ValueError, match=f"value at offset 1 of topic {topic}, partition 0"):
            async with asyncio.timeout(PATIENCE):
                await consumer(on_deserialization_error=on_error).run(enter)
        assert await billing.entered() == ["2"]
    async with running(consumer(on_deserialization_error=forward), enter):
        assert await until_entered(billing, lambda rows: len(rows) >= 2) == ["2", "6"]
    (forwarded,) = await read_committed(servers, dead_letters)
    assert (forwarded.key, forwarded.value) == (b"bad", b"bad")


async def test_consumer_retries_retryable_abort(
    broker: Brokers, topic: str, billing: Billing
) -> None:
    await publish(broker.bootstrap_servers, topic, notes(0, 3))
    failed: list[bytes] = []
    starts: list[float] = []

    async def enter(record: ConsumerRecord) -> None:
        starts.append(require_transaction("enter()").deadlock.started)
        await billing.enter(record)
        if not failed:
            failed.append(record.value)
            raise psycopg.errors.SerializationFailure("mine")

    async with running(billing.consumer(topic), enter):
        rows = await until_entered(billing, lambda rows: len(rows) >= 3)
    assert failed == [b"000"] and rows == notes(0, 3)
    assert starts[0] == starts[1], "a retry must keep its age for deadlock detection"


async def test_rebalance_neither_duplicates_nor_skips_records(
    broker: Brokers, billing: Billing
) -> None:
    topic = new_topic(broker, 4)
    await publish(broker.bootstrap_servers, topic, notes(0, 60))
    by: dict[str, int] = {"first": 0, "second": 0}

    def handler(name: str) -> Any:
        async def enter(record: ConsumerRecord) -> None:
            await billing.enter(record)
            by[name] += 1

        return enter

    async with running(billing.consumer(topic), handler("second")) as second:
        await until(lambda: by["second"] >= 5)
        first = billing.consumer(topic)
        async with running(first, handler("first")):
            await publish(broker.bootstrap_servers, topic, notes(60, 120))
            # A slow rebalance leaves it none of those records.
            await until(lambda: first._assignments)
            await publish(broker.bootstrap_servers, topic, notes(120, 160))
            await until(lambda: by["first"] >= 5)
            second.cancel()
            await until_entered(billing, lambda found: len(set(found)) == 160)
    assert await billing.entered() == notes(0, 160)


async def test_consumer_that_lost_its_partition_commits_nothing(
    broker: Brokers, topic: str, billing: Billing
) -> None:
    """The assignment goes by the members' names: the second one takes the only partition."""
    await publish(broker.bootstrap_servers, topic, notes(0, 3))
    started, may_continue = asyncio.Event(), asyncio.Event()

    async def enter_late(record: ConsumerRecord) -> None:
        await billing.enter(record)
        started.set()
        await may_continue.wait()

    first = billing.consumer(topic, client_id="zz")
    async with running(first, enter_late) as late:
        await started.wait()
        async with running(billing.consumer(topic, client_id="aa"), billing.enter):
            assert await until_entered(billing, lambda found: len(found) >= 3) == notes(0, 3)
            may_continue.set()
            await until(lambda: not billing.coordinator._require_engine().drivers)
            assert not late.done()
    assert await billing.entered() == notes(0, 3)


async def test_consumer_waits_for_in_doubt_offset(
    broker: Brokers, topic: str, billing: Billing, caplog: pytest.LogCaptureFixture
) -> None:
    """Another process has handled two records, and voted; its decision is not here yet."""
    await publish(broker.bootstrap_servers, topic, notes(0, 4))
    events, bound = Kafka("events", broker.bootstrap_servers, mode=MODE), binding()
    await events.open(bound)
    try:
        async with trial(bound) as transaction:
            await events.send_offsets({TopicPartition(topic, 0): 2}, billing.group)
        vote = await events.prepare(transaction.branch.xid)
        assert vote.kind is VoteKind.PREPARED
        branch = Branch(transaction.branch.xid, "events", vote.token)
        caplog.set_level(logging.DEBUG, "syncpoint.consumer")
        handled: list[bytes] = []

        async def enter(record: ConsumerRecord) -> None:
            handled.append(record.value)
            await billing.enter(record)

        async with running(billing.consumer(topic), enter):
            cluster = await events._connect_cluster()
            with pytest.raises(Exception, match="UNSTABLE_OFFSET_COMMIT"):
                await fetch_positions(cluster, billing.group, topic, [0], stable=True)
            await until(lambda: caplog.text.count("UNSTABLE_OFFSET_COMMIT") >= 3)
            assert handled == []
            assert await events.commit(branch) == FINISHED
            await until_entered(billing, lambda found: len(found) >= 2)
        assert handled == [b"002", b"003"]
    finally:
        await events.close()


async def test_offset_of_former_group_member_is_rejected(
    broker: Brokers, topic: str, billing: Billing
) -> None:
    await publish(broker.bootstrap_servers, topic, notes(0, 2))
    consumer = billing.consumer(topic)
    memberships: list[Any] = []

    async def enter(record: ConsumerRecord) -> None:
        memberships.append(consumer._membership)
        await billing.enter(record)

    async with running(consumer, enter):
        await until_entered(billing, lambda found: len(found) >= 2)
    with pytest.raises(GroupMembershipLost, match="no longer a member of its group"):
        async with billing.coordinator.transaction(timeout=PATIENCE):
            await billing.ledger.connection()
            await billing.events.send_offsets({TopicPartition(topic, 0): 9}, memberships[0])


async def test_consumer_rejects_invalid_arguments(broker: Brokers, billing: Billing) -> None:
    unregistered = Kafka("other", broker.bootstrap_servers, mode="prepared")
    with pytest.raises(ConfigurationError, match="not a participant of this coordinator"):
        Consumer(billing.coordinator, unregistered, "orders", "billing")
    with pytest.raises(ConfigurationError, match="group must be the name"):
        Consumer(billing.coordinator, billing.events, "orders", "")
    with pytest.raises(ConfigurationError, match="'earliest' or 'latest'"):
        Consumer(billing.coordinator, billing.events, "orders", "billing", start="first")
    with pytest.raises(ConfigurationError, match="reset must be None"):
        Consumer(billing.coordinator, billing.events, "orders", "billing", reset="first")
    for topics in [[], "", b"orders", [b"orders"], None]:  # type: Any
        with pytest.raises(ConfigurationError, match="topics is"):
            Consumer(billing.coordinator, billing.events, topics, "billing")
    for option, expected in {
        "group_id": "set by the Consumer itself",
        "bootstrap_servers": "set by the Consumer itself",
        "max_pol_records": "did you mean 'max_poll_records'",
    }.items():
        with pytest.raises(ConfigurationError, match=f"{option} is .*{expected}"):
            Consumer(billing.coordinator, billing.events, "orders", "billing", **{option: "x"})
    with pytest.raises(ConfigurationError, match="attempts needs on_failure"):
        billing.consumer("orders", attempts=3)
    with pytest.raises(ConfigurationError, match="set attempts"):
        billing.consumer("orders", on_failure=print)
    for option in "attempts", "concurrency":
        with pytest.raises(ConfigurationError, match=f"{option} must be"):
            billing.consumer("orders", on_failure=print, **{option: 0})


async def test_consumer_run_rejects_invalid_use(
    broker: Brokers, topic: str, billing: Billing
) -> None:
    await publish(broker.bootstrap_servers, topic, ["000"])
    consumer = Consumer(billing.coordinator, billing.events, topic, "billing")
    with pytest.raises(ConfigurationError, match="is not a coroutine function: write `async def`"):
        await consumer.run(lambda record: None)  # type: ignore[arg-type, return-value]
    async with running(consumer, billing.enter):
        await until_entered(billing, lambda found: found == ["000"])
        with pytest.raises(ConfigurationError, match="is already running"):
            await consumer.run(billing.enter)
    closed = Coordinator("memory:", cluster="shop", participants=[billing.events])
    with pytest.raises(TransactionError, match="open"):
        await Consumer(closed, billing.events, topic, "billing").run(billing.enter)


@pytest.mark.kafka4
async def test_consume_example_stores_orders_and_forwards_invalid_ones(
    broker: Brokers, database: str, postgres_server: EmbeddedServer, tmp_path: Path
) -> None:
    servers = broker.bootstrap_servers
    for name in ("orders", "booked", "orders.broken"):
        broker.create_topic(name)
    table = "entry (request text PRIMARY KEY, account text, amount int)"
    with psycopg.connect(database, autocommit=True) as conn:
        conn.execute("DROP TABLE IF EXISTS entry")
        conn.execute(f"CREATE TABLE {table}")  # type: ignore[arg-type]
    order = json.dumps({"request": "r1", "account": "bob", "amount": 3})
    await publish(servers, "orders", [order, "no order", order.replace("r1", "r2")])
    environment = {**os.environ, "LEDGER_URL": database, "KAFKA_SERVERS": servers}
    environment["SYNCPOINT_LOG"] = new_log(postgres_server)
    example = Path(__file__).parents[3] / "examples" / "consume.py"
    process = await asyncio.create_subprocess_exec(
        sys.executable, example, cwd=tmp_path, env=environment, stderr=asyncio.subprocess.PIPE,
        # Tests that run in the background ignore SIGINT, and their children inherit that.
        preexec_fn=partial(signal.signal, signal.SIGINT, signal.SIG_DFL),
    )  # fmt: skip

    async def has_booked_or_exited() -> bool:
        return process.returncode is not None or len(await read_committed(servers, "booked")) >= 2

    try:
        await until(has_booked_or_exited)
    finally:
        with suppress(ProcessLookupError):
            process.send_signal(signal.SIGINT)
        _, stderr = await process.communicate()
    assert process.returncode == 0 and b"Traceback" not in stderr, stderr.decode()
    assert [record.value for record in await read_committed(servers, "orders.broken")] == [
        b"no order"
    ]
    with psycopg.connect(database) as conn:
        rows = conn.execute("SELECT request, amount FROM entry ORDER BY request").fetchall()
    assert rows == [("r1", 3), ("r2", 3)]
