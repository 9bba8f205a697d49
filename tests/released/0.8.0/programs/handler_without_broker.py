"""A test delivers a typed record to a declared handler, and reads the records that it has sent."""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass

from helpers import create_bookings, raises, take_bookings

from syncpoint import Coordinator
from syncpoint.kafka import ConsumedRecord, Kafka
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import deliver, rolled_back, sent_records

URL = os.environ["LEDGER_URL"]
ledger = PostgreSQL("ledger", URL)
events = Kafka("events", "127.0.0.1:1", outbox=ledger)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[ledger, events])


@dataclass
class Order:
    name: str
    quantity: int


@events.consumer("orders", group="booking", value_type=Order)
async def book(record: ConsumedRecord[Order]) -> None:
    connection = await ledger.connection()
    await connection.execute("INSERT INTO booking (name) VALUES (%s)", (record.value.name,))
    await events.send("bookings", json=record.value, key=record.value.name)


async def main() -> None:
    await events.outbox.create()
    async with coordinator:
        async with rolled_back(coordinator):
            await deliver(coordinator, book, json={"name": "chair", "quantity": 3})
            [record] = await sent_records(coordinator, "bookings")
            assert record.json() == {"name": "chair", "quantity": 3}
            with raises(ValueError):
                await deliver(coordinator, book, json={"name": "table"})
        assert not await sent_records(coordinator, "bookings")
    assert take_bookings(URL) == set()


create_bookings(URL)
asyncio.run(main())
print("done")
