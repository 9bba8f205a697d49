"""Invalid input is reported in one line with the fix, and is never published partially."""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
from aiokafka import TopicPartition

from syncpoint import Coordinator
from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.kafka import Kafka
from syncpoint.participants.conformance import binding
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.producer.state import ProducerState
from tests.support.participants.kafka.sending import SendingService, values
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.waiting import PATIENCE

Send = Callable[[SendingService], Awaitable[Any]]


@pytest.fixture
async def store(broker: Brokers) -> AsyncIterator[SendingService]:
    store = SendingService(broker.bootstrap_servers, new_topic(broker))
    async with store.coordinator:
        yield store


@pytest.mark.parametrize(
    ("options", "part"),
    [
        ({"mode": "fast"}, "unknown mode 'fast': expected one of prepared, last_resource, outbox"),
        ({"mode": "outbox"}, "outbox="),
        ({"mode": None}, "needs outbox or mode. Fix: name a PostgreSQL participant with outbox="),
        ({"outbox": "ledger", "mode": "prepared"}, "outbox has no effect in mode prepared"),
        ({"max_batch_size": 0}, "max_batch_size must be a number of bytes"),
        ({"max_batch_size": 2_000_000}, "max_batch_size 2000000 is more than max_request_size"),
        ({"max_request_size": "1M"}, "max_request_size must be a number of bytes"),
        ({"linger_ms": -1}, "linger_ms must be a number of milliseconds"),
        ({"compression_type": "zip"}, "compression_type is 'zip': expected None or one of gzip"),
        ({"request_timeout": 0}, "request_timeout must be a number of seconds"),
        ({"acks": 1}, "unknown option 'acks'"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_invalid_option_is_named(options: dict[str, Any], part: str) -> None:
    with pytest.raises(ConfigurationError) as raised:
        Kafka("events", "broker:9092", **{"mode": "prepared", **options})
    assert part in str(raised.value) and "'events'" in str(raised.value)


def sending(*arguments: Any, **named: Any) -> Send:
    return lambda store: store.events.send(*arguments, **named)


def offsets(by_partition: Any, group: Any = "group") -> Send:
    return lambda store: store.events.send_offsets(by_partition, group)


async def send_batch_twice(store: SendingService) -> None:
    batch = store.events.create_batch()
    batch.append(value=b"once")
    await store.events.send_batch(batch, store.topic, partition=0)
    await store.events.send_batch(batch, store.topic, partition=0)


INVALID_SENDS: list[tuple[Send, str]] = [
    (sending(b"topic", b"x"), "topic must be a str, not a bytes"),
    (sending("no such/topic", b"x"), "topic is 'no such/topic': a name has"),
    (sending("t", {}), "value must be bytes, a str or None, not a dict: pass it as json="),
    (sending("t", b"x", 7), "key must be bytes, a str or None, not an int: convert it to a str"),
    (sending("t", b"x", 1.5), "key must be bytes, a str or None, not a float"),
    (sending("t", "\ud800"), "value has a surrogate character"),
    (sending("t", b"", json=None), "both value and json"),
    (sending("t", json=[object()]), "json cannot be encoded (unsupported type object)"),
    (sending("t", b"x", partition="1"), "partition must be an int, not a str"),
    (sending("t", b"x", partition=True), "partition must be an int, not a bool"),
    (sending("t", b"x", partition=-1), "partition is -1"),
    (sending("t", b"x", timestamp_ms=1.5), "timestamp_ms must be an int of milliseconds"),
    (sending("t", b"x", timestamp_ms=-1), "timestamp_ms must be an int of milliseconds"),
    (sending("t", b"x", headers="ab"), "headers must be a mapping or a list of pairs"),
    (sending("t", b"x", headers=["ab"]), "headers must contain (str, bytes) pairs"),
    (sending("t", b"x", headers=[(b"a", b"b")]), "the key of a header must be a str"),
    (sending("t", b"x", headers={"a": 1}), "the value of header 'a' must be bytes, a str or None"),
    (sending("t", b"x" * 1_048_577), "max_request_size allows 1048576"),
    (lambda store: store.events.send(store.topic, b"x", partition=7), "has no partition 7"),
    (sending("missing", b"x"), "topic 'missing': UNKNOWN_TOPIC_OR_PARTITION"),
    (lambda store: store.events.send_batch(b"batch", "t", partition=0), "create_batch()"),
    (send_batch_twice, "the batch was sent before"),
    (offsets([("t", 0)]), "offsets must be a dict keyed by TopicPartition"),
    (offsets({"t": 1}), "the keys of offsets must be TopicPartition(topic, partition)"),
    (offsets({TopicPartition("t", 0): "1"}), "the offset of t[0] must be a non-negative int"),
    (offsets({TopicPartition("t", 0): -1}), "the offset of t[0] must be a non-negative int"),
    (offsets({TopicPartition("t", 0): 1}, 7), "group must be the id of a consumer group or an"),
    (offsets({TopicPartition("t", 0): 1}, ""), "group must be the id of a consumer group or an"),
]


async def test_swallowed_send_error_aborts_transaction(store: SendingService) -> None:
    for send, part in INVALID_SENDS:
        with pytest.raises(TransactionAborted, match=re.escape(part)) as raised:
            async with store.coordinator.transaction(timeout=PATIENCE):
                await store.events.send(store.topic, b"good")
                with pytest.raises(TransactionError, match=re.escape(part)):
                    await send(store)
        assert not raised.value.retryable, part
    assert await read_committed(store.servers, store.topic) == []


async def send_one_oversized_record(store: SendingService) -> None:
    """Send three records, one too large for the topic, and ignore their futures."""
    with suppress(TransactionAborted):
        async with store.coordinator.transaction(timeout=PATIENCE):
            for size in (10, 100_000, 10):
                batch = store.events.create_batch()
                batch.append(value=b"x" * size)
                await store.events.send_batch(batch, store.topic, partition=0)


async def assert_all_or_none(store: SendingService) -> None:
    assert len(await read_committed(store.servers, store.topic)) in (0, 3), "a part is visible"


@pytest.fixture
async def small(broker: Brokers) -> AsyncIterator[SendingService]:
    """A store whose topic takes no batch of more than 50,000 bytes."""
    store = SendingService(broker.bootstrap_servers, new_topic(broker, max_message_bytes=50_000))
    async with store.coordinator:
        yield store


async def test_broker_rejection_votes_no(small: SendingService) -> None:
    with pytest.raises(TransactionAborted, match=r"max\.message\.bytes") as raised:
        async with small.coordinator.transaction(timeout=PATIENCE):
            good = await small.events.send(small.topic, b"good")
            await good
            large = await small.events.send(small.topic, b"x" * 100_000)
            with pytest.raises(TransactionAborted, match="MESSAGE_TOO_LARGE"):
                await large
            with pytest.raises(TransactionAborted, match="MESSAGE_TOO_LARGE"):
                await small.events.send(small.topic, b"more")
    assert not raised.value.retryable
    await send_one_oversized_record(small)
    await assert_all_or_none(small)


async def test_planted_bug_vote_ignores_failed_records(
    small: SendingService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ProducerState, "fail", lambda course, failure: course.fail_records(failure))
    await send_one_oversized_record(small)
    with pytest.raises(AssertionError, match="a part is visible"):
        await assert_all_or_none(small)


async def test_send_outside_transaction_is_rejected(store: SendingService) -> None:
    batch = Kafka("other", "broker:9092", mode="prepared")
    for call in (
        lambda: store.events.send(store.topic, b"x"),
        lambda: store.events.send_batch(batch, store.topic, partition=0),  # type: ignore[arg-type]
        lambda: store.events.send_offsets({}, "group"),
    ):
        with pytest.raises(TransactionError, match="outside a transaction"):
            await call()
    with pytest.raises(TransactionError, match="outside a transaction"):
        store.events.create_batch()
    assert await read_committed(store.servers, store.topic) == []


async def test_send_after_commit_started_is_rejected(store: SendingService) -> None:
    may_continue = asyncio.Event()

    async def stray() -> None:
        await may_continue.wait()
        await store.events.send(store.topic, b"stray")

    async with store.coordinator.transaction(timeout=PATIENCE):
        await store.events.send(store.topic, b"good")
        task = asyncio.create_task(stray())
    may_continue.set()
    with pytest.raises(TransactionError):
        await task
    assert values(await read_committed(store.servers, store.topic)) == {"good"}


async def test_send_still_running_at_commit_votes_no(store: SendingService) -> None:
    with pytest.raises(TransactionAborted, match="a send was still running"):
        async with store.coordinator.transaction(timeout=PATIENCE):
            await store.events.send(store.topic, b"good")
            pending = asyncio.create_task(store.events.send("missing", b"x"))
            await asyncio.sleep(0)
    with pytest.raises(TransactionError):
        await pending
    assert await read_committed(store.servers, store.topic) == []


async def test_send_on_unopened_participant_is_rejected(broker: Brokers, topic: str) -> None:
    unopened = Kafka("stranger", broker.bootstrap_servers, mode="prepared")
    coordinator = Coordinator("memory:", cluster="store", participants=[])
    async with coordinator, coordinator.transaction():
        with pytest.raises(ConfigurationError, match="'stranger' is not open"):
            await unopened.send(topic, b"x")


async def test_participant_of_other_coordinator_is_rejected(store: SendingService) -> None:
    other = Coordinator("memory:", cluster="other", participants=[])
    async with other, other.transaction():
        with pytest.raises(ConfigurationError, match="another coordinator"):
            await store.events.send(store.topic, b"x")


async def test_participant_cannot_be_opened_twice(store: SendingService) -> None:
    with pytest.raises(ConfigurationError, match="is open already"):
        await store.events.open(binding())


async def test_open_names_unreachable_brokers() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        port = taken.getsockname()[1]
        events = Kafka("events", f"127.0.0.1:{port}", mode="prepared")
        with pytest.raises(ConfigurationError, match=f"'events' at 127.0.0.1:{port}"):
            await events.open(binding())
    await events.close()
