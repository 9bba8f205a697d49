"""Handle the tea after the fish has been retried, and check every meal and receipt."""

from __future__ import annotations

import asyncio
import json

from aiokafka import AIOKafkaConsumer, TopicPartition
from helpers import query, wait_until
from kitchen import RECEIPTS, SERVERS, URL, coordinator, list_meals

from syncpoint.kafka import run_consumers

DISHES = ["soup", "cake", "fish", "tea"]


async def has_finished() -> bool:
    return "tea" in list_meals() and not query(URL, "SELECT id FROM syncpoint_outbox")


async def check_receipts() -> None:
    reader = AIOKafkaConsumer(
        bootstrap_servers=SERVERS, isolation_level="read_committed", auto_offset_reset="earliest"
    )
    async with reader, asyncio.timeout(60):
        reader.assign([TopicPartition(RECEIPTS, 0)])
        for dish in DISHES:
            record = await reader.getone()
            assert json.loads(record.value) == {"dish": dish}, f"wrong receipt: {record}"
            assert (record.key, list(record.headers)) == (b"table 7", [("guest", b"O'Hara\xff")])


async def main() -> None:
    async with coordinator, run_consumers(coordinator, relay=True):
        await wait_until(has_finished)
    assert list_meals() == DISHES, f"wrong meals: {list_meals()}"
    assert not query(URL, "SELECT id FROM syncpoint_dead_letter")
    await check_receipts()


asyncio.run(main())
print("done")
