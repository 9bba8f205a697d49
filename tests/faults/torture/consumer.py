"""A client process's consumer, which inserts a row for each record of the topic, in batches."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from aiokafka import ConsumerRecord

from syncpoint import Coordinator, TransactionAborted
from syncpoint.kafka import Consumer, Kafka
from syncpoint.postgres import PostgreSQL
from tests.faults.timing import pace
from tests.faults.torture.model import GROUP, SETTINGS, Plan

RECORDS_PER_TRANSACTION = 10
ABORT_SHARE = 0.02
"""The share of handler calls that abort, so that batches are also repeated singly."""
MEMBERSHIP_SECONDS = (10.0, 40.0)
"""The range of the time after which a consumer leaves and rejoins, which causes rebalances."""
INSERT = 'INSERT INTO consumed (partition, "offset") VALUES (%s, %s)'


async def consume_in_batches(
    plan: Plan, coordinator: Coordinator, events: Kafka, database: PostgreSQL
) -> NoReturn:
    """Consume until cancelled. Until the run's faults end, also inject aborts and rebalances."""
    draw = random.Random(f"{plan.seed} {plan.name} consumer")

    async def have_faults_ended() -> bool:
        return await asyncio.to_thread(Path(plan.faults_ended_file).exists)

    async def insert(record: ConsumerRecord) -> None:
        connection = await database.connection()
        await connection.execute(INSERT, (record.partition, record.offset))
        if draw.random() < ABORT_SHARE and not await have_faults_ended():
            raise TransactionAborted("the torture aborts this attempt", retryable=True)

    consumer = Consumer(
        coordinator,
        events,
        plan.topic,
        GROUP,
        timeout=SETTINGS.timeout_max,  # on two saturated cores, a batch can exceed the default
        records_per_transaction=RECORDS_PER_TRANSACTION,
        session_timeout_ms=6000,  # the brokers' minimum
        heartbeat_interval_ms=500,
    )
    while True:
        member = asyncio.create_task(consumer.run(insert))
        timer = asyncio.create_task(pace(draw.uniform(*MEMBERSHIP_SECONDS)))
        try:
            await asyncio.wait({member, timer}, return_when=asyncio.FIRST_COMPLETED)
            if await have_faults_ended():
                await member
        finally:
            timer.cancel()
            member.cancel()
            await asyncio.wait({member})
        with suppress(asyncio.CancelledError):
            member.result()
