"""Compare the rate of a batching `Consumer` with a recorded release and with hand-written aiokafka.

    python -m benchmarks.consumer_rate --rounds 3 --seconds 1.5

Each case reads a backlog from one broker, in a new process and group, and inserts one row for each
record. PostgreSQL has fsync on, and holds the decision log in the same database. The release
commits each record on its own. The hand-written consumer commits the database and then its offsets,
so it is only at least once. The cases take turns, and the result is the median of the rounds.
The target is 10 times the rate of 0.6.0.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import time
import uuid

import psycopg
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, ConsumerRecord

from syncpoint import Coordinator
from syncpoint.kafka import Consumer, Kafka
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL

TOPIC = "orders"
PARTITIONS = 4
RECORDS = 40_000
RECORD_BYTES = 200
BATCH_SIZE = 100
WARM_UP_SECONDS = 0.5
MAX_CASE_SECONDS = 120


class Meter:
    """Inserts records, and notes when each was handled."""

    def __init__(self, seconds: float) -> None:
        self.is_done = asyncio.Event()
        self._seconds = seconds
        self._times: list[float] = []

    async def insert(self, connection: psycopg.AsyncConnection, record: ConsumerRecord) -> None:
        await connection.execute(
            "INSERT INTO seen VALUES (%s, %s)", (record.partition, record.offset)
        )
        self._times.append(now := time.perf_counter())
        if len(self._times) == RECORDS or now > self._times[0] + WARM_UP_SECONDS + self._seconds:
            self.is_done.set()

    def compute_rate(self) -> float:
        """Return the records per second after the warm-up, including the commits between them."""
        times = [each for each in self._times if each > self._times[0] + WARM_UP_SECONDS]
        return (len(times) - 1) / (times[-1] - times[0])


async def consume_by_hand(meter: Meter, servers: str, url: str) -> None:
    consumer = AIOKafkaConsumer(
        TOPIC,
        bootstrap_servers=servers,
        group_id=uuid.uuid4().hex,
        enable_auto_commit=False,
        auto_offset_reset="earliest",
        isolation_level="read_committed",
    )
    async with consumer, await psycopg.AsyncConnection.connect(url) as connection:
        while True:
            batches = await consumer.getmany(timeout_ms=500, max_records=BATCH_SIZE)
            for records in batches.values():
                for record in records:
                    await meter.insert(connection, record)
            await connection.commit()
            await consumer.commit()


async def consume(meter: Meter, servers: str, url: str, mode: str, *, is_batched: bool) -> None:
    database = PostgreSQL("shop", url)
    events = Kafka("events", servers, mode=mode)
    options = {"records_per_transaction": BATCH_SIZE} if is_batched else {}

    async def handle(record: ConsumerRecord) -> None:
        await meter.insert(await database.connection(), record)

    async with Coordinator(url, cluster="shop", participants=[database, events]) as coordinator:
        await Consumer(coordinator, events, TOPIC, uuid.uuid4().hex, **options).run(handle)


async def run_case(case: str, servers: str, url: str, mode: str, seconds: str) -> None:
    """Consume until the time is over or the backlog ends, and print the rate."""
    meter = Meter(float(seconds))
    async with asyncio.TaskGroup() as group:
        task = group.create_task(
            consume_by_hand(meter, servers, url)
            if case == "hand"
            else consume(meter, servers, url, mode, is_batched=case == "batch")
        )
        await meter.is_done.wait()
        print(meter.compute_rate())
        task.cancel()


async def fill_topic(servers: str) -> None:
    async with AIOKafkaProducer(bootstrap_servers=servers) as producer:
        for number in range(RECORDS):
            await producer.send(TOPIC, bytes(RECORD_BYTES), partition=number % PARTITIONS)


def measure(command: list[str], variables: dict[str, str], url: str) -> float:
    """Run a case, check that it has committed rows and repeated none, and return its rate."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("CREATE TABLE seen (part int, position bigint)")
        output = subprocess.check_output(command, env=variables, timeout=MAX_CASE_SECONDS)
        rows = connection.execute("SELECT part, position FROM seen").fetchall()
    assert rows and len(rows) == len(set(rows)), "records were not committed, or were repeated"
    return float(output)


def compare(release: str, mode: str, rounds: int, seconds: float) -> None:
    from tests.released import versions  # a release runs this file too, and lacks the tests

    installed = versions.install_release(versions.HERE / release)
    present = [sys.executable], dict(os.environ)
    cases = {
        "single": (
            f"{release}, one record per transaction",
            (versions.command(), versions.environment(installed)),
        ),
        "batch": (f"this source, `records_per_transaction={BATCH_SIZE}`", present),
        "hand": (f"aiokafka by hand, at least once, {BATCH_SIZE} records per commit", present),
    }
    rates: dict[str, list[float]] = {case: [] for case in cases}
    with EmbeddedServer() as server, Brokers() as brokers:
        brokers.create_topic(TOPIC, PARTITIONS)
        asyncio.run(fill_topic(brokers.bootstrap_servers))
        for number in range(rounds):
            for case, (_, (python, variables)) in cases.items():
                url = server.create_database(f"{case}{number}")
                arguments = case, brokers.bootstrap_servers, url, mode, str(seconds)
                command = [*python, "-P", __file__, "--case", *arguments]
                rates[case].append(measure(command, variables, url))
    baseline = statistics.median(rates["single"])
    print(f"| mode `{mode}` | records/s | range | / {release} |\n|---|---|---|---|")
    for case, (title, _) in cases.items():
        rate = statistics.median(rates[case])
        spread = f"{min(rates[case]):,.0f} to {max(rates[case]):,.0f}"
        print(f"| {title} | {rate:,.0f} | {spread} | {rate / baseline:.1f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--release", default="0.6.0", help="the baseline")
    parser.add_argument("--mode", default="prepared", choices=["prepared", "last_resource"])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.5, help="for each case in each round")
    parser.add_argument("--case", nargs=5, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.case:
        asyncio.run(run_case(*options.case))
    else:
        compare(options.release, options.mode, options.rounds, options.seconds)


if __name__ == "__main__":
    main()
