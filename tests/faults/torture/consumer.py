"""A client process's consumer, which inserts a row for each record of the topic, in batches.

It also reads the rows of the record's transaction, and the row of the partition's previous record.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import msgspec
from aiokafka import ConsumerRecord

from syncpoint import Coordinator, TransactionAborted
from syncpoint.kafka import Consumer, Kafka
from tests.faults.timing import pace
from tests.faults.torture.history import HistoryFile
from tests.faults.torture.model import DATABASES, GROUP, SETTINGS, Plan, ReadLine
from tests.faults.torture.operations import SQLParticipant

RECORDS_PER_TRANSACTION = 10
ABORT_SHARE = 0.02
"""The share of handler calls that abort, so that batches are also repeated singly."""
MEMBERSHIP_SECONDS = (10.0, 40.0)
"""The range of the time after which a consumer leaves and rejoins, which causes rebalances."""
COUNT_ROWS = "SELECT count(*) FROM marker WHERE op = %(op)s"
# The subqueries do not see the inserted row.
INSERT = f"""
INSERT INTO consumed (partition, "offset") VALUES (%(partition)s, %(offset)s)
RETURNING ({COUNT_ROWS}),
    (SELECT coalesce(max("offset"), -1) FROM consumed WHERE partition = %(partition)s)
"""


def decode_operation(record: ConsumerRecord) -> str:
    """Return the name of the operation that sent a record."""
    op, _ = msgspec.json.decode(record.value, type=tuple[str, str | None])
    return op


async def _fetch_row(
    database: SQLParticipant, statement: str, values: Mapping[str, object]
) -> tuple[int, ...]:
    async with (await database.connection()).cursor() as cursor:
        await cursor.execute(statement, values)
        return await cursor.fetchone()


async def consume_in_batches(
    plan: Plan,
    coordinator: Coordinator,
    events: Kafka,
    databases: Mapping[str, SQLParticipant],
    history: HistoryFile,
) -> NoReturn:
    """Consume until cancelled. Until the run's faults end, also inject aborts and rebalances."""
    draw = random.Random(f"{plan.seed} {plan.name} consumer")

    async def have_faults_ended() -> bool:
        return await asyncio.to_thread(Path(plan.faults_ended_file).exists)

    async def insert(record: ConsumerRecord) -> None:
        op = decode_operation(record)
        values = {"op": op, "partition": record.partition, "offset": record.offset}
        in_first, last_consumed = await _fetch_row(databases[DATABASES[0]], INSERT, values)
        (in_second,) = await _fetch_row(databases[DATABASES[1]], COUNT_ROWS, values)
        history.write(ReadLine, op=op, rows=(in_first, in_second), last_consumed=last_consumed)
        if draw.random() < ABORT_SHARE and not await have_faults_ended():
            raise TransactionAborted("the torture aborts this attempt", retryable=True)

    consumer = Consumer(
        coordinator,
        events,
        plan.topic,
        GROUP,
        timeout=SETTINGS.max_timeout,  # on two saturated cores, a batch can exceed the default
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
