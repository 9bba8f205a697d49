"""An attempt that is cancelled or fails leaves its record intact for the next one."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka.errors import KafkaConnectionError

from syncpoint.adapter import require_transaction
from syncpoint.participants.kafka.consumer import position_rows
from tests.support.deadlines import expire
from tests.support.waiting import until

DEAD_LETTERS = "SELECT value FROM syncpoint_dead_letter"


@pytest.mark.parametrize("cause", ["stop", "outage", "deadline"])
async def test_error_that_replaces_cancellation_uses_no_attempt(
    orders, service, monkeypatch, cause
):
    await orders.produce([0])
    transactions = []
    getmany = AIOKafkaConsumer.getmany

    async def handle(record):
        transactions.append(require_transaction("handle()"))
        if len(transactions) == 1:
            try:
                await asyncio.Event().wait()
            finally:
                raise RuntimeError("the cleanup has failed")
        await service.handle(record)

    async def fail_next_poll(*arguments, **options):
        monkeypatch.setattr(AIOKafkaConsumer, "getmany", getmany)
        raise KafkaConnectionError

    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(service.create_consumer(attempts=1).run(handle))
        await until(lambda: transactions)
        if cause == "stop":
            running.cancel()
        elif cause == "outage":
            monkeypatch.setattr(AIOKafkaConsumer, "getmany", fail_next_poll)
        else:
            expire(transactions[0])
        await until(lambda: running.done() or orders.read_positions() == {0: 1})
        assert orders.query(DEAD_LETTERS) == []
        assert orders.read_handled() == ([] if cause == "stop" else [0])
        running.cancel()


async def test_changes_to_record_reach_neither_retry_nor_dead_letter(orders, service):
    await orders.produce([123])
    seen = []

    async def handle(record):
        seen.append(record.value)
        record.value = record.value[1:]
        raise LookupError

    async with service.running(handle, attempts=2):
        await until(lambda: orders.query(DEAD_LETTERS))
    assert seen == [b"123", b"123"]
    assert orders.query(DEAD_LETTERS) == [(b"123",)]


@pytest.mark.parametrize("statement", ["_READ", "_READ_OFFSETS"])
async def test_consumer_stops_although_driver_loses_cancellation(service, monkeypatch, statement):
    monkeypatch.setattr(position_rows, "COPIES_PER_CHECK", 1)
    consumer = service.create_consumer()
    database = consumer._positions._database
    query = database.query

    async def lose_cancellation(text, *values):
        if text == getattr(position_rows, statement) and not running.cancelling():
            running.cancel()
            with suppress(asyncio.CancelledError):  # as a library can
                await asyncio.Event().wait()
        return await query(text, *values)

    monkeypatch.setattr(database, "query", lose_cancellation)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(consumer.run(service.handle))
        await until(running.cancelled)
