"""Send a branch's batches to the partition leaders with AddPartitionsToTxn and Produce.

Records are buffered until a batch is full, `linger_ms` elapses, or the branch is prepared. Their
partitions are added to the transaction in the meantime, which saves the vote a round trip. Batches
are sent in rounds: at most one per partition, to all leaders concurrently. After a retriable error
a batch is resent in the next round, in the same order and with the same sequence number, until the
deadline.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.participants.kafka import messages
from syncpoint.participants.kafka.cluster import KafkaUnavailable, Producer, RequestRefused
from syncpoint.participants.kafka.course import PAUSE_FIRST, OpenBranch
from syncpoint.participants.kafka.finishing import Written
from syncpoint.participants.kafka.lanes import UNKNOWN_OFFSET, Lane
from syncpoint.participants.kafka.messages import Code, code_name
from syncpoint.participants.kafka.records import Options
from syncpoint.participants.kafka.refusals import GOES_AGAIN, UNKNOWN_PLACE, refusal

_NO_ANSWER = (Code.REQUEST_TIMED_OUT, UNKNOWN_OFFSET, -1, -1)


class Rounds:
    """Sends the queued batches of one branch. If the branch fails, all of them fail."""

    def __init__(self, state: OpenBranch, options: Options) -> None:
        self._course = state
        self._options = options
        self._loop = asyncio.get_running_loop()
        self._lanes = state.lanes
        self._going: asyncio.Task[None] | None = None
        self._leaves_at: float | None = None
        """Event loop time at which `linger_ms` elapses for the queued records."""
        self._linger: asyncio.TimerHandle | None = None
        self._is_ripe = asyncio.Event()
        """Set when the queued batches should be sent; clear while the queues are empty."""

    def lane(self, topic: str, partition: int) -> Lane:
        queue = self._lanes.get((topic, partition))
        if queue is None:
            queue = self._lanes[topic, partition] = Lane(topic, partition)
        return queue

    def begin(self) -> None:
        """Start obtaining the producer id even though no record is queued."""
        if self._course.producer is None:
            self._start()

    def wait(self, *, is_full: bool) -> None:
        """Schedule newly queued records: now if a batch is full, else after `linger_ms`."""
        if is_full or not self._options.linger_ms:
            self.go()
        elif self._leaves_at is None and not self._is_ripe.is_set():
            self._leaves_at = self._loop.time() + self._options.linger_ms / 1000
            self._start()

    def go(self) -> None:
        """Send the queued batches, and any that are queued in the meantime."""
        self._stop_lingering()
        if self._any_waits:
            self._is_ripe.set()
            self._start()

    def when_done(self, callback: Callable[[], object]) -> None:
        """Flush, and call `callback` once the queues are empty or the branch has failed."""
        self.go()
        if self._going is None or self._course.failure is not None:
            self._loop.call_soon(callback)
        else:
            self._going.add_done_callback(lambda _: callback())

    async def stop(self) -> None:
        """Cancel sending and wait for the task to exit."""
        self._stop_lingering()
        if self._going is not None:
            self._going.cancel()
            await asyncio.wait({self._going})

    @property
    def written(self) -> tuple[Written, ...]:
        return tuple(filter(None, [queue.result for queue in self._lanes.values()]))

    @property
    def _any_waits(self) -> bool:
        return any(queue.parcels for queue in self._lanes.values())

    def _start(self) -> None:
        if self._going is None or self._going.done():
            self._going = self._loop.create_task(self._transmit())

    async def _until_ripe(self) -> None:
        """Wait for a flush. Initialization usually outlasts `linger_ms`, so no timer is needed."""
        if self._leaves_at is not None:
            if self._leaves_at <= self._loop.time():
                self.go()
            else:
                self._linger = self._loop.call_at(self._leaves_at, self.go)
        await self._is_ripe.wait()

    def _stop_lingering(self) -> None:
        self._leaves_at = None
        if self._linger is not None:
            self._linger.cancel()
            self._linger = None

    async def _transmit(self) -> None:
        """Wait for a flush, then send rounds until the queues are empty or the branch fails."""
        try:
            producer = self._course.producer or await self._course.begin()
            if not self._is_ripe.is_set() and self._any_waits:
                await self._add(producer, self._not_added())  # failures are retried in the rounds
                await self._until_ripe()
            backoff = PAUSE_FIRST
            while self._any_waits:
                retry_reason = await self._round(producer)
                if retry_reason and self._any_waits:
                    backoff = await self._course.pause(backoff, retry_reason)
                else:
                    backoff = PAUSE_FIRST
            self._is_ripe.clear()
        except TransactionAborted as error:
            self._course.fail(error)
        except TransactionError as error:
            self._course.fail(TransactionAborted(str(error)))
        except Exception as error:  # a bug; do not leave the waiters hanging
            self._course.fail(TransactionAborted(f"{type(error).__name__}: {error}"))
            raise

    async def _round(self, producer: Producer) -> str:
        """Send the first batch of each partition. Returns the reason for a retry, or ""."""
        retry_reason = await self._add(producer, self._not_added())
        if retry_reason or self._course.failure is not None:
            return retry_reason
        queues = [queue for queue in self._lanes.values() if queue.parcels and queue.is_added]
        requests: list[tuple[int, list[Lane]]] = []
        by_leader: dict[int, tuple[int, list[Lane]]] = {}
        for queue in queues:
            if not queue.parcels:
                continue  # the branch has failed meanwhile
            leader = self._course.cluster.leader(*queue.where)
            if leader is None:
                retry_reason = await self._look_for(queue)
                continue
            batch_size = len(queue.next_bytes(producer.producer_id, producer.epoch))
            size, request_queues = by_leader.get(leader, (0, []))
            if not request_queues or size + batch_size > self._options.max_request_size:
                size, request_queues = 0, []
                requests.append((leader, request_queues))
            request_queues.append(queue)
            by_leader[leader] = size + batch_size, request_queues
        if len(requests) == 1:  # the common case, which needs no extra task
            return await self._produce(producer, *requests[0]) or retry_reason
        results = await asyncio.gather(*(self._produce(producer, *request) for request in requests))
        return next(filter(None, results), retry_reason)

    def _not_added(self) -> list[Lane]:
        return [queue for queue in self._lanes.values() if queue.parcels and not queue.is_added]

    async def _add(self, producer: Producer, queues: Sequence[Lane]) -> str:
        """Add partitions to the transaction. Returns the reason for a retry, or ""."""
        if not queues:
            return ""
        state = self._course
        state.may_be_open = True
        topics: dict[str, list[int]] = {}
        for queue in queues:
            topics.setdefault(queue.where.topic, []).append(queue.where.partition)
        producer_fields = state.transactional_id, producer.producer_id, producer.epoch
        request = messages.add_partitions(*producer_fields, topics)
        try:
            response = await state.cluster.ask_coordinator(
                producer_fields[0], request, state.seconds_left
            )
        except KafkaUnavailable as error:
            return str(error)
        codes = {
            (topic, partition): code
            for topic, partitions in response.errors
            for partition, code in partitions
        }
        retry_reason = ""
        for queue in queues:
            code = codes.get(queue.where, Code.REQUEST_TIMED_OUT)
            queue.is_added = code == Code.NONE
            if not queue.is_added:
                retry_reason = await self._not_taken(queue, code) or retry_reason
        return retry_reason

    async def _produce(self, producer: Producer, leader: int, queues: Sequence[Lane]) -> str:
        """Send the first batch of each queue to `leader`. Returns the reason for a retry, or ""."""
        state = self._course
        topics: dict[str, list[tuple[int, bytes]]] = {}
        for queue in queues:
            if queue.parcels:  # else the branch has failed meanwhile
                content = queue.next_bytes(producer.producer_id, producer.epoch)
                topics.setdefault(queue.where.topic, []).append((queue.where.partition, content))
        if not topics:
            return ""
        milliseconds = int(min(state.seconds_left, self._options.replication_seconds) * 1000)
        request = messages.produce(state.transactional_id, topics, max(milliseconds, 1))
        try:
            response = await state.cluster.ask(leader, request)
        except KafkaUnavailable as error:
            return str(error)
        results = {
            (topic, partition): rest
            for topic, partitions in response.topics
            for partition, *rest in partitions
        }
        retry_reason = ""
        for queue in queues:
            if queue.parcels:
                result = results.get(queue.where, _NO_ANSWER)
                retry_reason = await self._read(queue, *result[:4]) or retry_reason
        return retry_reason

    async def _read(
        self, queue: Lane, code: int, base_offset: int, broker_ms: int, log_start: int
    ) -> str:
        if code == Code.DUPLICATE_SEQUENCE_NUMBER:  # written earlier; the response was lost
            code, base_offset = Code.NONE, UNKNOWN_OFFSET
        if code != Code.NONE:
            return await self._not_taken(queue, code)
        problem = queue.delivered(base_offset, broker_ms, log_start)
        if problem:
            self._course.fail(TransactionAborted(problem, retryable=True))
        return ""

    async def _not_taken(self, queue: Lane, code: int) -> str:
        """Return the reason for a retry, or fail the branch and return "" if the error is fatal."""
        if code not in GOES_AGAIN:
            self._course.fail(refusal(str(queue), code))
            return ""
        if code in UNKNOWN_PLACE:
            await self._look_for(queue)
        return f"{queue}: {code_name(code)}"

    async def _look_for(self, queue: Lane) -> str:
        """Refresh a partition's leader, and fail the branch if its topic no longer exists."""
        cluster = self._course.cluster
        with suppress(KafkaUnavailable):
            await cluster.refresh()
            try:
                await cluster.partitions_of(queue.where.topic)
            except RequestRefused as error:
                self._course.fail(TransactionAborted(str(error)))
        return f"{queue} has no leader"
