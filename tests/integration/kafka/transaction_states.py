"""Create transactional ids in every coordinator state, using raw requests.

Most ids hold the records of one branch, as after its vote. They differ in what happened next.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import msgspec
import pytest

from syncpoint.coordinator.engine.engine import generate_member_id
from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.model import Branch, BranchId, LogId, TransactionId, Xid, id_floor
from syncpoint.participants.kafka.client import aiokafka_compat, requests
from syncpoint.participants.kafka.client.cluster import (
    KafkaCluster,
    KafkaUnavailable,
    ProducerIdAndEpoch,
    TransactionDescription,
)
from syncpoint.participants.kafka.client.requests import KafkaErrorCode
from syncpoint.participants.kafka.client.responses import FENCE_TIMEOUT_MS
from syncpoint.participants.kafka.config import KafkaConnectionConfig
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.twophase.completion import (
    KafkaBranchCompleter,
    KafkaBranchToken,
    WrittenRange,
)
from tests.support.waiting import PATIENCE, until

NAME = "events"
INFINITE_TIMEOUT_MS = 2_147_483_647
FOREIGN_TIMEOUT_MS = 60_000


def new_log() -> LogId:
    return LogId(os.urandom(8).hex())


def new_xid(log: LogId) -> Xid:
    floor = id_floor(time.time_ns() // 1_000_000)
    transaction = TransactionId(floor[:24] + os.urandom(6).hex())
    return Xid(log, generate_member_id(), transaction, BranchId(os.urandom(8).hex()))


@asynccontextmanager
async def connected(brokers: Brokers | str, **options: Any) -> AsyncIterator[KafkaCluster]:
    servers = brokers if isinstance(brokers, str) else brokers.bootstrap_servers
    config = {"request_timeout": PATIENCE, **options}
    cluster = KafkaCluster(NAME, KafkaConnectionConfig.from_options(NAME, servers, **config))
    try:
        await retry_unavailable(cluster.open)
        await cluster.describe("sp:", PATIENCE)  # the first id of all takes a while
        yield cluster
    finally:
        await cluster.close()


async def retry_unavailable[T](call: Callable[[], Awaitable[T]]) -> T:
    """Retry `call` while the broker, which may just be busy, does not respond in time."""
    async with asyncio.timeout(PATIENCE):
        while True:
            with suppress(KafkaUnavailable):
                return await call()


async def assert_open_fails(
    servers: str, seconds: float = PATIENCE, **options: Any
) -> TransactionError:
    """Return the error from opening, checking its fix, secrecy and cleanup."""
    location = KafkaConnectionConfig.from_options(NAME, servers, request_timeout=seconds, **options)
    cluster = KafkaCluster(NAME, location)
    try:
        with pytest.raises((KafkaUnavailable, ConfigurationError)) as caught:
            await asyncio.wait_for(cluster.open(), 2 * PATIENCE)
    finally:
        await cluster.close()
    assert not [task for task in asyncio.all_tasks() if "aiokafka" in repr(task)]
    text = str(caught.value)
    assert f"participant {NAME!r}" in text or text.startswith(f"{NAME}: "), text
    assert "Fix: " in text and "\n" not in text
    assert str(options.get("sasl_plain_password", "\n")) not in text
    return caught.value


async def wait_until_settled(cluster: KafkaCluster, transactional_id: str) -> None:
    """Wait until the markers of the id's last transaction have been written."""

    async def is_settled() -> bool:
        description = await cluster.describe(transactional_id)
        return description is None or not description.state.startswith("Prepare")

    await until(is_settled)


