"""`Kafka.blocking`: the synchronous API.

All work runs on the coordinator's event loop. The calling thread waits until its record is queued,
not until it is written.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from concurrent.futures import Future
from typing import Any, Protocol

from aiokafka.structs import RecordMetadata

from syncpoint.coordinator.transaction.context import required
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from .outbox import Outbox
from .producer.producer import BranchProducer
from .producer.records import Batch, Headers
from .resource_manager import KafkaResourceManager


class AsyncKafka(Protocol):
    """The part of `Kafka` that its synchronous API wraps."""

    outbox: Outbox | None

    @property
    def name(self) -> str: ...

    def _new_batch(self) -> Batch: ...

    def _require_manager(self) -> KafkaResourceManager: ...


class BlockingKafka:
    """Synchronous API of `Kafka`. The threads of a transaction may use it concurrently.

    Methods raise `TransactionError` in an asynchronous transaction, and on a thread with a running
    event loop, which they would block. They return `concurrent.futures` futures.
    """

    def __init__(self, participant: AsyncKafka) -> None:
        self._participant = participant

    def __repr__(self) -> str:
        return f"{self._participant!r}.blocking"

    def send(
        self,
        topic: str,
        value: bytes | None = None,
        key: bytes | None = None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        headers: Headers | None = None,
    ) -> Future[RecordMetadata]:
        """Send a record in the current transaction. Arguments and errors are those of `Kafka.send`.

        Returns:
            A future that completes when the brokers have acknowledged the record.
        """
        if (outbox := self._participant.outbox) is not None:
            return outbox.send_blocking(topic, partition, (value, key, timestamp_ms, headers))
        transaction = self._require_transaction("send()")

        async def send() -> Future[RecordMetadata]:
            producer = await self._get_producer(transaction)
            return _to_concurrent_future(
                await producer.send(topic, value, key, partition, timestamp_ms, headers)
            )

        return transaction.run(send())

    def create_batch(self) -> Batch:
        """Create an empty batch. See `Kafka.create_batch`."""
        self._require_transaction("create_batch()")
        return self._participant._new_batch()

    def send_batch(
        self, batch: Batch, topic: str, *, partition: int
    ) -> Future[RecordMetadata | None]:
        """Send a batch in the current transaction. See `Kafka.send_batch`.

        Returns:
            A future for the metadata of the first record, or for None if the batch is empty.
        """
        if (outbox := self._participant.outbox) is not None:
            return outbox.send_batch_blocking(batch, topic, partition)
        transaction = self._require_transaction("send_batch()")

        async def send() -> Future[RecordMetadata | None]:
            producer = await self._get_producer(transaction)
            return _to_concurrent_future(await producer.send_batch(batch, topic, partition))

        return transaction.run(send())

    def send_offsets(self, offsets: Mapping[Any, Any], group: Any) -> None:
        """Commit a group's offsets with the current transaction. See `Kafka.send_offsets`."""
        if (outbox := self._participant.outbox) is not None:
            raise outbox.reject_offsets("blocking.send_offsets()", blocking=True)
        transaction = self._require_transaction("send_offsets()")

        async def send() -> None:
            await (await self._get_producer(transaction)).send_offsets(offsets, group)

        transaction.run(send())

    def _require_transaction(self, method: str) -> GlobalTransaction:
        return required(f"{self._participant.name}.blocking.{method}", blocking=True)

    async def _get_producer(self, transaction: GlobalTransaction) -> BranchProducer:
        return await self._participant._require_manager().get_producer(transaction)


def _to_concurrent_future(future: asyncio.Future[Any]) -> Future[Any]:
    """Mirror an asyncio future in a thread-safe future that cannot be cancelled."""
    result: Future[Any] = Future()
    result.set_running_or_notify_cancel()

    def done(source: asyncio.Future[Any]) -> None:
        error = source.exception()
        if error is not None:
            result.set_exception(error)
        else:
            result.set_result(source.result())

    future.add_done_callback(done)
    return result
