"""A service written for 0.8.0, which consumes tickets and sends receipts through an ordered outbox.

It uses LOG_URL, STOCK_URL and KAFKA_SERVERS. The names of its topics and group start with PREFIX.
It declines the dish SOLD_OUT.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

from helpers import Declined, query

from syncpoint import Coordinator, Settings
from syncpoint.kafka import ConsumedRecord, Kafka
from syncpoint.postgres import PostgreSQL

URL = os.environ["STOCK_URL"]
SERVERS = os.environ["KAFKA_SERVERS"]
GROUP = os.environ["PREFIX"]
TICKETS = f"{GROUP}-tickets"
RECEIPTS = f"{GROUP}-receipts"

stock = PostgreSQL("stock", URL)
events = Kafka("events", SERVERS, outbox=stock, ordered=True)
coordinator = Coordinator(
    os.environ["LOG_URL"],
    cluster="kitchen",
    participants=[stock, events],
    settings=Settings(own_tasks=True),
)


@dataclass
class Ticket:
    dish: str


@events.consumer(TICKETS, group=GROUP, attempts=1, value_type=Ticket)
async def cook(record: ConsumedRecord[Ticket]) -> None:
    ticket = record.value
    await events.send(RECEIPTS, json=ticket, key=record.key, headers=dict(record.headers))
    connection = await stock.connection()
    await connection.execute("INSERT INTO meal (dish) VALUES (%s)", (ticket.dish,))
    if ticket.dish == os.getenv("SOLD_OUT"):
        raise Declined


def list_meals() -> list[str]:
    return [dish for (dish,) in query(URL, "SELECT dish FROM meal ORDER BY id")]
