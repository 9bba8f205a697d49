"""The task that sends a branch's record batches to the partition leaders, with retries."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.coordinator.runtime.retry import Backoff

from ..client import requests
from ..client.cluster import (
    KafkaUnavailable,
    ProducerIdAndEpoch,
    RequestRefused,
)
from ..client.failures import (
    RETRIABLE_ERRORS,
    UNKNOWN_PARTITION_ERRORS,
    abort_error,
    to_abort,
)
from ..client.requests import KafkaErrorCode, format_error_code
from ..twophase.completion import WrittenRange
from .records import (
    ProducerOptions,
)
from .state import (
    INITIAL_BACKOFF,
    MAX_BACKOFF,
    UNKNOWN_OFFSET,
    PartitionQueue,
    ProducerState,
)

_MISSING_RESULT = (KafkaErrorCode.REQUEST_TIMED_OUT, UNKNOWN_OFFSET, -1, -1)

_TRANSACTION_WIDE_ERRORS = requests.COORDINATOR_ERRORS | {
    KafkaErrorCode.CONCURRENT_TRANSACTIONS,
    KafkaErrorCode.OPERATION_NOT_ATTEMPTED,
}
"""Retriable errors that are reported for a partition, but not caused by it."""


class BatchSender:
    """Sends the queued batches of one branch. If the branch fails, all of them fail.

    Records are buffered until a batch is full, `linger_ms` elapses, or the branch is prepared.
    Their partitions are added to the transaction in the meantime, which saves the vote a round
    trip. Batches are sent in rounds: at most one per partition, to all leaders concurrently. After
    a retriable error a batch is resent in the next round, in the same order and with the same
    sequence number, until the deadline.
    """

    def __init__(self, state: ProducerState, options: ProducerOptions) -> None:
        self._state = state
        self._options = options
        self._loop = asyncio.get_running_loop()
        self._queues = state.queues
        self._task: asyncio.Task[None] | None = None
        self._flush_at: float | None = None
        """Event loop time at which `linger_ms` elapses for the queued records."""
        self._linger: asyncio.TimerHandle | None = None
        self._ready = asyncio.Event()
        """Set when the queued batches should be sent; clear while the queues are empty."""
        self._round_started = self._loop.time()
        self._id_busy_since = math.inf
        self.retry_limit = math.inf
        """Seconds after which a partition's retriable errors fail the branch."""
        self.unwritable_topic: str | None = None
        """The topic that exceeded `retry_limit`."""

    def get_queue(self, topic: str, partition: int) -> PartitionQueue:
        queue = self._queues.get((topic, partition))
        if queue is None:
            queue = self._queues[topic, partition] = PartitionQueue(topic, partition)
        return queue

    def initialize(self) -> None:
        """Start obtaining the producer id even though no record is queued."""
        if self._state.producer is None:
            self._start()

    def schedule(self, *, is_full: bool) -> None:
        """Schedule newly queued records: now if a batch is full, else after `linger_ms`."""
        if is_full or not self._options.linger_ms:
            self.flush()
        elif self._flush_at is None and not self._ready.is_set():
            self._flush_at = self._loop.time() + self._options.linger_ms / 1000
            self._start()

    def flush(self) -> None:
        """Send the queued batches, and any that are queued in the meantime."""
        self._stop_lingering()
        if self._has_pending:
            self._ready.set()
            self._start()

    def flush_then(self, callback: Callable[[], object]) -> None:
        """Flush, and call `callback` once the queues are empty or the branch has failed."""
        self.flush()
        if self._task is None or self._state.failure is not None:
            self._loop.call_soon(callback)
        else:
            self._task.add_done_callback(lambda _: callback())

    async def stop(self) -> None:
        """Cancel sending and wait for the task to exit."""
        self._stop_lingering()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    @property
    def written(self) -> tuple[WrittenRange, ...]:
        return tuple(filter(None, [queue.result for queue in self._queues.values()]))

    @property
    def _has_pending(self) -> bool:
        return any(queue.batches for queue in self._queues.values())

    def _start(self) -> None:
        if self._task is None or self._task.done():
            self._task = self._loop.create_task(self._transmit())

    async def _wait_until_ready(self) -> None:
        """Wait for a flush. Initialization usually outlasts `linger_ms`, so no timer is needed."""
        if self._flush_at is not None:
            if self._flush_at <= self._loop.time():
                self.flush()
            else:
                self._linger = self._loop.call_at(self._flush_at, self.flush)
        await self._ready.wait()

    def _stop_lingering(self) -> None:
        self._flush_at = None
        if self._linger is not None:
            self._linger.cancel()
            self._linger = None

    async def _transmit(self) -> None:
        """Wait for a flush, then send rounds until the queues are empty or the branch fails."""
        try:
            producer = self._state.producer or await self._state.initialize()
            if not self._ready.is_set() and self._has_pending:
                # The result is ignored, because the rounds retry a failure.
                await self._add_partitions(producer, self._unregistered_queues())
                await self._wait_until_ready()
            backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)
            while self._has_pending:
                self._round_started = self._loop.time()
                retry_reason = await self._send_round(producer)
                if retry_reason and self._has_pending:
                    await self._state.back_off(backoff, retry_reason)
                else:
                    backoff.reset()
            self._ready.clear()
        except TransactionAborted as error:
            self._state.fail(error)
        except TransactionError as error:
            self._state.fail(to_abort(error))
        except Exception as error:  # a bug; do not leave the waiters hanging
            self._state.fail(TransactionAborted(f"{type(error).__name__}: {error}"))
            raise

    async def _send_round(self, producer: ProducerIdAndEpoch) -> str:
        """Send the first batch of each partition. Returns the reason for a retry, or ""."""
        retry_reason = await self._add_partitions(producer, self._unregistered_queues())
        if retry_reason or self._state.failure is not None:
            return retry_reason
        queues = [queue for queue in self._queues.values() if queue.batches and queue.is_added]
        sends: list[tuple[int, list[PartitionQueue]]] = []
        by_leader: dict[int, tuple[int, list[PartitionQueue]]] = {}
        for queue in queues:
            if not queue.batches:
                continue  # the branch has failed meanwhile
            leader = self._state.cluster.leader(*queue.topic_partition)
            if leader is None:
                retry_reason = await self._refresh_leader(queue)
                self._note_failure(queue, retry_reason)
                continue
            batch_size = len(queue.encode_next(producer.producer_id, producer.epoch))
            size, request_queues = by_leader.get(leader, (0, []))
            if not request_queues or size + batch_size > self._options.max_request_size:
                size = 0
                request_queues = []
                sends.append((leader, request_queues))
            request_queues.append(queue)
            by_leader[leader] = size + batch_size, request_queues
        if len(sends) == 1:  # the common case, which needs no extra task
            return await self._produce(producer, *sends[0]) or retry_reason
        results = await asyncio.gather(*(self._produce(producer, *send) for send in sends))
        return next(filter(None, results), retry_reason)

    def _unregistered_queues(self) -> list[PartitionQueue]:
        return [queue for queue in self._queues.values() if queue.batches and not queue.is_added]

    async def _add_partitions(
        self, producer: ProducerIdAndEpoch, queues: Sequence[PartitionQueue]
    ) -> str:
        """Add partitions to the transaction. Returns the reason for a retry, or ""."""
        if not queues:
            return ""
        state = self._state
        # Set first, because the request opens the transaction even if its response is lost.
        state.may_be_open = True
        topics: dict[str, list[int]] = {}
        for queue in queues:
            topics.setdefault(queue.topic_partition.topic, []).append(
                queue.topic_partition.partition
            )
        producer_fields = state.transactional_id, producer.producer_id, producer.epoch
        request = requests.add_partitions(*producer_fields, topics)
        try:
            response = await state.cluster.request_coordinator(
                producer_fields[0], request, state.remaining
            )
        except KafkaUnavailable as error:
            state.require_resendable(error)
            return str(error)
        codes = {
            (topic, partition): code
            for topic, partitions in response.errors
            for partition, code in partitions
        }
        retry_reason = ""
        for queue in queues:
            code = codes.get(queue.topic_partition, KafkaErrorCode.REQUEST_TIMED_OUT)
            queue.is_added = code == KafkaErrorCode.NONE
            if not queue.is_added:
                retry_reason = await self._handle_error(queue, code) or retry_reason
        return retry_reason

    async def _produce(
        self, producer: ProducerIdAndEpoch, leader: int, queues: Sequence[PartitionQueue]
    ) -> str:
        """Send the first batch of each queue to `leader`. Returns the reason for a retry, or ""."""
        state = self._state
        topics: dict[str, list[tuple[int, bytes]]] = {}
        for queue in queues:
            if queue.batches:  # else the branch has failed meanwhile
                content = queue.encode_next(producer.producer_id, producer.epoch)
                topics.setdefault(queue.topic_partition.topic, []).append(
                    (queue.topic_partition.partition, content)
                )
        if not topics:
            return ""
        milliseconds = int(min(state.remaining, self._options.replication_seconds) * 1000)
        request = requests.produce(state.transactional_id, topics, max(milliseconds, 1))
        try:
            response = await state.cluster.request(leader, request)
        except KafkaUnavailable as error:
            for queue in queues:
                self._note_failure(queue, f"{queue}: {error}")
            return str(error)
        results = {
            (topic, partition): rest
            for topic, partitions in response.topics
            for partition, *rest in partitions
        }
        retry_reason = ""
        for queue in queues:
            if queue.batches:
                result = results.get(queue.topic_partition, _MISSING_RESULT)
                retry_reason = await self._handle_result(queue, *result[:4]) or retry_reason
        return retry_reason

    async def _handle_result(
        self, queue: PartitionQueue, code: int, base_offset: int, broker_ms: int, log_start: int
    ) -> str:
        if code == KafkaErrorCode.DUPLICATE_SEQUENCE_NUMBER:
            # An earlier attempt wrote the batch, and its response was lost.
            code = KafkaErrorCode.NONE
            base_offset = UNKNOWN_OFFSET
        if code != KafkaErrorCode.NONE:
            return await self._handle_error(queue, code)
        problem = queue.acknowledge(base_offset, broker_ms, log_start)
        if problem:
            self._state.fail(TransactionAborted(problem, retryable=True))
        return ""

    async def _handle_error(self, queue: PartitionQueue, code: int) -> str:
        """Return the reason for a retry, or fail the branch and return "" if the error is fatal."""
        if code not in RETRIABLE_ERRORS:
            self._state.fail(abort_error(str(queue), code))
            return ""
        if code in UNKNOWN_PARTITION_ERRORS:
            await self._refresh_leader(queue)
        reason = f"{queue}: {format_error_code(code)}"
        if code not in _TRANSACTION_WIDE_ERRORS:
            self._note_failure(queue, reason)
        elif code == KafkaErrorCode.CONCURRENT_TRANSACTIONS:
            # The id's last transaction may be waiting to write its marker to a failed partition.
            now = self._loop.time()
            self._id_busy_since = min(self._id_busy_since, now)
            if now - self._id_busy_since >= self.retry_limit + self._state.cluster.request_timeout:
                self._state.fail(TransactionAborted(reason, retryable=True))
        return reason

    def _note_failure(self, queue: PartitionQueue, reason: str) -> None:
        """Fail the branch if the partition has been failing for `retry_limit`."""
        if self._state.failure is not None or self._state.cluster.throttle_reason:
            return
        if queue.failing_since is None:
            queue.failing_since = self._round_started
        if self._loop.time() - queue.failing_since >= self.retry_limit:
            self.unwritable_topic = queue.topic_partition.topic
            self._state.fail(TransactionAborted(reason, retryable=True))

    async def _refresh_leader(self, queue: PartitionQueue) -> str:
        """Refresh a partition's leader, and fail the branch if its topic no longer exists."""
        cluster = self._state.cluster
        with suppress(KafkaUnavailable):
            await cluster.refresh()
            try:
                await cluster.get_partitions(queue.topic_partition.topic)
            except RequestRefused as error:
                self._state.fail(to_abort(error))
        return f"{queue} has no leader"
