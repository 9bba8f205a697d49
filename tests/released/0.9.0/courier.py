"""A service written for 0.9.0, which consumes tickets and publishes receipts in direct rounds.

It uses LOG_URL, STOCK_URL and KAFKA_SERVERS. The names of its topics and group start with PREFIX.
It declines the dish SOLD_OUT.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

import psycopg
from helpers import query

from syncpoint import Coordinator
from syncpoint.kafka import ConsumedRecord, Kafka
from syncpoint.postgres import PostgreSQL

URL = os.environ["STOCK_URL"]
SERVERS = os.environ["KAFKA_SERVERS"]
GROUP = os.environ["PREFIX"]
TICKETS = f"{GROUP}-tickets"
RECEIPTS = f"{GROUP}-receipts"
HEADERS = [("guest", b"O'Hara\xff")]

stock = PostgreSQL("stock", URL)
events = Kafka("events", SERVERS, outbox=stock, direct_rounds=True)
coordinator = Coordinator(os.environ["LOG_URL"], cluster="courier", participants=[stock, events])


class SoldOut(Exception):
    """An application's own error."""


@dataclass
class Ticket:
    dish: str


@events.consumer(TICKETS, group=GROUP, attempts=1, value_type=Ticket)
async def deliver(record: ConsumedRecord[Ticket]) -> None:
    connection = await stock.connection()
    await connection.execute("INSERT INTO meal (dish) VALUES (%s)", (record.value.dish,))
    if record.value.dish == os.getenv("SOLD_OUT"):
        raise SoldOut


async def send_receipt() -> None:
    """Store the next receipt, and send its number."""
    async with await psycopg.AsyncConnection.connect(URL) as connection:
        cursor = await connection.execute("INSERT INTO receipt DEFAULT VALUES RETURNING id")
        (number,) = await cursor.fetchone()
        await events.send(RECEIPTS, json=number, key=b"7", headers=HEADERS, connection=connection)


def list_meals() -> list[str]:
    return [dish for (dish,) in query(URL, "SELECT dish FROM meal ORDER BY id")]


def is_outbox_empty() -> bool:
    return not query(URL, "SELECT id FROM syncpoint_outbox")
