"""A consumer without Syncpoint, which reads the rows of each record that a relay publishes.

It runs in the torture's own process and bypasses the faulty network, so it has little lag.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import NoReturn

from aiokafka import AIOKafkaConsumer

from tests.faults.timing import holds_within, pace
from tests.faults.torture.consumer import decode_operation
from tests.faults.torture.databases import DRIVER_ERRORS, Database
from tests.faults.torture.environment import TortureEnvironment
from tests.faults.torture.history import HistoryFile
from tests.faults.torture.model import TOPIC, ReadLine
from tests.support.servers.kafka import read_visible
from tests.support.waiting import PATIENCE

RETRY_SECONDS = 0.05


@asynccontextmanager
async def consume_outbox(stage: TortureEnvironment) -> AsyncIterator[None]:
    """Consume during the block, and then up to the topic's end."""
    assert stage.brokers is not None
    servers = stage.brokers.bootstrap_servers
    handled: set[str] = set()
    consumer = AIOKafkaConsumer(
        TOPIC,
        bootstrap_servers=servers,
        isolation_level="read_committed",
        auto_offset_reset="earliest",
        request_timeout_ms=10_000,
        metadata_max_age_ms=2000,
    )
    async with consumer:
        task = asyncio.create_task(_consume(stage, consumer, handled))
        try:
            yield
            published = {decode_operation(record) for record in await read_visible(servers, TOPIC)}
            await holds_within(lambda: task.done() or handled >= published, PATIENCE)
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


async def _consume(
    stage: TortureEnvironment, consumer: AIOKafkaConsumer, handled: set[str]
) -> NoReturn:
    history = HistoryFile(str(stage.folder / "history" / "outbox-consumer.jsonl"))
    while True:
        batches = await consumer.getmany(timeout_ms=1000)
        ops = [decode_operation(record) for batch in batches.values() for record in batch]
        if not ops:
            continue
        counts = await asyncio.gather(*(_count_rows(each, ops) for each in stage.databases))
        for op in ops:
            rows = tuple(count[op] for count in counts)
            await asyncio.to_thread(history.write, ReadLine, op=op, rows=rows)
        handled.update(ops)


async def _count_rows(database: Database, ops: Sequence[str]) -> Counter[str]:
    """Count the marker rows of each operation, as soon as the database responds."""
    names = ", ".join(f"'{op}'" for op in ops)
    while True:
        with suppress(*DRIVER_ERRORS):
            rows = await database.query(f"SELECT op FROM marker WHERE op IN ({names})")
            return Counter(op for (op,) in rows)
        await pace(RETRY_SECONDS)
