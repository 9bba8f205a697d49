"""Compare the CPU per record of a consumer in mode `outbox` with mode `prepared` and FastStream.

    python -m benchmarks.consumer_rate --rounds 9
    python -m benchmarks.consumer_rate --memory

Each case reads a backlog from one broker, in a new process and group, and inserts one row for each
record with psycopg. PostgreSQL has fsync on, and holds the decision log in the same database.
FastStream skips duplicates by an inbox table, and commits its offsets after the database. The CPU
is that of the consumer and of PostgreSQL, without the broker, and can only be read on Linux. The
cases take turns, and the result is the median of the rounds. The exit status is 1 if a target is
missed.

`--memory` prints the peak memory at each tenth of a backlog of a million records instead.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import statistics
import sys
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from typing import Any, NamedTuple

import confluent_kafka
import psycopg
from aiokafka import ConsumerRecord
from faststream import AckPolicy
from faststream.kafka import KafkaBroker, KafkaMessage

from syncpoint import Coordinator
from syncpoint._bench.workload import resident_peak_mb, servers_cpu_seconds
from syncpoint.kafka import Consumer, Kafka
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from syncpoint.schema import schema_statements

TOPIC = "orders"
PARTITIONS = 4
VALUE = b'"' + b"x" * 198 + b'"'
BATCH_SIZE = 100
WARM_UP_TRANSACTIONS = 20
MEASURED_RECORDS = {1: 400, BATCH_SIZE: 6000}
BACKLOG = 20_000
LARGE_BACKLOG = 1_000_000

TABLES = """
CREATE TABLE seen (part int, position bigint);
CREATE TABLE inbox (part int, position bigint, PRIMARY KEY (part, position))"""
INSERT = "INSERT INTO seen VALUES (%s, %s)"
INSERT_INTO_INBOX = "INSERT INTO inbox {} ON CONFLICT DO NOTHING RETURNING *".format


class ConsumerCase(NamedTuple):
    """A mode or `FastStream`, and its records per transaction."""

    consumer: str
    batch_size: int


TARGETS = {
    ConsumerCase("prepared", 1): 0.45,
    ConsumerCase("FastStream", 1): 1.0,
    ConsumerCase("FastStream", BATCH_SIZE): 1.2,
}
"""The most CPU that mode `outbox` may use, as a ratio to each baseline."""
CASES = [
    ConsumerCase(consumer, batch_size)
    for batch_size in MEASURED_RECORDS
    for consumer in ("outbox", "prepared", "FastStream")
]


class Meter:
    """Inserts records, and reads the clocks after the warm-up and after the last record."""

    def __init__(self, batch_size: int, server_pid: int) -> None:
        self.is_done = asyncio.Event()
        self._server_pid = server_pid
        self._records = MEASURED_RECORDS[batch_size]
        self._count = -WARM_UP_TRANSACTIONS * batch_size

    async def insert(self, connection: Any, record: ConsumerRecord) -> None:
        await connection.execute(INSERT, (record.partition, record.offset))
        self._count += 1
        # Reading the server's time is slow, so it stays outside the other two clocks.
        if self._count == 0:
            self._cpu = self._read_server_cpu() + time.process_time()
            self._started = time.perf_counter()
        elif self._count == self._records:
            self.rate = self._records / (time.perf_counter() - self._started)
            cpu = time.process_time() + self._read_server_cpu() - self._cpu
            self.cpu_ms = 1000 * cpu / self._records
            self.is_done.set()

    def _read_server_cpu(self) -> float:
        seconds = servers_cpu_seconds([self._server_pid])
        assert seconds is not None, "this benchmark needs Linux"
        return seconds


_Insert = Callable[[Any, ConsumerRecord], Awaitable[None]]


async def consume_with_faststream(batch_size: int, servers: str, url: str, insert: _Insert) -> None:
    broker = KafkaBroker(servers, logger=None)
    options = {"batch": True, "max_records": batch_size} if batch_size > 1 else {}

    @broker.subscriber(
        TOPIC,
        group_id=uuid.uuid4().hex,
        auto_offset_reset="earliest",
        ack_policy=AckPolicy.NACK_ON_ERROR,
        **options,
    )
    async def handle(body: Any, message: KafkaMessage) -> None:
        records = message.raw_message if batch_size > 1 else [message.raw_message]
        async with connection.transaction():
            for record in await filter_new(connection, records):
                await insert(connection, record)

    async with await psycopg.AsyncConnection.connect(url, autocommit=True) as connection, broker:
        await broker.start()
        await asyncio.Event().wait()


async def filter_new(connection: Any, records: Sequence[ConsumerRecord]) -> list[ConsumerRecord]:
    """Add records to the inbox table, and return those that it did not have."""
    if len(records) == 1:
        statement = INSERT_INTO_INBOX("VALUES (%s, %s)")
        values = records[0].partition, records[0].offset
    else:
        statement = INSERT_INTO_INBOX("SELECT * FROM unnest(%s::int[], %s::bigint[])")
        values = [each.partition for each in records], [each.offset for each in records]
    new = set(await (await connection.execute(statement, values)).fetchall())
    return [record for record in records if (record.partition, record.offset) in new]


async def consume(case: ConsumerCase, servers: str, url: str, insert: _Insert) -> None:
    if case.consumer == "FastStream":
        await consume_with_faststream(case.batch_size, servers, url, insert)
        return
    database = PostgreSQL("shop", url)
    outbox = database if case.consumer == "outbox" else None
    events = Kafka("events", servers, mode=case.consumer, outbox=outbox)
    coordinator = Coordinator(url, cluster="shop", participants=[database, events])
    with psycopg.connect(url) as connection:
        for statement in schema_statements(coordinator):
            connection.execute(statement)

    async def handle(record: ConsumerRecord) -> None:
        await insert(await database.connection(), record)

    group = uuid.uuid4().hex
    consumer = Consumer(coordinator, events, TOPIC, group, records_per_transaction=case.batch_size)
    async with coordinator:
        await consumer.run(handle)


async def consume_until(is_done: asyncio.Event, *arguments: Any) -> None:
    async with asyncio.TaskGroup() as group:
        task = group.create_task(consume(*arguments))
        await is_done.wait()
        task.cancel()


def measure_case(case: ConsumerCase, servers: str, url: str) -> tuple[float, float]:
    """Return the records per second, and the milliseconds of CPU per record."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(TABLES)
        ((pid_file,),) = connection.execute("SELECT pg_read_file('postmaster.pid')")
        meter = Meter(case.batch_size, int(pid_file.split()[0]))
        asyncio.run(consume_until(meter.is_done, case, servers, url, meter.insert))
        rows = connection.execute("SELECT part, position FROM seen").fetchall()
    assert len(rows) == len(set(rows)) > MEASURED_RECORDS[case.batch_size], "wrong rows"
    return meter.rate, meter.cpu_ms


