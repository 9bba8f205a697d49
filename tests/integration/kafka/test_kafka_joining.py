"""Partitions are added to the transaction while its body runs, before the vote."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.coordinator.model import Xid
from syncpoint.participants.kafka.embedded import Brokers
from tests.support.kafka import read_committed
from tests.support.kafka_sending import Requests, Store, ids_in, settled, topic_of, values

JOIN, WRITE = "AddPartitionsToTxn", "Produce"
OURS = (JOIN, WRITE, "EndTxn")
SECONDS_MAX = 20.0


class Watched(Store):
    """A store whose records linger until the vote; `sent` lists the branch's requests."""

    def __init__(self, servers: str, topic: str) -> None:
        super().__init__(servers, topic, linger_ms=60_000)
        self.requests = Requests()

    @property
    def sent(self) -> list[str]:
        return [name for name in self.requests.names if name in OURS]

    async def send(self, value: bytes, partition: int) -> None:
        await self.events.send(self.topic, value, partition=partition)

    async def until_joined(self, times: int) -> None:
        async with asyncio.timeout(SECONDS_MAX):
            while self.sent.count(JOIN) < times:
                await asyncio.sleep(0.01)


@pytest.fixture
async def store(broker: Brokers) -> AsyncIterator[Watched]:
    store = Watched(broker.bootstrap_servers, topic_of(broker))
    async with store.coordinator:
        async with store.coordinator.transaction(timeout=SECONDS_MAX):
            for partition in range(3):  # a partition that is new may have no leader for a moment
                await store.send(b"warm%d" % partition, partition)
        store.requests.watch(store.events)
        yield store


async def test_a_partition_joins_while_the_function_works(store: Watched) -> None:
    async with store.coordinator.transaction(timeout=SECONDS_MAX):
        await store.send(b"one", 0)
        await store.until_joined(1)
        assert store.sent == [JOIN]
    assert store.sent == [JOIN, WRITE, "EndTxn"]
    assert "one" in values(await read_committed(store.servers, store.topic))


async def test_a_partition_that_comes_later_joins_later(store: Watched) -> None:
    async with store.coordinator.transaction(timeout=SECONDS_MAX):
        await store.send(b"one", 0)
        await store.until_joined(1)
        await store.send(b"two", 0)
        await store.send(b"three", 1)
    assert store.sent == [JOIN, JOIN, WRITE, "EndTxn"]
    assert {"one", "two", "three"} <= values(await read_committed(store.servers, store.topic))


async def test_records_that_come_after_a_round_wait_for_the_vote_again(store: Watched) -> None:
    async with store.coordinator.transaction(timeout=SECONDS_MAX):
        batch = store.events.create_batch()
        batch.append(value=b"one")
        await (await store.events.send_batch(batch, store.topic, partition=0))
        await store.send(b"two", 1)
        await store.until_joined(2)
        assert store.sent.count(WRITE) == 1
    assert store.sent == [JOIN, WRITE, JOIN, WRITE, "EndTxn"]
    assert {"one", "two"} <= values(await read_committed(store.servers, store.topic))


@pytest.mark.parametrize("is_refused", [False, True], ids=["raises", "refused"])
async def test_what_joined_and_never_voted_is_not_left_open(
    is_refused: bool, store: Watched
) -> None:
    with pytest.raises(TransactionAborted if is_refused else ZeroDivisionError):
        async with asyncio.timeout(SECONDS_MAX), store.coordinator.transaction(timeout=SECONDS_MAX):
            await store.send(b"one", 0)
            await store.until_joined(1)
            if not is_refused:
                raise ZeroDivisionError
            with suppress(TransactionError):
                await store.events.send(store.topic, "text")  # type: ignore[arg-type]
    await settled(store.servers)
    prefix = Xid.prefix(store.coordinator.engine().identity.id)
    assert not [name for name in await ids_in(store.servers, "Ongoing") if name.startswith(prefix)]
    assert WRITE not in store.sent
    assert values(await read_committed(store.servers, store.topic)) == {"warm0", "warm1", "warm2"}
