"""Partitions are added to the transaction while its body runs, before the vote."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.coordinator.model import Xid
from syncpoint.participants.kafka.embedded import Brokers
from tests.support.participants.kafka.sending import (
    RequestRecorder,
    SendingService,
    ids_in_states,
    new_partitioned_topic,
    values,
    wait_for_markers,
)
from tests.support.servers.kafka import read_committed
from tests.support.waiting import PATIENCE, until

JOIN, WRITE = "AddPartitionsToTxn", "Produce"
BRANCH_REQUESTS = (JOIN, WRITE, "EndTxn")


class RecordingStore(SendingService):
    """A store whose records linger until the vote; `sent` lists the branch's requests."""

    def __init__(self, servers: str, topic: str) -> None:
        super().__init__(servers, topic, linger_ms=60_000)
        self.requests = RequestRecorder()

    @property
    def sent(self) -> list[str]:
        return [name for name in self.requests.names if name in BRANCH_REQUESTS]

    async def send(self, value: bytes, partition: int) -> None:
        await self.events.send(self.topic, value, partition=partition)

    async def until_joined(self, times: int) -> None:
        await until(lambda: self.sent.count(JOIN) >= times)


@pytest.fixture
async def store(broker: Brokers) -> AsyncIterator[RecordingStore]:
    store = RecordingStore(broker.bootstrap_servers, new_partitioned_topic(broker))
    async with store.coordinator:
        async with store.coordinator.transaction(timeout=PATIENCE):
            for partition in range(3):  # a partition that is new may have no leader for a moment
                await store.send(b"warm%d" % partition, partition)
        await wait_for_markers(store.servers)  # or the next AddPartitionsToTxn may be retried
        store.requests.watch(store.events)
        yield store


async def test_partition_is_added_while_body_runs(store: RecordingStore) -> None:
    async with store.coordinator.transaction(timeout=PATIENCE):
        await store.send(b"one", 0)
        await store.until_joined(1)
        assert store.sent == [JOIN]
    assert store.sent == [JOIN, WRITE, "EndTxn"]
    assert "one" in values(await read_committed(store.servers, store.topic))


async def test_later_partition_is_added_separately(store: RecordingStore) -> None:
    async with store.coordinator.transaction(timeout=PATIENCE):
        await store.send(b"one", 0)
        await store.until_joined(1)
        await store.send(b"two", 0)
        await store.send(b"three", 1)
    assert store.sent == [JOIN, JOIN, WRITE, "EndTxn"]
    assert {"one", "two", "three"} <= values(await read_committed(store.servers, store.topic))


async def test_records_after_flush_linger_again(store: RecordingStore) -> None:
    async with store.coordinator.transaction(timeout=PATIENCE):
        batch = store.events.create_batch()
        batch.append(value=b"one")
        await (await store.events.send_batch(batch, store.topic, partition=0))
        await store.send(b"two", 1)
        await store.until_joined(2)
        assert store.sent.count(WRITE) == 1
    assert store.sent == [JOIN, WRITE, JOIN, WRITE, "EndTxn"]
    assert {"one", "two"} <= values(await read_committed(store.servers, store.topic))


@pytest.mark.parametrize("is_refused", [False, True], ids=["raises", "refused"])
async def test_abort_after_adding_partition_leaves_nothing_open(
    is_refused: bool, store: RecordingStore
) -> None:
    with pytest.raises(TransactionAborted if is_refused else ZeroDivisionError):
        async with asyncio.timeout(PATIENCE), store.coordinator.transaction(timeout=PATIENCE):
            await store.send(b"one", 0)
            await store.until_joined(1)
            if not is_refused:
                raise ZeroDivisionError
            with suppress(TransactionError):
                await store.events.send(store.topic, 42)  # type: ignore[arg-type]
    await wait_for_markers(store.servers)
    prefix = Xid.prefix(store.coordinator._require_engine().identity.id)
    assert not [
        name for name in await ids_in_states(store.servers, "Ongoing") if name.startswith(prefix)
    ]
    assert WRITE not in store.sent
    assert values(await read_committed(store.servers, store.topic)) == {"warm0", "warm1", "warm2"}