def measure_memory(servers: str, url: str) -> None:
    is_done = asyncio.Event()
    count = 0

    async def count_record(connection: Any, record: ConsumerRecord) -> None:
        nonlocal count
        count += 1
        if count % (LARGE_BACKLOG // 10) == 0:
            print(f"{count:>9,} records: {resident_peak_mb():.1f} MB", flush=True)
        if count == LARGE_BACKLOG:
            is_done.set()

    case = ConsumerCase("outbox", BATCH_SIZE)
    asyncio.run(consume_until(is_done, case, servers, url, count_record))


def run_in_new_process(function: Callable[..., Any], *arguments: object) -> Any:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()


def fill_topic(brokers: Brokers, records: int) -> None:
    brokers.create_topic(TOPIC, PARTITIONS)
    settings = {"queue.buffering.max.messages": records, "batch.size": 16384}
    producer = confluent_kafka.Producer(
        {"bootstrap.servers": brokers.bootstrap_servers, **settings}
    )
    for number in range(records):
        producer.produce(TOPIC, VALUE, partition=number % PARTITIONS)
    producer.flush()


def compare(server: EmbeddedServer, servers: str, rounds: int) -> bool:
    """Print the table, and return True if all targets are met."""
    samples: dict[ConsumerCase, list[tuple[float, float]]] = {case: [] for case in CASES}
    for number, case in enumerate(CASES * rounds):
        url = server.create_database(f"case{number}")
        samples[case].append(run_in_new_process(measure_case, case, servers, url))
    cpu = {case: statistics.median(ms for _, ms in samples[case]) for case in CASES}
    ratios = {case: cpu[case._replace(consumer="outbox")] / cpu[case] for case in CASES}
    print("| consumer | batch | records/s | CPU ms per record | `outbox` / this | target |")
    print("|---|---|---|---|---|---|")
    for case in CASES:
        rate = statistics.median(rate for rate, _ in samples[case])
        figures = f"{rate:,.0f} | {cpu[case]:.3f} | {ratios[case]:.2f} | {TARGETS.get(case, '')}"
        print(f"| {case.consumer} | {case.batch_size} | {figures} |")
    return all(ratios[case] <= target for case, target in TARGETS.items())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--memory", action="store_true", help="measure a large backlog instead")
    options = parser.parse_args()
    with EmbeddedServer() as server, Brokers() as brokers:
        fill_topic(brokers, LARGE_BACKLOG if options.memory else BACKLOG)
        if options.memory:
            run_in_new_process(measure_memory, brokers.bootstrap_servers, server.url())
        elif not compare(server, brokers.bootstrap_servers, options.rounds):
            sys.exit(1)


if __name__ == "__main__":
    main()
