"""A consumer commits batches, and stops at a bad record after it has committed the earlier ones.

The arguments are Kafka's address, an empty topic and the mode.
"""

from __future__ import annotations

import asyncio
import os
import sys

from aiokafka import ConsumerRecord
from helpers import Declined, create_bookings, query, raises, take_bookings

from syncpoint import Coordinator
from syncpoint.kafka import Consumer, Kafka
from syncpoint.postgres import PostgreSQL

URL = os.environ["LEDGER_URL"]
SERVERS, TOPIC, MODE = sys.argv[1:]
NAMES = [f"order {number}" for number in range(12)]
BATCH_SIZE = 5
ledger = PostgreSQL("ledger", URL)
events = Kafka("events", SERVERS, mode=MODE)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[ledger, events])


async def book(record: ConsumerRecord) -> None:
    connection = await ledger.connection()
    await connection.execute("INSERT INTO booking (name) VALUES (%s)", (record.value.decode(),))
    if record.value == b"bad":
        raise Declined


async def consume() -> None:
    consumer = Consumer(coordinator, events, TOPIC, group=TOPIC, records_per_transaction=BATCH_SIZE)
    with raises(Declined):
        await consumer.run(book)


async def main() -> None:
    async with coordinator:
        async with coordinator.transaction():
            for name in (*NAMES, "bad", "later"):
                await events.send(TOPIC, name.encode(), key=b"customer")
        await consume()
        sizes = [size for (size,) in query(URL, "SELECT count(*) FROM booking GROUP BY xmin::text")]
        assert 1 < max(sizes) <= BATCH_SIZE, sizes
        assert take_bookings(URL) == set(NAMES)
        await consume()
        assert take_bookings(URL) == set(), "the offset was not committed"


create_bookings(URL)
asyncio.run(main())
print("done")
