"""Serve the retry request, finish the direct round, and check every meal and receipt.

If NEW_BROKER is set, the topic lacks the receipts from before the interrupted round.
"""

from __future__ import annotations

import asyncio
import json
import os

from aiokafka import AIOKafkaConsumer, TopicPartition
from courier import (
    HEADERS,
    RECEIPTS,
    SERVERS,
    URL,
    coordinator,
    is_outbox_empty,
    list_meals,
    send_receipt,
)
from helpers import query, wait_until

from syncpoint.kafka import run_consumers


async def read_receipts(last: int) -> list[int]:
    reader = AIOKafkaConsumer(
        bootstrap_servers=SERVERS, isolation_level="read_committed", auto_offset_reset="earliest"
    )
    numbers = []
    async with reader, asyncio.timeout(60):
        reader.assign([TopicPartition(RECEIPTS, 0)])
        while last not in numbers:
            record = await reader.getone()
            assert (record.key, list(record.headers)) == (b"7", HEADERS)
            numbers.append(json.loads(record.value))
    return numbers


async def main() -> None:
    assert query(URL, "SELECT id FROM syncpoint_outbox WHERE id = 0"), "no round was interrupted"
    assert list_meals() == ["soup", "cake"]
    [(interrupted,)] = query(URL, "SELECT max(id) FROM receipt")
    async with coordinator, run_consumers(coordinator, relay=True):
        await send_receipt()
        await wait_until(lambda: "fish" in list_meals())
        await wait_until(is_outbox_empty)
    assert list_meals() == ["soup", "cake", "fish"], f"wrong meals: {list_meals()}"
    assert not query(URL, "SELECT id FROM syncpoint_dead_letter")
    first = interrupted if os.getenv("NEW_BROKER") else 1
    numbers = await read_receipts(interrupted + 1)
    assert numbers == list(range(first, interrupted + 2)), f"wrong receipts: {numbers}"


asyncio.run(main())
print("done")
