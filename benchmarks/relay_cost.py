"""Compare the CPU of a relay and its PostgreSQL server with a recorded release.

    python -m benchmarks.relay_cost --seconds 30

Each release has a relay process and a server of its own, with fsync on and the log in the outbox's
database. Syncpoint's rows have `ordered=True`. Rows arrive at random times, the same for both,
and must be read once and in order. The CPU omits the broker and the session that inserts the rows.
The busy relays take turns, because a relay that is short of CPU runs fewer rounds.

The target is at most 1.1 times the CPU of 0.9.0. With 100 rows a second, the median time to a
reader must stay under 150 ms. Needs Linux.

`--by-hand` replaces the release with the hand-written relay of `benchmarks.whole_path`.

`--drain 200000` compares the CPU for a backlog instead; the target is 1.3 with `--by-hand`.
`--drain 1000000 --old-snapshot` runs only this source, with an empty table's statistics and behind
an open snapshot. It prints the rate and the relay's memory for each tenth, which must stay even.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import statistics
import subprocess
import sys
import time
import uuid
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import psycopg
from aiokafka import AIOKafkaConsumer

from syncpoint import Coordinator
from syncpoint.kafka import Kafka, Relay
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL

BUSY_RATE = 100
SPARSE_RATE = 0.5
READ_TIMEOUT = 60.0
BY_HAND = "by hand"
WARM_UP_ROWS = 20_000


async def run_relay(servers: str, url: str) -> None:
    database = PostgreSQL("shop", url)
    events = Kafka("events", servers, mode="outbox", outbox=database)
    async with Coordinator(url, cluster="shop", participants=[database, events]) as coordinator:
        print("open", flush=True)
        await Relay(coordinator, events).run()


async def run_plain_relay(servers: str, url: str) -> None:
    from benchmarks.whole_path.by_hand import run_relay_by_hand  # a release lacks it

    with psycopg.connect(url) as connection:
        connection.execute("CREATE INDEX ON syncpoint_outbox (id)")  # its own table's primary key
        connection.execute("CREATE VIEW outbox AS TABLE syncpoint_outbox")
    print("open", flush=True)
    await run_relay_by_hand(servers, url)


class RelayCost(NamedTuple):
    cores: float
    lags: list[float]

    def __str__(self) -> str:
        lag = f", {statistics.median(self.lags) * 1000:.0f} ms" if self.lags else ""
        return f"{self.cores:.1%} of a core{lag}"


class MeasuredRelay:
    """The relay of a release, `BY_HAND`, or this source. It runs until `stack` is closed."""

    def __init__(
        self, stack: ExitStack, brokers: Brokers, release: str | None, prepared_slots: int
    ) -> None:
        # A release runs this file too, and lacks these modules.
        from syncpoint.participants.kafka.outbox.table import CREATE, ORDERED_DEFINITION
        from tests.released import versions

        server = stack.enter_context(EmbeddedServer(max_prepared_transactions=prepared_slots))
        self._brokers = brokers
        self._url = server.create_database("shop")
        self._is_ordered = release != BY_HAND
        with psycopg.connect(self._url) as connection:
            connection.execute(ORDERED_DEFINITION.create_sql if self._is_ordered else CREATE)
            ((pid_file,),) = connection.execute("SELECT pg_read_file('postmaster.pid')")

        program = [sys.executable, "-m", "benchmarks.relay_cost"]
        variables = dict(os.environ)
        if release == BY_HAND:
            program.append("--by-hand")
        elif release is not None:
            installed = versions.install_release(versions.HERE / release)
            program = [*versions.command(), "-P", __file__]
            variables = versions.environment(installed)
        command = [*program, "--relay", brokers.bootstrap_servers, self._url]
        process = subprocess.Popen(command, env=variables, stdout=subprocess.PIPE)
        stack.enter_context(process)
        stack.callback(process.kill)
        assert process.stdout.readline(), "the relay did not start"
        self._pids = [process.pid, int(pid_file.split()[0])]
        self._topic = brokers.create_topic(uuid.uuid4().hex, 1)

    async def measure(self, rate: float, seconds: float) -> RelayCost:
        generator = random.Random(0)
        arrivals = sorted(generator.uniform(0, seconds) for _ in range(round(rate * seconds)))
        servers = self._brokers.bootstrap_servers
        async with (
            await psycopg.AsyncConnection.connect(self._url, autocommit=True) as writer,
            AIOKafkaConsumer(
                self._topic, bootstrap_servers=servers, isolation_level="read_committed"
            ) as reader,
        ):
            await reader.seek_to_end()
            await writer.execute("SET synchronous_commit = off")  # one session keeps the rate
            before = self._read_cpu_seconds(writer)
            began = time.monotonic()
            lags, *_ = await asyncio.gather(
                read_lags(reader, len(arrivals)),
                self._insert_rows(writer, [began + arrival for arrival in arrivals]),
                asyncio.sleep(seconds),
            )
            elapsed = time.monotonic() - began
            return RelayCost((self._read_cpu_seconds(writer) - before) / elapsed, lags)

    async def drain(self, count: int, *, old_snapshot: bool = False) -> float:
        """Return the CPU seconds for a backlog of records with 200 bytes."""
        from tests.support.table_states import table_state

        column, value = (", ordered", ", true") if self._is_ordered else ("", "")
        insert = (
            f"INSERT INTO syncpoint_outbox (participant, topic, key, value{column}) "
            f"SELECT 'events', %s, n::text::bytea, repeat('x', 200)::bytea{value} "
            "FROM generate_series(0, %s::int - 1) AS n"
        )
        topic = self._brokers.create_topic(uuid.uuid4().hex, 1)
        servers = self._brokers.bootstrap_servers
        options = {"isolation_level": "read_committed", "auto_offset_reset": "earliest"}
        async with (
            await psycopg.AsyncConnection.connect(self._url) as writer,
            AIOKafkaConsumer(topic, bootstrap_servers=servers, **options) as reader,
        ):
            with ExitStack() as states:
                for state in ("empty statistics", "old snapshot") if old_snapshot else ():
                    states.enter_context(table_state(self._url, state, "syncpoint_outbox"))
                await writer.execute(insert, [topic, count])
                await writer.commit()
                before = self._read_cpu_seconds(writer)
                await self._read_backlog(reader, count, prints_tenths=old_snapshot)
                return self._read_cpu_seconds(writer) - before

    async def _read_backlog(
        self, reader: AIOKafkaConsumer, count: int, *, prints_tenths: bool
    ) -> None:
        read = 0
        for tenth in range(1, 11):
            began, first, end = time.monotonic(), read, count * tenth // 10
            while read < end:
                found = await reader.getmany(timeout_ms=READ_TIMEOUT * 1000, max_records=end - read)
                assert found, f"row {read} did not arrive"
                for record in found.popitem()[1]:
                    assert int(record.key) == read, f"read row {int(record.key)} instead of {read}"
                    read += 1
            if prints_tenths:
                rate = (read - first) / (time.monotonic() - began)
                megabytes = self._read_memory_bytes() / 1e6
                print(f"{read} rows: {rate:.0f} a second, {megabytes:.0f} MB", flush=True)

    async def _insert_rows(self, writer: psycopg.AsyncConnection, times: list[float]) -> None:
        column, value = (", ordered", ", true") if self._is_ordered else ("", "")
        insert = (
            f"INSERT INTO syncpoint_outbox (participant, topic, value{column}) "
            f"VALUES ('events', %s, %s{value})"
        )
        for number, due in enumerate(times):
            await asyncio.sleep(due - time.monotonic())
            await writer.execute(insert, [self._topic, b"%d %f" % (number, time.monotonic())])

    def _read_memory_bytes(self) -> int:
        pages = int(Path(f"/proc/{self._pids[0]}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE")

    def _read_cpu_seconds(self, writer: psycopg.AsyncConnection) -> float:
        from syncpoint._bench.workload import servers_cpu_seconds

        running = servers_cpu_seconds(self._pids) - servers_cpu_seconds([writer.info.backend_pid])
        # The time of a session that has ended moves to the postmaster's cutime and cstime.
        with open(f"/proc/{self._pids[1]}/stat") as stat:
            ended_ticks = stat.read().rpartition(")")[2].split()[13:15]
        return running + sum(map(int, ended_ticks)) / os.sysconf("SC_CLK_TCK")


async def read_lags(reader: AIOKafkaConsumer, count: int) -> list[float]:
    lags = []
    for expected in range(count):
        record = await asyncio.wait_for(reader.getone(), READ_TIMEOUT)
        number, inserted_at = record.value.split()
        assert int(number) == expected, f"read row {int(number)} instead of {expected}"
        lags.append(time.monotonic() - float(inserted_at))
    return lags


def print_row(traffic: str, old: RelayCost, new: RelayCost) -> None:
    print(f"| {traffic} | {old} | {new} | {new.cores / old.cores:.2f} |", flush=True)


async def compare(relays: list[MeasuredRelay], seconds: float) -> None:
    async def measure_together(rate: float, duration: float) -> list[RelayCost]:
        return await asyncio.gather(*(relay.measure(rate, duration) for relay in relays))

    await asyncio.sleep(seconds / 3)  # the jobs that follow a start
    # First, because a relay polls more often for a minute after a row.
    print_row("idle", *await measure_together(0, seconds))
    await measure_together(BUSY_RATE, seconds / 3)  # warms up the broker and the relays
    print_row("a row every two seconds", *await measure_together(SPARSE_RATE, seconds))
    print_row("100 rows a second", *[await relay.measure(BUSY_RATE, seconds) for relay in relays])


async def compare_drains(relays: list[MeasuredRelay], count: int) -> None:
    for relay in relays:
        await relay.drain(WARM_UP_ROWS)
    old, new = [await relay.drain(count) for relay in relays]
    print(f"| a backlog of {count} rows | {old:.1f} s | {new:.1f} s | {new / old:.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--release", default="0.9.0", help="the baseline")
    parser.add_argument("--by-hand", dest="release", action="store_const", const=BY_HAND)
    parser.add_argument("--seconds", type=float, default=30, help="for each measurement")
    parser.add_argument("--max-prepared-transactions", type=int, default=64)
    parser.add_argument("--drain", type=int, metavar="ROWS", help="measure a backlog")
    parser.add_argument("--old-snapshot", action="store_true", help="with --drain")
    parser.add_argument("--relay", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.old_snapshot and not options.drain:
        parser.error("--old-snapshot needs --drain ROWS")
    if options.relay:
        run = run_plain_relay if options.release == BY_HAND else run_relay
        asyncio.run(run(*options.relay))
        return
    with Brokers() as brokers, ExitStack() as stack:
        if options.old_snapshot:
            relay = MeasuredRelay(stack, brokers, None, options.max_prepared_transactions)
            asyncio.run(relay.drain(options.drain, old_snapshot=True))
            return
        relays = [
            MeasuredRelay(stack, brokers, release, options.max_prepared_transactions)
            for release in (options.release, None)
        ]
        print("CPU of the relay and PostgreSQL, and the median time to a reader\n")
        print(f"| traffic | {options.release} | this source | ratio of CPU |\n|---|---|---|---|")
        if options.drain:
            asyncio.run(compare_drains(relays, options.drain))
        else:
            asyncio.run(compare(relays, options.seconds))


if __name__ == "__main__":
    main()
