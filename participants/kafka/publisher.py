"""Lightweight producer for one branch, over the connections that all branches share.

An aiokafka producer per branch would spend half its time on connections and metadata. This one
sends the KIP-98 requests directly: InitProducerId once, while the caller is still working;
AddPartitionsToTxn before a partition's first record; and Produce. It never sends EndTxn, which is
left to the process that knows the decision.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar

from aiokafka.structs import RecordMetadata  # type: ignore[import-untyped]

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.coordinator.model import Xid
from syncpoint.participants.kafka.cluster import Cluster, KafkaUnavailable
from syncpoint.participants.kafka.course import OpenBranch, TakeId
from syncpoint.participants.kafka.finishing import BranchToken
from syncpoint.participants.kafka.lanes import Lane
from syncpoint.participants.kafka.offsets import Group, Offsets
from syncpoint.participants.kafka.records import (
    Batch,
    Options,
    Record,
    checked_offsets,
    checked_partition,
    checked_record,
    checked_topic,
    partition_of,
)
from syncpoint.participants.kafka.rounds import Rounds

_T = TypeVar("_T")

WAITING_BATCHES_MAX = 16
"""Number of queued batches in a partition at which `send` blocks."""

COMMIT_BEGAN = "send after the commit began: finish every send before the function returns"
STILL_SENDING = (
    "a send was still running when its transaction ended: wait for every task and thread that "
    "sends before the function returns"
)

TRANSACTION_HEADER = "syncpoint-transaction"
"""Header with the transaction id, added for tracing to each record not sent in a batch."""


class Publisher:
    """Sends the records and offsets of one branch.

    Created on the event loop when the branch starts; see `ProducerState` for the arguments. After
    the first failure nothing more is sent and the branch votes no, even if the caller caught the
    exception.
    """

    def __init__(
        self,
        cluster: Cluster,
        xid: Xid,
        timeout_ms: int,
        options: Options,
        deadline: float,
        take_id: TakeId | None = None,
    ) -> None:
        self._name = str(xid)
        self._course = OpenBranch(cluster, self._name, timeout_ms, deadline, take_id)
        self._rounds = Rounds(self._course, options)
        self._offsets = Offsets(self._course)
        self._options = options
        self._own_headers = [(TRANSACTION_HEADER, xid.transaction.encode())]
        self._keyless: dict[str, int] = {}
        self._calls = 0
        self._sealed = False

    @property
    def may_be_open(self) -> bool:
        """True once a request that opens the transaction may have reached the broker."""
        return self._course.may_be_open

    @property
    def waits(self) -> str:
        """A phrase about unacknowledged sends for timeout messages, or "" if there are none."""
        queues = [queue for queue in self._course.lanes.values() if queue.parcels]
        if queues:
            count = sum(
                pending.batch.record_count() for queue in queues for pending in queue.parcels
            )
            summary = f"had not written {count} records to {', '.join(map(str, queues))}"
            return ": ".join(filter(None, (summary, self._course.cluster.silence)))
        return "had not acknowledged a send" if self._calls else ""

    async def send(
        self,
        topic: object,
        value: object,
        key: object,
        partition: object,
        timestamp_ms: object,
        headers: object,
    ) -> asyncio.Future[RecordMetadata]:
        """Queue a record. The future completes when it is written or the branch fails.

        Raises `TransactionError` for an invalid argument or once the commit has started, and
        `TransactionAborted` if the branch has failed.
        """

        async def take() -> asyncio.Future[RecordMetadata]:
            name = checked_topic(topic)
            chosen = None if partition is None else checked_partition(partition)
            max_size = self._options.max_request_size
            own = self._own_headers
            record = checked_record(value, key, timestamp_ms, headers, max_size, own)
            return await self._take(name, chosen, record)

        return await self._call(take)

    async def send_record(
        self, topic: str, partition: int | None, record: Record
    ) -> asyncio.Future[RecordMetadata]:
        """Like `send`, for a record that is already validated."""
        return await self._call(lambda: self._take(topic, partition, record))

    async def send_batch(
        self, batch: object, topic: object, partition: object
    ) -> asyncio.Future[RecordMetadata | None]:
        """Queue a batch from `Kafka.create_batch()`. The future has its first record's offset.

        An empty batch is not sent, and its result is None. Raises like `send`.
        """

        async def take() -> asyncio.Future[RecordMetadata | None]:
            if not isinstance(batch, Batch):
                raise TransactionError(
                    "batch is not from create_batch(): create one with it, fill it and send it"
                )
            name, chosen = checked_topic(topic), checked_partition(partition)
            queue = await self._lane(name, chosen, None)
            batch.give_away()
            if not batch.record_count():
                empty: asyncio.Future[RecordMetadata | None]
                empty = asyncio.get_running_loop().create_future()
                empty.set_result(None)
                return empty
            future = queue.append_batch(batch)
            self._rounds.wait(is_full=True)
            return future

        return await self._call(take)

    async def send_offsets(self, offsets: object, group: object) -> None:
        """Add a consumer group's offsets to the transaction and wait for the acknowledgment.

        `group` is a group id or an `AIOKafkaConsumer`. For a consumer, the broker rejects the
        offsets if it is no longer a member. Raises like `send`.
        """

        async def take() -> None:
            validated, membership = checked_offsets(offsets), Group.of(group)
            if validated:
                self._rounds.begin()
                await self._offsets.commit(validated, membership)

        await self._call(take)

    async def seal(self) -> None:
        """Reject further sends and flush the queued records. `token` then reports the result."""
        sealed = asyncio.Event()
        self.when_sealed(sealed.set)
        await sealed.wait()

    def when_sealed(self, callback: Callable[[], object]) -> None:
        """Callback form of `seal`. `callback` runs later, in the caller's context."""
        self._sealed = True
        if self._calls:
            self._course.fail(TransactionAborted(STILL_SENDING))
        self._rounds.when_done(callback)

    def token(self) -> BranchToken | None:
        """Return the token for the vote, or None if nothing was sent.

        Raises `TransactionAborted` if any send failed.
        """
        self._course.raise_failure()
        return self.token_so_far

    @property
    def token_so_far(self) -> BranchToken | None:
        """The token so far, even if the branch has failed. None if no transaction can be open."""
        if not self._course.may_be_open:
            return None
        producer = self._course.producer
        assert producer is not None, "nothing is sent without a producer"
        name = self._course.transactional_id
        return BranchToken(
            producer.producer_id,
            producer.epoch,
            self._rounds.written,
            self._offsets.groups,
            name if name != self._name else "",
        )

    async def give_up(self) -> None:
        """Stop sending and fail all pending futures. Does not abort the Kafka transaction."""
        self._sealed = True
        self._course.fail(TransactionAborted("the transaction ended before this was written"))
        await self._rounds.stop()

    async def _call(self, operation: Callable[[], Coroutine[Any, Any, _T]]) -> _T:
        """Run one send. Any exception fails the branch, which must not commit without it."""
        if self._sealed:
            raise TransactionError(COMMIT_BEGAN)
        self._course.raise_failure()
        self._calls += 1
        try:
            return await operation()
        except TransactionAborted as error:
            self._course.fail(error)
            raise
        except TransactionError as error:
            self._course.fail(TransactionAborted(str(error)))
            raise
        except BaseException as error:
            self._course.fail(TransactionAborted(f"a send was stopped: {type(error).__name__}"))
            raise
        finally:
            self._calls -= 1

    async def _take(
        self, topic: str, partition: int | None, record: Record
    ) -> asyncio.Future[RecordMetadata]:
        queue = await self._lane(topic, partition, record.key)
        future = queue.append(record, self._options)
        is_full = len(queue.parcels) > 1
        if is_full:
            self._keyless.pop(topic, None)  # the next batch may go to another partition
        self._rounds.wait(is_full=is_full)
        return future

    async def _lane(self, topic: str, partition: int | None, key: bytes | None) -> Lane:
        """Return a record's queue once it has capacity. Raises if failed or sealed."""
        partitions = await self._partitions(topic)
        if partition is None:
            partition = self._choose(topic, key, partitions)
        elif partition not in partitions:
            raise TransactionError(
                f"topic {topic} has no partition {partition}: it has {len(partitions)}, counted "
                "from 0"
            )
        queue = self._rounds.lane(topic, partition)
        while len(queue.parcels) >= WAITING_BATCHES_MAX:
            await asyncio.wait({queue.parcels[0].settled})
        self._course.raise_failure()
        if self._sealed:
            raise TransactionError(COMMIT_BEGAN)
        return queue

    async def _partitions(self, topic: str) -> Sequence[int]:
        cached = self._course.cluster.partitions_at_hand(topic)
        if cached is not None:
            return cached
        try:
            async with asyncio.timeout(self._course.seconds_left):
                return await self._course.cluster.partitions_of(topic)
        except TimeoutError:
            raise self._course.too_late(f"topic {topic} could not be looked up") from None
        except KafkaUnavailable as error:
            raise TransactionAborted(str(error), retryable=True) from error

    def _choose(self, topic: str, key: bytes | None, partitions: Sequence[int]) -> int:
        """Partition by key (murmur2); without a key, keep one partition until a batch fills."""
        if key is not None:
            return partition_of(key, partitions)
        chosen = self._keyless.get(topic)
        if chosen is None or chosen not in partitions:
            cluster = self._course.cluster
            available = [
                partition
                for partition in partitions
                if cluster.leader(topic, partition) is not None
            ]
            chosen = self._keyless[topic] = partition_of(None, available or partitions)
        return chosen
