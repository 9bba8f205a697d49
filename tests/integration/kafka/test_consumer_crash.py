"""A consumer is killed around its commit decision, and its successor repeats and skips nothing."""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path

import psycopg
import pytest
from aiokafka import AIOKafkaProducer

from syncpoint.participants.kafka.embedded import Brokers
from tests.support.marks import long
from tests.support.servers.kafka_versions import MODE
from tests.support.servers.postgres import gids, query

POINTS = {
    "prepared": ["decide:before", "decide:after", "commit:after"],
    "last_resource": ["decide:before", "ask:before", "ask:after"],
}

PROGRAM = """
import asyncio, os, signal, sys
from syncpoint import Coordinator
from syncpoint.coordinator.runtime import failpoint
from syncpoint.kafka import Consumer, Kafka
from syncpoint.postgres import PostgreSQL

log, database, servers, topic, mode, size, fatal_point = sys.argv[1:]
ledger, events = PostgreSQL("ledger", database), Kafka("events", servers, mode=mode)
coordinator = Coordinator(log, cluster="shop", participants=[ledger, events])

def kill(point):
    if point == fatal_point:
        os.kill(os.getpid(), signal.SIGKILL)

async def enter(record):
    if record.value == b"stop":
        raise EOFError
    if record.value == b"second":
        failpoint.install(kill)
    conn = await ledger.connection()
    await conn.execute("INSERT INTO bill VALUES (%s)", (record.value.decode(),))

async def main():
    # As a static member, the successor need not wait for its predecessor's session to expire.
    consumer = Consumer(
        coordinator, events, topic, topic, records_per_transaction=int(size),
        group_instance_id="billing",
    )
    async with coordinator:
        try:
            await consumer.run(enter)
        except EOFError:
            pass

asyncio.run(main())
"""


async def run_consumer(*arguments: str) -> int:
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", PROGRAM, *arguments)
    try:
        async with asyncio.timeout(120):
            return await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


@pytest.mark.parametrize("size", [long("1", id="single"), pytest.param("2", id="batch")])
@pytest.mark.parametrize("point", POINTS[MODE])
async def test_consumer_crash_commits_every_record_once(
    broker: Brokers, topic: str, database: str, tmp_path: Path, point: str, size: str
) -> None:
    with psycopg.connect(database) as conn:
        conn.execute("CREATE TABLE bill (note text)")  # allows duplicates
    async with AIOKafkaProducer(bootstrap_servers=broker.bootstrap_servers) as producer:
        for value in (b"first", b"second", b"third", b"stop"):
            await producer.send_and_wait(topic, value)
    arguments = (f"sqlite:///{tmp_path}/log.db", database, broker.bootstrap_servers, topic, MODE)
    assert await run_consumer(*arguments, size, point) == -signal.SIGKILL
    assert await run_consumer(*arguments, size, "") == 0
    assert query(database, "SELECT note FROM bill ORDER BY 1") == [
        ("first",),
        ("second",),
        ("third",),
    ]
    assert not gids(database)