class BranchFactory:
    """Creates and manipulates branches in one topic of a cluster."""

    def __init__(self, cluster: KafkaCluster, topic: str, log: LogId | None = None) -> None:
        self.cluster = cluster
        self.finisher = KafkaBranchCompleter(NAME, cluster)
        self.topic = topic
        self.log = log or new_log()

    async def begun(
        self, timeout_ms: int = INFINITE_TIMEOUT_MS, xid: Xid | None = None
    ) -> tuple[Xid, ProducerIdAndEpoch]:
        """Initialize a producer that writes nothing."""
        xid = xid or new_xid(self.log)
        return xid, await self.cluster.init_producer_id(str(xid), timeout_ms)

    async def written(
        self,
        *values: bytes,
        timeout_ms: int = INFINITE_TIMEOUT_MS,
        partition: int = 0,
        xid: Xid | None = None,
    ) -> Branch:
        """Return a branch that is ready to vote: its records are in an open transaction."""
        xid, producer = await self.begun(timeout_ms, xid)
        assert await self.add(xid, producer, partition) == 0
        values = values or (xid.branch.encode(),)
        first = await self.write(xid, producer, *values, partition=partition)
        written = (WrittenRange(self.topic, partition, first, len(values)),)
        token = KafkaBranchToken(producer.producer_id, producer.epoch, written)
        return Branch(xid, NAME, token.encode())

    async def add(self, xid: Xid, producer: ProducerIdAndEpoch, partition: int = 0) -> int:
        """Send AddPartitionsToTxn and return its error code."""
        request = requests.add_partitions(
            str(xid), producer.producer_id, producer.epoch, {self.topic: [partition]}
        )
        response = await self.cluster.request_coordinator(str(xid), request)
        return requests.error_codes(response)[0]

    async def write(
        self,
        xid: Xid,
        producer: ProducerIdAndEpoch,
        *values: bytes,
        sequence: int = 0,
        partition: int = 0,
    ) -> int:
        """Produce one batch and return the offset of its first record."""
        builder = aiokafka_compat.DefaultRecordBatchBuilder(
            2, 0, 1, producer.producer_id, producer.epoch, sequence, 1 << 20
        )
        for number, value in enumerate(values):
            builder.append(number, None, key=None, value=value, headers=[])
        batch = {self.topic: [(partition, bytes(builder.build()))]}
        async with asyncio.timeout(PATIENCE):
            while True:
                await self.cluster.get_partitions(self.topic)
                leader = self.cluster.leader(self.topic, partition)
                assert leader is not None
                response = await self.cluster.request(
                    leader, requests.produce(str(xid), batch, 5000)
                )
                ((_, ((_, code, offset, *_),)),) = response.topics
                if code != KafkaErrorCode.NOT_LEADER_OR_FOLLOWER:  # as for a new topic
                    break
                await self.cluster.refresh()
        assert code == 0, code
        first_offset: int = offset
        return first_offset

    async def end(self, branch: Branch, *, commit: bool, version: int = 0) -> int:
        """Send EndTxn with the branch's saved producer id and epoch; return the error code."""
        arguments = str(branch.xid), *get_id_and_epoch(branch), commit
        if version == 0:
            request = requests.end_transaction(*arguments[:3], commit=commit)
        else:
            request = requests.end_transaction_v5(*arguments[:3], commit=commit)
        code: int = (await self.cluster.request_coordinator(str(branch.xid), request)).error_code
        return code

    async def state(self, branch: Branch) -> str | None:
        """Return the coordinator's state for the id, or None if it is unknown."""
        description = await self.cluster.describe(str(branch.xid))
        return None if description is None else description.state

    async def settled(self, branch: Branch) -> TransactionDescription | None:
        """Describe the transaction once its markers have been written."""
        await wait_until_settled(self.cluster, str(branch.xid))
        return await self.cluster.describe(str(branch.xid))

    async def strange_producer(self, branch: Branch) -> ProducerIdAndEpoch:
        """Initialize another client's producer with the branch's id."""
        return await self.cluster.init_producer_id(str(branch.xid), FOREIGN_TIMEOUT_MS)


def get_id_and_epoch(branch: Branch) -> tuple[int, int]:
    token = KafkaBranchToken.decode(branch.token)
    assert token is not None
    return token.producer_id, token.epoch


def get_producer(branch: Branch) -> ProducerIdAndEpoch:
    return ProducerIdAndEpoch(*get_id_and_epoch(branch))


async def open_(factory: BranchFactory) -> Branch:
    return await factory.written()


def ended(*, commit: bool, version: int = 0) -> Callable[[BranchFactory], Awaitable[Branch]]:
    async def make(factory: BranchFactory) -> Branch:
        branch = await factory.written()
        assert await factory.end(branch, commit=commit, version=version) == 0
        await factory.settled(branch)
        return branch

    return make


async def timed_out(factory: BranchFactory) -> Branch:
    """Return a branch that the broker has aborted. It has no records, which could come too late."""
    xid, producer = await factory.begun(timeout_ms=1)
    assert await factory.add(xid, producer) == 0
    branch = Branch(xid, NAME, KafkaBranchToken(producer.producer_id, producer.epoch).encode())

    async def is_aborted() -> bool:
        return await factory.state(branch) == "CompleteAbort"

    await until(is_aborted)
    return branch


async def taken_by_other_client(factory: BranchFactory) -> Branch:
    branch = await factory.written()
    await factory.strange_producer(branch)
    return branch


async def foreign_transaction(factory: BranchFactory) -> Branch:
    """Return a branch whose id another client has used to start a transaction."""
    branch = await factory.written()
    other_producer = await factory.strange_producer(branch)
    assert await factory.add(branch.xid, other_producer) == 0
    return branch


async def foreign_commit(factory: BranchFactory) -> Branch:
    branch = await factory.written()
    other_producer = await factory.strange_producer(branch)
    assert await factory.add(branch.xid, other_producer) == 0
    token = KafkaBranchToken(other_producer.producer_id, other_producer.epoch).encode()
    assert await factory.end(msgspec.structs.replace(branch, token=token), commit=True) == 0
    await factory.settled(branch)
    return branch


async def fenced_while_open(factory: BranchFactory) -> Branch:
    branch = await factory.written()
    await factory.cluster.init_producer_id(str(branch.xid), FENCE_TIMEOUT_MS)
    return branch


async def fenced_after_abort(factory: BranchFactory) -> Branch:
    branch = await ended(commit=False)(factory)
    await factory.cluster.init_producer_id(str(branch.xid), FENCE_TIMEOUT_MS)
    return branch


async def never_seen(factory: BranchFactory) -> Branch:
    token = KafkaBranchToken(1, 0, (WrittenRange(factory.topic, 0, 0, 1),))
    return Branch(new_xid(factory.log), NAME, token.encode())


async def committed_by_other_producer(factory: BranchFactory) -> Branch:
    """Return a branch whose id committed under a producer id other than the vote's."""
    branch = await ended(commit=True)(factory)
    producer_id, epoch = get_id_and_epoch(branch)
    return msgspec.structs.replace(
        branch, token=KafkaBranchToken(producer_id + 100_000, epoch).encode()
    )


async def nothing_added(factory: BranchFactory) -> Branch:
    xid, producer = await factory.begun()
    return Branch(xid, NAME, KafkaBranchToken(producer.producer_id, producer.epoch).encode())
