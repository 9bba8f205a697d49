"""A service that consumes orders and enters each into its database."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import psycopg
import pytest
from aiokafka import AIOKafkaProducer, ConsumerRecord

from syncpoint import Coordinator
from syncpoint.kafka import Consumer, Kafka
from syncpoint.postgres import PostgreSQL
from tests.support.servers.kafka_versions import MODE
from tests.support.waiting import PATIENCE, until

# Detect members that leave silently without much delay.
QUICK = {"session_timeout_ms": 6000, "heartbeat_interval_ms": 300, "metadata_max_age_ms": 1000}


class Billing:
    """A service that inserts each order into its database; `entered` reads them back."""

    def __init__(self, servers: str, database: str, log: str = "memory:") -> None:
        self.group = f"billing-{secrets.token_hex(4)}"
        self.ledger = PostgreSQL("ledger", database)
        self.events = Kafka("events", servers, mode=MODE)
        self.coordinator = Coordinator(log, cluster="shop", participants=[self.ledger, self.events])
        self._database = database

    async def enter(self, record: ConsumerRecord) -> None:
        conn = await self.ledger.connection()
        await conn.execute("INSERT INTO bill (note) VALUES (%s)", (record.value.decode(),))

    def consumer(self, topic: str | list[str], **options: Any) -> Consumer:
        return Consumer(
            self.coordinator, self.events, topic, self.group, timeout=PATIENCE, **QUICK, **options
        )

    async def entered(self) -> list[str]:
        async with await psycopg.AsyncConnection.connect(self._database) as conn:
            rows = await (await conn.execute("SELECT note FROM bill ORDER BY note")).fetchall()
        return [note for (note,) in rows]


@asynccontextmanager
async def running(consumer: Consumer, handle: Any) -> AsyncIterator[asyncio.Task[None]]:
    task: asyncio.Task[None] = asyncio.ensure_future(consumer.run(handle))
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError, Exception):
            await task


async def publish(servers: str, topic: str, notes: list[str]) -> None:
    async with AIOKafkaProducer(bootstrap_servers=servers) as producer:
        for note in notes:
            await producer.send_and_wait(topic, note.encode(), key=note.encode())


async def until_entered(billing: Billing, done: Callable[[list[str]], bool]) -> list[str]:
    async def is_done() -> bool:
        return done(await billing.entered())

    await until(is_done)
    return await billing.entered()


def notes(first: int, last: int) -> list[str]:
    return [f"{number:03}" for number in range(first, last)]


async def check_resumes_at_failed_record(servers: str, topic: str, billing: Billing) -> None:
    """Assert that a second run continues at the record whose handler raised."""
    await publish(servers, topic, notes(0, 8))

    async def enter(record: ConsumerRecord) -> None:
        await billing.enter(record)
        if record.value == b"005":
            raise ZeroDivisionError("mine")

    with pytest.raises(ZeroDivisionError, match="mine"):
        async with asyncio.timeout(PATIENCE):
            await billing.consumer(topic).run(enter)
    assert await billing.entered() == notes(0, 5)
    async with running(billing.consumer(topic), billing.enter):
        rows = await until_entered(billing, lambda rows: len(rows) >= 8)
    assert rows == notes(0, 8)
