"""A synchronous handler in mode `outbox` passes a record that keeps failing to `on_failure`.

The arguments are Kafka's address and an empty topic.
"""

from __future__ import annotations

import asyncio
import os
import sys

from aiokafka import ConsumerRecord
from helpers import Declined, create_bookings, query, take_bookings, wait_until

from syncpoint import Coordinator
from syncpoint.kafka import Kafka, run_consumers
from syncpoint.postgres import PostgreSQL

URL = os.environ["LEDGER_URL"]
SERVERS, TOPIC = sys.argv[1:]
INSERT = "INSERT INTO booking (name) VALUES (%s)"
ledger = PostgreSQL("ledger", URL)
events = Kafka("events", SERVERS, outbox=ledger)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[ledger, events])


def book_failure(record: ConsumerRecord, error: Exception) -> None:
    name = f"{record.value.decode()}: {type(error).__name__}"
    ledger.blocking.connection().execute(INSERT, (name,))


@events.consumer(TOPIC, group=TOPIC, attempts=2, on_failure=book_failure, concurrency=2)
def book(record: ConsumerRecord) -> None:
    ledger.blocking.connection().execute(INSERT, (record.value.decode(),))
    if record.value == b"bad":
        raise Declined


async def is_last_booked() -> bool:
    return bool(query(URL, "SELECT id FROM booking WHERE name = 'last'"))


async def main() -> None:
    await events.outbox.create()
    async with coordinator, run_consumers(coordinator, relay=True):
        async with coordinator.transaction():
            for name in ("first", "bad", "last"):
                await events.send(TOPIC, name, key="customer", headers={"source": "shop"})
        await wait_until(is_last_booked)
    assert take_bookings(URL) == {"first", "bad: Declined", "last"}


create_bookings(URL)
asyncio.run(main())
print("done")
