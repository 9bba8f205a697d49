"""Transactional ids in every state that a coordinator knows, made by plain requests.

Each has the records of one branch, as a vote leaves it; what happened to it afterwards differs.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeVar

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
from syncpoint.participants.kafka.config import KafkaConnectionConfig
from syncpoint.participants.kafka.embedded import Broker, Brokers
from syncpoint.participants.kafka.twophase.completion import (
    KafkaBranchCompleter,
    KafkaBranchToken,
    WrittenRange,
)
from syncpoint.participants.kafka.twophase.responses import FENCE_TIMEOUT_MS
from tests.support.pausing import stands_still

NAME = "events"
FOR_EVER_MS = 2_147_483_647
A_STRANGERS_MS = 60_000
PATIENT_SECONDS = 60.0
LATE_SECONDS_MAX = 8.0
"""How much later than it should something may end on a machine that is busy."""

_T = TypeVar("_T")


def new_log() -> LogId:
    return LogId(os.urandom(8).hex())


def new_xid(log: LogId) -> Xid:
    drawn = id_floor(time.time_ns() // 1_000_000)
    transaction = TransactionId(drawn[:24] + os.urandom(6).hex())
    return Xid(log, generate_member_id(), transaction, BranchId(os.urandom(8).hex()))


@asynccontextmanager
async def connected(brokers: Brokers | str, **options: Any) -> AsyncIterator[KafkaCluster]:
    servers = brokers if isinstance(brokers, str) else brokers.bootstrap_servers
    patient = {"request_timeout": PATIENT_SECONDS, **options}
    cluster = KafkaCluster(NAME, KafkaConnectionConfig.from_options(NAME, servers, **patient))
    try:
        await answered(cluster.open)
        await cluster.describe("sp:", PATIENT_SECONDS)  # the first id of all takes a while
        yield cluster
    finally:
        await cluster.close()


async def answered(ask: Callable[[], Awaitable[_T]]) -> _T:
    """Ask again where no answer came in time, as that of a broker that is only busy."""
    async with asyncio.timeout(PATIENT_SECONDS):
        while True:
            with suppress(KafkaUnavailable):
                return await ask()


async def pause(brokers: Brokers | Broker) -> None:
    """Returns when each stands still: the signal takes a moment to reach every thread."""
    brokers.pause()
    for broker in [brokers] if isinstance(brokers, Broker) else brokers.each:
        async with asyncio.timeout(PATIENT_SECONDS):
            while not stands_still(broker.process_id):
                await asyncio.sleep(0.005)


async def must_fail(servers: str, seconds: float = 10, **options: Any) -> TransactionError:
    """What opening raises: within its time, with a fix, without secrets, and nothing is left."""
    location = KafkaConnectionConfig.from_options(NAME, servers, request_timeout=seconds, **options)
    cluster = KafkaCluster(NAME, location)
    began = time.monotonic()
    try:
        with pytest.raises((KafkaUnavailable, ConfigurationError)) as caught:
            await cluster.open()
    finally:
        await cluster.close()
    assert time.monotonic() - began < seconds + LATE_SECONDS_MAX
    assert not [task for task in asyncio.all_tasks() if "aiokafka" in repr(task)]
    text = str(caught.value)
    assert f"participant {NAME!r}" in text or text.startswith(f"{NAME}: "), text
    assert "Fix: " in text and "\n" not in text
    assert str(options.get("sasl_plain_password", "\n")) not in text
    return caught.value


class Place:
    """One cluster, one topic, and what is done to ids there."""

    def __init__(self, cluster: KafkaCluster, topic: str, log: LogId | None = None) -> None:
        self.cluster = cluster
        self.finisher = KafkaBranchCompleter(NAME, cluster)
        self.topic = topic
        self.log = log or new_log()

    async def begun(
        self, timeout_ms: int = FOR_EVER_MS, xid: Xid | None = None
    ) -> tuple[Xid, ProducerIdAndEpoch]:
        """An id with a producer that has written nothing."""
        xid = xid or new_xid(self.log)
        return xid, await self.cluster.init_producer_id(str(xid), timeout_ms)

    async def written(
        self,
        *values: bytes,
        timeout_ms: int = FOR_EVER_MS,
        partition: int = 0,
        xid: Xid | None = None,
    ) -> Branch:
        """A branch that could vote: records are written in a transaction that is open."""
        xid, producer = await self.begun(timeout_ms, xid)
        assert await self.add(xid, producer, partition) == 0
        values = values or (xid.branch.encode(),)
        first = await self.write(xid, producer, *values, partition=partition)
        written = (WrittenRange(self.topic, partition, first, len(values)),)
        token = KafkaBranchToken(producer.producer_id, producer.epoch, written)
        return Branch(xid, NAME, token.encode())

    async def add(self, xid: Xid, producer: ProducerIdAndEpoch, partition: int = 0) -> int:
        """The code of AddPartitionsToTxn."""
        request = requests.add_partitions(
            str(xid), producer.producer_id, producer.epoch, {self.topic: [partition]}
        )
        answer = await self.cluster.request_coordinator(str(xid), request)
        return requests.error_codes(answer)[0]

    async def write(
        self,
        xid: Xid,
        producer: ProducerIdAndEpoch,
        *values: bytes,
        sequence: int = 0,
        partition: int = 0,
    ) -> int:
        """Produce one batch; the offset of its first record."""
        builder = aiokafka_compat.DefaultRecordBatchBuilder(
            2, 0, 1, producer.producer_id, producer.epoch, sequence, 1 << 20
        )
        for number, value in enumerate(values):
            builder.append(number, None, key=None, value=value, headers=[])
        batch = {self.topic: [(partition, bytes(builder.build()))]}
        async with asyncio.timeout(PATIENT_SECONDS):
            while True:
                await self.cluster.get_partitions(self.topic)
                leader = self.cluster.leader(self.topic, partition)
                assert leader is not None
                answer = await self.cluster.request(leader, requests.produce(str(xid), batch, 5000))
                ((_, ((_, code, offset, *_),)),) = answer.topics
                if code != KafkaErrorCode.NOT_LEADER_OR_FOLLOWER:  # as of a topic that is quite new
                    break
                await self.cluster.refresh()
        assert code == 0, code
        found: int = offset
        return found

    async def end(self, branch: Branch, *, commit: bool, version: int = 0) -> int:
        """The code of EndTxn with the pair that the branch saved."""
        who = str(branch.xid), *pair_of(branch), commit
        if version == 0:
            request = requests.end_transaction(*who[:3], commit=commit)
        else:
            request = requests.end_transaction_v5(*who[:3], commit=commit)
        code: int = (await self.cluster.request_coordinator(str(branch.xid), request)).error_code
        return code

    async def state(self, branch: Branch) -> str | None:
        """In the coordinator's words; None when it does not know the id."""
        found = await self.cluster.describe(str(branch.xid))
        return None if found is None else found.state

    async def settled(self, branch: Branch) -> TransactionDescription | None:
        """What the coordinator says of it when markers are in the partitions."""
        async with asyncio.timeout(PATIENT_SECONDS):
            while True:
                found = await self.cluster.describe(str(branch.xid))
                if found is None or not found.state.startswith("Prepare"):
                    return found
                await asyncio.sleep(0.005)

    async def strange_producer(self, branch: Branch) -> ProducerIdAndEpoch:
        """A stranger begins a producer with the branch's id."""
        return await self.cluster.init_producer_id(str(branch.xid), A_STRANGERS_MS)


