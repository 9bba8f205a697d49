"""The synchronous Kafka API on a real broker: threads send, the loop thread does the rest."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextvars import copy_context

import pytest
from aiokafka import TopicPartition

from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.participant import BlockingKafka
from tests.support.deadlines import expire
from tests.support.participants.kafka.sending import ENTER, SendingService, values
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until_blocking


@pytest.fixture
def store(broker: Brokers, topic: str, database: str) -> Iterator[SendingService]:
    store = SendingService(broker.bootstrap_servers, topic, (database,))
    try:
        yield store
    finally:
        store.coordinator.blocking.close()


def sell(store: SendingService, note: str) -> None:
    store.databases[0].blocking.connection().execute(ENTER.encode(), (note,))
    store.events.blocking.send(store.topic, note.encode())


def sold(store: SendingService) -> list[set[str]]:
    return asyncio.run(store.sold())


def test_blocking_database_and_topic_commit_together(store: SendingService) -> None:
    with store.coordinator.blocking.transaction(timeout=PATIENCE):
        sell(store, "one")
        sent = store.events.blocking.send(store.topic, b"two", headers=[("a", b"b")])
        assert isinstance(sent, Future) and not sent.cancel()
        assert sent.result(PATIENCE).topic == store.topic
    assert sold(store) == [{"one"}, {"one", "two"}]


def test_blocking_exception_aborts_both_and_propagates(store: SendingService) -> None:
    @store.coordinator.transactional
    def failing() -> None:
        sell(store, "one")
        raise ZeroDivisionError("mine")

    with pytest.raises(ZeroDivisionError, match="mine"):
        failing()
    assert sold(store) == [set(), set()]


def test_blocking_threads_send_concurrently(store: SendingService) -> None:
    with store.coordinator.blocking.transaction(timeout=PATIENCE), ThreadPoolExecutor(8) as threads:
        sending = [
            threads.submit(
                copy_context().run, store.events.blocking.send, store.topic, str(number).encode()
            )
            for number in range(100)
        ]
        wait(sending)
        assert len({sent.result() for sent in sending}) == 100
    records = asyncio.run(read_committed(store.servers, store.topic))
    assert values(records) == {str(number) for number in range(100)}


def test_blocking_send_batch_and_send_offsets(store: SendingService) -> None:
    group = f"group {store.topic}"
    with store.coordinator.blocking.transaction(timeout=PATIENCE):
        batch = store.events.blocking.create_batch()
        batch.append(value=b"one")
        batch.append(value=b"two")
        sent = store.events.blocking.send_batch(batch, store.topic, partition=0)
        store.events.blocking.send_offsets({TopicPartition(store.topic, 0): 1}, group)
    assert sent.result(0).offset == 0
    records = asyncio.run(read_committed(store.servers, store.topic))
    assert values(records) == {"one", "two"}


def test_blocking_swallowed_send_error_votes_no(store: SendingService) -> None:
    with (
        pytest.raises(TransactionAborted, match="key must be bytes"),
        store.coordinator.blocking.transaction(timeout=PATIENCE),
    ):
        sell(store, "one")
        with pytest.raises(TransactionError, match="key must be bytes"):
            store.events.blocking.send(store.topic, b"x", 1.5)  # type: ignore[arg-type]
    assert sold(store) == [set(), set()]


def test_blocking_late_record_failure_fails_future(broker: Brokers, store: SendingService) -> None:
    topic = new_topic(broker, max_message_bytes=1000)
    with (
        pytest.raises(TransactionAborted, match="MESSAGE_TOO_LARGE"),
        store.coordinator.blocking.transaction(timeout=PATIENCE),
    ):
        sent = store.events.blocking.send(topic, b"x" * 2000)
        with pytest.raises(TransactionAborted, match="MESSAGE_TOO_LARGE"):
            sent.result(PATIENCE)


def test_blocking_and_async_apis_have_same_methods() -> None:
    methods = {name for name in dir(BlockingKafka) if not name.startswith("_")}
    assert methods == {"send", "send_batch", "send_offsets", "create_batch"}
    assert methods < {name for name in dir(Kafka) if not name.startswith("_")}


def test_mixing_blocking_and_async_apis_is_rejected(store: SendingService) -> None:
    async def send_from_coroutine() -> None:
        with pytest.raises(TransactionError, match="begun by a synchronous function"):
            await store.events.send(store.topic, b"x")
        with pytest.raises(TransactionError, match="would stop the event loop"):
            store.events.blocking.send(store.topic, b"x")

    async def asynchronous() -> None:
        async with store.coordinator.transaction():
            await asyncio.to_thread(send_from_thread)

    def send_from_thread() -> None:
        with pytest.raises(TransactionError, match="begun by an asynchronous function"):
            store.events.blocking.send(store.topic, b"x")

    with store.coordinator.blocking.transaction(timeout=PATIENCE):
        asyncio.run(send_from_coroutine())
    store.coordinator.blocking.run(asynchronous())
    with pytest.raises(TransactionError, match="outside a transaction"):
        store.events.blocking.create_batch()
    assert sold(store) == [set(), set()]


def test_blocking_send_after_deadline_is_rejected(store: SendingService) -> None:
    with (
        pytest.raises(TransactionAborted, match="the deadline of 60 s passed"),
        store.coordinator.blocking.transaction(timeout=60) as transaction,
    ):
        store.events.blocking.send(store.topic, b"one").result()
        expire(transaction)
        until_blocking(lambda: transaction.is_expired)
        with pytest.raises(TransactionError):
            store.events.blocking.send(store.topic, b"two")
    assert asyncio.run(read_committed(store.servers, store.topic)) == []


def test_forked_child_must_open_own_participant(store: SendingService) -> None:
    with store.coordinator.blocking.transaction(timeout=PATIENCE):
        sell(store, "one")
        child = os.fork()
        if child == 0:
            try:
                store.events._require_manager()
                status = 1
            except ConfigurationError as error:
                status = 0 if "before a fork" in str(error) else 2
            os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
    assert sold(store) == [{"one"}, {"one"}]
    assert query(store.urls[0], "SELECT count(*) FROM entry") == [(1,)]
