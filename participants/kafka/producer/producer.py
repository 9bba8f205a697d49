"""Lightweight producer for one branch, over the connections that all branches share.

An aiokafka producer per branch would spend half its time on connections and metadata. This one
sends the KIP-98 requests directly: InitProducerId once, while the caller is still working;
AddPartitionsToTxn before a partition's first record; and Produce. It never sends EndTxn, which is
left to the process that knows the decision.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

import msgspec
from aiokafka.structs import RecordMetadata

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.coordinator.model import Xid

from ..client.cluster import (
    KafkaCluster,
    KafkaUnavailable,
)
from ..client.failures import (
    to_abort,
)
from ..twophase.completion import KafkaBranchToken
from .offsets import GroupMembership, OffsetCommitter
from .records import (
    Batch,
    KafkaRecord,
    ProducerOptions,
    call_partitioner,
    partition_for_key,
    validate_offsets,
    validate_partition,
    validate_record,
    validate_topic,
)
from .sender import BatchSender
from .state import (
    AcquireId,
    PartitionQueue,
    ProducerState,
)

MAX_QUEUED_BATCHES = 16
"""Number of queued batches in a partition at which `send` blocks."""

SEND_AFTER_COMMIT = "send after the commit began: finish every send before the function returns"
STILL_SENDING = (
    "a send was still running when its transaction ended: wait for every task and thread that "
    "sends before the function returns"
)

TRANSACTION_HEADER = "syncpoint-transaction"
"""Header with the transaction id, added to each record not sent in a batch."""


class BranchProducer:
    """Sends the records and offsets of one branch.

    Created on the event loop when the branch starts; see `ProducerState` for the arguments. After
    the first failure nothing more is sent and the branch votes no, even if the caller caught the
    exception.
    """

    def __init__(
        self,
        cluster: KafkaCluster,
        xid: Xid,
        timeout_ms: int,
        options: ProducerOptions,
        deadline: float,
        take_id: AcquireId | None = None,
    ) -> None:
        self._name = str(xid)
        self._state = ProducerState(cluster, self._name, timeout_ms, deadline, take_id)
        self._sender = BatchSender(self._state, options)
        self._offsets = OffsetCommitter(self._state)
        self._options = options
        self._own_headers = [(TRANSACTION_HEADER, xid.transaction.encode())]
        self._sticky_partitions: dict[str, int] = {}
        self._active_calls = 0
        self._sealed = False

    @property
    def may_be_open(self) -> bool:
        """True once a request that opens the transaction may have reached the broker."""
        return self._state.may_be_open

    def limit_retries(self, seconds: float) -> None:
        """Fail once a partition has been unwritable for `seconds`, instead of at the deadline."""
        self._sender.retry_limit = seconds

    def raise_batch_size(self, size: int) -> None:
        """Let new batches grow to `size` bytes, but not beyond the limit for a request."""
        size = min(max(size, self._options.max_batch_size), self._options.max_request_size)
        self._options = msgspec.structs.replace(self._options, max_batch_size=size)

    @property
    def unwritable_topic(self) -> str | None:
        """The topic that exceeded the limit of `limit_retries`, if any."""
        return self._sender.unwritable_topic

    @property
    def has_unanswered_request(self) -> bool:
        """True if the branch has failed because a request could not be resent."""
        return self._state.has_unanswered_request

    @property
    def has_failing_partition(self) -> bool:
        """True if the last attempt to write to some partition failed."""
        return any(queue.failing_since is not None for queue in self._state.queues.values())

    @property
    def wait_description(self) -> str:
        """A phrase about unacknowledged sends for timeout messages, or "" if there are none."""
        queues = [queue for queue in self._state.queues.values() if queue.batches]
        if queues:
            count = sum(
                pending.batch.record_count() for queue in queues for pending in queue.batches
            )
            summary = f"had not written {count} records to {', '.join(map(str, queues))}"
            return ": ".join(filter(None, (summary, self._state.cluster.throttle_reason)))
        return "had not acknowledged a send" if self._active_calls else ""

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
            name = validate_topic(topic)
            chosen = None if partition is None else validate_partition(partition)
            max_size = self._options.max_request_size
            own = self._own_headers
            record = validate_record(value, key, timestamp_ms, headers, max_size, own)
            return await self._enqueue(name, chosen, record)

        return await self._run_send(take)

    async def send_record(
        self, topic: str, partition: int | None, record: KafkaRecord
    ) -> asyncio.Future[RecordMetadata]:
        """Like `send`, for a record that is already validated."""
        return await self._run_send(lambda: self._enqueue(topic, partition, record))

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
            name = validate_topic(topic)
            chosen = validate_partition(partition)
            queue = await self._select_queue(name, chosen, None)
            batch._hand_over()
            if not batch.record_count():
                empty: asyncio.Future[RecordMetadata | None]
                empty = asyncio.get_running_loop().create_future()
                empty.set_result(None)
                return empty
            future = queue.append_batch(batch)
            self._sender.schedule(is_full=True)
            return future

        return await self._run_send(take)

    async def send_offsets(self, offsets: object, group: object) -> None:
        """Add a consumer group's offsets to the transaction and wait for the acknowledgment.

        `group` is a group id or an `AIOKafkaConsumer`. For a consumer, the broker rejects the
        offsets if it is no longer a member. Raises like `send`.
        """

        async def take() -> None:
            validated = validate_offsets(offsets)
            membership = GroupMembership.from_argument(group)
            if validated:
                self._sender.initialize()
                await self._offsets.commit(validated, membership)

        await self._run_send(take)

    async def seal(self) -> None:
        """Reject further sends and flush the queued records. `token` then reports the result."""
        sealed = asyncio.Event()
        self.when_sealed(sealed.set)
        await sealed.wait()

    def when_sealed(self, callback: Callable[[], object]) -> None:
        """Callback form of `seal`. `callback` runs later, in the caller's context."""
        self._sealed = True
        if self._active_calls:
            # The vote would not cover that send, and the commit could omit its record.
            self._state.fail(TransactionAborted(STILL_SENDING))
        self._sender.flush_then(callback)

    def token(self) -> KafkaBranchToken | None:
        """Return the token for the vote, or None if nothing was sent.

        Raises `TransactionAborted` if any send failed.
        """
        self._state.raise_if_failed()
        return self.partial_token

    @property
    def partial_token(self) -> KafkaBranchToken | None:
        """The token so far, even if the branch has failed. None if no transaction can be open."""
        if not self._state.may_be_open:
            return None
        producer = self._state.producer
        assert producer is not None, "nothing is sent without a producer"
        name = self._state.transactional_id
        return KafkaBranchToken(
            producer.producer_id,
            producer.epoch,
            self._sender.written,
            self._offsets.groups,
            name if name != self._name else "",
            self._offsets.partitions,
        )

    async def abandon(self) -> None:
        """Stop sending and fail all pending futures. Does not abort the Kafka transaction."""
        self._sealed = True
        self._state.fail(TransactionAborted("the transaction ended before this was written"))
        await self._sender.stop()

    async def _run_send[T](self, operation: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run one send. Any exception fails the branch, which must not commit without it."""
        if self._sealed:
            raise TransactionError(SEND_AFTER_COMMIT)
        self._state.raise_if_failed()
        self._active_calls += 1
        try:
            return await operation()
        except TransactionAborted as error:
            self._state.fail(error)
            raise
        except TransactionError as error:
            self._state.fail(to_abort(error))
            raise
        except BaseException as error:
            self._state.fail(TransactionAborted(f"a send was stopped: {type(error).__name__}"))
            raise
        finally:
            self._active_calls -= 1

    async def _enqueue(
        self, topic: str, partition: int | None, record: KafkaRecord
    ) -> asyncio.Future[RecordMetadata]:
        queue = await self._select_queue(topic, partition, record.key)
        future = queue.append(record, self._options)
        is_full = len(queue.batches) > 1
        if is_full:
            self._sticky_partitions.pop(topic, None)  # the next batch may go to another partition
        self._sender.schedule(is_full=is_full)
        return future

    async def _select_queue(
        self, topic: str, partition: int | None, key: bytes | None
    ) -> PartitionQueue:
        """Return a record's queue once it has capacity. Raises if failed or sealed."""
        partitions = await self._partitions(topic)
        if partition is None:
            partition = self._choose_partition(topic, key, partitions)
        elif partition not in partitions:
            raise TransactionError(
                f"topic {topic} has no partition {partition}: it has {len(partitions)}, counted "
                "from 0"
            )
        queue = self._sender.get_queue(topic, partition)
        while len(queue.batches) >= MAX_QUEUED_BATCHES:
            await asyncio.wait({queue.batches[0].settled})
        # The branch may have failed or begun its commit during these waits.
        self._state.raise_if_failed()
        if self._sealed:
            raise TransactionError(SEND_AFTER_COMMIT)
        return queue

    async def _partitions(self, topic: str) -> Sequence[int]:
        cached = self._state.cluster.cached_partitions(topic)
        if cached is not None:
            return cached
        try:
            async with asyncio.timeout(self._state.remaining):
                return await self._state.cluster.get_partitions(topic)
        except TimeoutError:
            raise self._state.deadline_error(f"topic {topic} could not be looked up") from None
        except KafkaUnavailable as error:
            raise to_abort(error) from error

    def _choose_partition(self, topic: str, key: bytes | None, partitions: Sequence[int]) -> int:
        """Ask the partitioner. If any partition will do, keep one until a batch fills."""
        partitioner = self._options.partitioner
        if not isinstance(partitioner, str):
            available = self._available(topic, partitions)
            return call_partitioner(partitioner, key, list(partitions), available)
        chosen = partition_for_key(key, partitions, partitioner)
        if chosen is None:
            chosen = self._sticky_partitions.get(topic)
            if chosen is None or chosen not in partitions:
                chosen = random.choice(self._available(topic, partitions) or partitions)
                self._sticky_partitions[topic] = chosen
        return chosen

    def _available(self, topic: str, partitions: Sequence[int]) -> list[int]:
        leader = self._state.cluster.leader
        return [partition for partition in partitions if leader(topic, partition) is not None]
