"""Compare the lag from a producer's commit call to a `Consumer`'s handler with a recorded release.

    python -m benchmarks.consumer_lag --seconds 12

The producer inserts a row and sends a record, and the handler updates that row. Each release has a
process for either, and the releases take turns record by record. PostgreSQL has fsync on. A miss is
an update that found no row. The target is no miss, and at most 1.2 times the median lag of 0.9.0.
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
from contextlib import ExitStack
from itertools import product

import psycopg
from aiokafka import ConsumerRecord

from syncpoint import Coordinator
from syncpoint.adapter import require_transaction
from syncpoint.kafka import Consumer, Kafka
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL

WARM_UP_RECORDS = 15
PAUSE_SECONDS = 0.02
"""Lets the broker write one record's markers before the next is sent."""

Interpreter = tuple[list[str], dict[str, str]]


async def run_role(role: str, servers: str, topic: str, mode: str, url: str, log: str) -> None:
    """Consume, or else send one record per line of input with the method that `role` names."""
    database = PostgreSQL("shop", url)
    events = Kafka("events", servers, mode=mode)

    async def place(order: str) -> float:
        async with coordinator.transaction():
            await (await database.connection()).execute("INSERT INTO orders VALUES (%s)", (order,))
            if role == "send":
                await events.send(topic, order.encode())
            else:
                batch = events.create_batch()
                batch.append(key=None, value=order.encode(), timestamp=None)
                await events.send_batch(batch, topic, partition=0)
            return time.time()

    async def book(record: ConsumerRecord) -> None:
        handled_at = time.time()
        cursor = await (await database.connection()).execute(
            "UPDATE orders SET is_booked = true WHERE id = %s", (record.value.decode(),)
        )
        line = f"{handled_at} {cursor.rowcount}"
        require_transaction("book()").after_end(lambda _: print(line, flush=True))

    async with Coordinator(log, cluster="shop", participants=[database, events]) as coordinator:
        if role == "consume":
            await Consumer(coordinator, events, topic, topic).run(book)
        while await asyncio.to_thread(sys.stdin.readline):
            print(await place(uuid.uuid4().hex), flush=True)


class Pipeline:
    """One release's producer and consumer, which run until `stack` is closed."""

    def __init__(
        self, stack: ExitStack, interpreter: Interpreter, method: str, arguments: list[str]
    ) -> None:
        python, variables = interpreter

        def start(role: str) -> subprocess.Popen[str]:
            command = [*python, "-P", __file__, "--role", role, *arguments]
            process = subprocess.Popen(
                command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        self._producer = start(method)
        self._consumer = start("consume")
        self.lags_ms: list[float] = []
        self.misses = 0

    def measure_record(self) -> None:
        print(file=self._producer.stdin, flush=True)
        committed_at = float(self._producer.stdout.readline())
        handled_at, rows = self._consumer.stdout.readline().split()
        self.lags_ms.append((float(handled_at) - committed_at) * 1000)
        self.misses += rows == "0"
        time.sleep(PAUSE_SECONDS)

    @property
    def median_ms(self) -> float:
        return statistics.median(self.lags_ms[WARM_UP_RECORDS:])


def create_resources(
    server: EmbeddedServer, brokers: Brokers, mode: str, log_database: str
) -> list[str]:
    """Create a topic, a table and a log, and return the arguments of `run_role` after the first."""
    name = f"orders_{uuid.uuid4().hex}"
    url = server.create_database(name)
    with psycopg.connect(url) as connection:
        connection.execute("CREATE TABLE orders (id text PRIMARY KEY, is_booked boolean)")
    log = url if log_database == "same" else server.create_database(f"{name}_log")
    return [brokers.bootstrap_servers, brokers.create_topic(name, 1), mode, url, log]


def take_turns(pipelines: list[Pipeline], seconds: float) -> None:
    for pipeline in pipelines * WARM_UP_RECORDS:
        pipeline.measure_record()
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for pipeline in pipelines:
            pipeline.measure_record()


def compare(release: str, method: str, seconds: float) -> None:
    from tests.released import versions  # a release runs this file too, and lacks the tests

    installed = versions.install_release(versions.HERE / release)
    interpreters = [
        (versions.command(), versions.environment(installed)),
        ([sys.executable], dict(os.environ)),
    ]
    print(f"| mode | log's database | records | {release} | this source | ratio |")
    print("|---|---|---|---|---|---|")
    with EmbeddedServer() as server, Brokers() as brokers:
        for mode, log in product(["prepared", "last_resource"], ["same", "another"]):
            with ExitStack() as stack:
                old, new = (
                    Pipeline(stack, each, method, create_resources(server, brokers, mode, log))
                    for each in interpreters
                )
                take_turns([old, new], seconds)
            lags = " | ".join(f"{p.median_ms:.1f} ms, {p.misses} misses" for p in (old, new))
            ratio = new.median_ms / old.median_ms
            print(f"| `{mode}` | {log} | {len(new.lags_ms)} | {lags} | {ratio:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--release", default="0.9.0", help="the baseline")
    parser.add_argument("--method", default="send", choices=["send", "send_batch"])
    parser.add_argument("--seconds", type=float, default=12, help="for each of the four cases")
    parser.add_argument("--role", nargs=6, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.role:
        asyncio.run(run_role(*options.role))
    else:
        compare(options.release, options.method, options.seconds)


if __name__ == "__main__":
    main()
