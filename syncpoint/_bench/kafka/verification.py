"""Verify that a topic holds each record of a measurement exactly once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from aiokafka import AIOKafkaConsumer

from syncpoint.coordinator.errors import TransactionError

READ_TIMEOUT = 60.0


def check_records(servers: str, topic: str, sent: int) -> None:
    """Raise `TransactionError` unless the committed values are exactly `range(sent)`."""
    values = asyncio.run(_read_committed(servers, topic))
    missing = sent - len(set(values) & {b"%d" % number for number in range(sent)})
    if missing or len(values) != sent:
        raise TransactionError(
            f"after {sent} transfers, a read-committed consumer gets {len(values)} records, of "
            f"which {len(values) - len(set(values))} are duplicates, and {missing} transfers have "
            "none: the results are invalid"
        )


async def _read_committed(servers: str, topic: str) -> list[bytes]:
    """Return all committed values. Raise `TransactionError` if an open transaction blocks them."""
    values: list[bytes] = []
    async with _open_consumer(servers, topic, "read_uncommitted") as consumer:
        ends = await consumer.end_offsets(list(consumer.assignment()))
    try:
        async with (
            asyncio.timeout(READ_TIMEOUT),
            _open_consumer(servers, topic, "read_committed") as consumer,
        ):
            for partition, end in ends.items():
                while await consumer.position(partition) < end:
                    batches = await consumer.getmany(timeout_ms=100)
                    values += [record.value for batch in batches.values() for record in batch]
    except TimeoutError:
        raise TransactionError(
            f"a consumer of topic {topic} is blocked by a transaction that is still open: the "
            "results are invalid"
        ) from None
    return values


@asynccontextmanager
async def _open_consumer(servers: str, topic: str, isolation_level: str) -> AsyncIterator[Any]:
    consumer = AIOKafkaConsumer(
        topic,
        bootstrap_servers=servers,
        isolation_level=isolation_level,
        auto_offset_reset="earliest",
        fetch_max_wait_ms=50,
    )
    try:
        await consumer.start()
        yield consumer
    finally:
        await consumer.stop()
