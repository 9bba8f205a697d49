"""Consume orders from a topic, insert them into a database and republish them, atomically.

`python consume.py` runs until Ctrl-C, in as many processes as you like. The database has
`CREATE TABLE entry (request text PRIMARY KEY, account text, amount int)`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from typing import Any

from syncpoint import Coordinator
from syncpoint.kafka import Consumer, Kafka
from syncpoint.postgres import PostgreSQL

ledger = PostgreSQL("ledger", os.environ["LEDGER_URL"])
events = Kafka("events", os.environ["KAFKA_SERVERS"], mode="prepared")
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"],
    cluster="shop",
    participants=[ledger, events],
)


async def book(record: Any) -> None:
    """Runs in a transaction, which also commits the offset of the record."""
    try:
        order = json.loads(record.value)
        entry = order["request"], order["account"], int(order["amount"])
    except ValueError, KeyError, TypeError:
        # Not a valid order: keep it for an operator, and continue with the next record.
        await events.send("orders.broken", value=record.value, key=record.key)
        return
    conn = await ledger.connection()
    await conn.execute("INSERT INTO entry VALUES (%s, %s, %s)", entry)
    await events.send("booked", value=record.value, key=order["account"].encode())


async def main() -> None:
    async with coordinator:
        await Consumer(coordinator, events, "orders", group="booking").run(book)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
