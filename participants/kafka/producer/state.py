"""State shared by all sends of one branch: producer id, deadline and first failure."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from syncpoint.coordinator.errors import LogUnavailable, TransactionAborted, TransactionError

from ..client.cluster import KafkaCluster, KafkaUnavailable, ProducerIdAndEpoch
from .queues import PartitionQueue

INITIAL_BACKOFF = 0.02
MAX_BACKOFF = 0.5


AcquireId = Callable[[float], Awaitable[tuple[str, ProducerIdAndEpoch] | None]]
"""Takes a timeout and returns a pooled id with its producer, or None if pooling is unavailable."""


class ProducerState:
    """The producer state of one branch, up to its vote.

    `timeout_ms` is the Kafka transaction timeout. Requests are retried until `deadline`, in event
    loop time.
    """

    def __init__(
        self,
        cluster: KafkaCluster,
        transactional_id: str,
        timeout_ms: int,
        deadline: float,
        take_id: AcquireId | None = None,
    ) -> None:
        self.cluster = cluster
        self.transactional_id = transactional_id
        self.may_be_open = False
        """True once a request that opens the transaction may have reached the broker."""
        self.failure: TransactionAborted | None = None
        self.queues: dict[tuple[str, int], PartitionQueue] = {}
        """The branch's queues, by topic and partition."""
        self._deadline = deadline
        self._loop = asyncio.get_running_loop()
        self.producer: ProducerIdAndEpoch | None = None
        """Set by `initialize`."""
        self._initialized = asyncio.Event()
        """Set once there is a producer or a failure."""
        self._timeout_ms = timeout_ms
        self._acquire_id = take_id

    async def initialize(self) -> ProducerIdAndEpoch:
        """Obtain the branch's producer id and epoch, once. Raises `TransactionAborted`.

        InitProducerId is not retried after a lost response: the first request could arrive after
        the branch is prepared, and would abort it.
        """
        try:
            pooled = None if self._acquire_id is None else await self._acquire_id(self.remaining)
            if pooled is None:
                self.producer = await self.cluster.init_producer_id(
                    self.transactional_id, self._timeout_ms, self.remaining
                )
            else:
                self.transactional_id, self.producer = pooled
        except (KafkaUnavailable, LogUnavailable) as error:
            raise TransactionAborted(str(error), retryable=True) from error
        except TransactionError as error:
            raise TransactionAborted(str(error)) from error
        self._initialized.set()
        self.raise_if_failed()
        return self.producer

    async def wait_initialized(self) -> ProducerIdAndEpoch:
        """Wait for the producer id and epoch. Raises `TransactionAborted` if the branch fails."""
        await self._initialized.wait()
        self.raise_if_failed()
        assert self.producer is not None
        return self.producer

    @property
    def remaining(self) -> float:
        """Seconds until the deadline, or a small positive number once it has passed."""
        return max(self._deadline - self._loop.time(), 0.001)

    async def back_off(self, seconds: float, reason: str) -> float:
        """Sleep, refresh the partition leaders, and return the next backoff delay.

        Raises a retryable `TransactionAborted` with `reason` once the deadline has passed.
        """
        if self._loop.time() >= self._deadline:
            raise self.deadline_error(reason)
        await asyncio.sleep(min(seconds, self.remaining))
        with suppress(KafkaUnavailable):
            await self.cluster.refresh()
        return min(seconds * 2, MAX_BACKOFF)

    def deadline_error(self, reason: str) -> TransactionAborted:
        return TransactionAborted(f"the deadline was near: {reason}", retryable=True)

    def fail(self, failure: TransactionAborted) -> None:
        """Mark the branch as unable to commit. The first failure is kept."""
        self.failure = self.failure or failure
        self._initialized.set()
        self.fail_records(self.failure)

    def fail_records(self, failure: TransactionAborted) -> None:
        """Fail the futures of all queued records."""
        for queue in self.queues.values():
            queue.fail(failure)

    def raise_if_failed(self) -> None:
        if self.failure is not None:
            raise TransactionAborted(str(self.failure), retryable=self.failure.retryable)