def pair_of(branch: Branch) -> tuple[int, int]:
    token = KafkaBranchToken.decode(branch.token)
    assert token is not None
    return token.producer_id, token.epoch


def producer_of(branch: Branch) -> ProducerIdAndEpoch:
    return ProducerIdAndEpoch(*pair_of(branch))


async def open_(place: Place) -> Branch:
    return await place.written()


def ended(*, commit: bool, version: int = 0) -> Callable[[Place], Awaitable[Branch]]:
    async def make(place: Place) -> Branch:
        branch = await place.written()
        assert await place.end(branch, commit=commit, version=version) == 0
        await place.settled(branch)
        return branch

    return make


async def timed_out(place: Place) -> Branch:
    branch = await place.written(timeout_ms=300)
    async with asyncio.timeout(PATIENT_SECONDS):
        while True:
            found = await place.settled(branch)
            assert found is not None
            if found.state != "Ongoing":
                return branch
            await asyncio.sleep(0.02)


async def taken_by_a_stranger(place: Place) -> Branch:
    branch = await place.written()
    await place.strange_producer(branch)
    return branch


async def strangers_own(place: Place) -> Branch:
    """A stranger has begun a transaction of his own with the id."""
    branch = await place.written()
    stranger = await place.strange_producer(branch)
    assert await place.add(branch.xid, stranger) == 0
    return branch


async def strangers_own_committed(place: Place) -> Branch:
    branch = await place.written()
    stranger = await place.strange_producer(branch)
    assert await place.add(branch.xid, stranger) == 0
    token = KafkaBranchToken(stranger.producer_id, stranger.epoch).encode()
    assert await place.end(msgspec.structs.replace(branch, token=token), commit=True) == 0
    await place.settled(branch)
    return branch


async def fenced_while_open(place: Place) -> Branch:
    branch = await place.written()
    await place.cluster.init_producer_id(str(branch.xid), FENCE_TIMEOUT_MS)
    return branch


async def fenced_after_abort(place: Place) -> Branch:
    branch = await ended(commit=False)(place)
    await place.cluster.init_producer_id(str(branch.xid), FENCE_TIMEOUT_MS)
    return branch


async def never_seen(place: Place) -> Branch:
    token = KafkaBranchToken(1, 0, (WrittenRange(place.topic, 0, 0, 1),))
    return Branch(new_xid(place.log), NAME, token.encode())


async def of_another_producer(place: Place) -> Branch:
    """The id has committed, but under another producer id than the vote told."""
    branch = await ended(commit=True)(place)
    producer_id, epoch = pair_of(branch)
    return msgspec.structs.replace(
        branch, token=KafkaBranchToken(producer_id + 100_000, epoch).encode()
    )


async def nothing_added(place: Place) -> Branch:
    xid, producer = await place.begun()
    return Branch(xid, NAME, KafkaBranchToken(producer.producer_id, producer.epoch).encode())
