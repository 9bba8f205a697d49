"""Benchmark of transfers to a topic: every case and client count, in interleaved rounds.

The order of the cases rotates. Each measurement uses a new topic, which is verified afterwards.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import msgspec
from aiokafka import AIOKafkaConsumer
from msgspec.structs import replace

from syncpoint._bench.cases import select_kafka_cases
from syncpoint._bench.kafka.cases import BY_HAND, KAFKA_CASES, BenchTopic
from syncpoint._bench.stats import (
    BenchResult,
    BenchStep,
    p50_ratio,
    rotate,
    summarize,
    throughput_ratio,
)
from syncpoint._bench.workload import BenchDatabases, Measurement, measure
from syncpoint.coordinator.errors import TransactionError
from syncpoint.participants.kafka.embedded import Brokers

# Verify that a topic holds each record of a measurement exactly once.

READ_TIMEOUT = 60.0


def check_records(servers: str, topic: str, sent: int) -> None:
    """Raise `TransactionError` unless the committed values are exactly `range(sent)`."""
    values = asyncio.run(_read_committed(servers, topic))
    missing = sent - len(set(values) & {b"%d" % number for number in range(sent)})
    if missing or len(values) != sent:
        raise TransactionError(
            f"after {sent} transfers, a read-committed consumer gets {len(values)} records, of "
            f"which {len(values) - len(set(values))} are duplicates, and {missing} transfers have "
            "none: the results are invalid"
        )


async def _read_committed(servers: str, topic: str) -> list[bytes]:
    """Return all committed values. Raise `TransactionError` if an open transaction blocks them."""
    values: list[bytes] = []
    async with _open_consumer(servers, topic, "read_uncommitted") as consumer:
        ends = await consumer.end_offsets(list(consumer.assignment()))
    try:
        async with (
            asyncio.timeout(READ_TIMEOUT),
            _open_consumer(servers, topic, "read_committed") as consumer,
        ):
            for partition, end in ends.items():
                while await consumer.position(partition) < end:
                    batches = await consumer.getmany(timeout_ms=100)
                    values += [record.value for batch in batches.values() for record in batch]
    except TimeoutError:
        raise TransactionError(
            f"a consumer of topic {topic} is blocked by a transaction that is still open: the "
            "results are invalid"
        ) from None
    return values


@asynccontextmanager
async def _open_consumer(servers: str, topic: str, isolation_level: str) -> AsyncIterator[Any]:
    consumer = AIOKafkaConsumer(
        topic,
        bootstrap_servers=servers,
        isolation_level=isolation_level,
        auto_offset_reset="earliest",
        fetch_max_wait_ms=50,
    )
    try:
        await consumer.start()
        yield consumer
    finally:
        await consumer.stop()


# Benchmark of transfers to a topic: every case and client count, in interleaved rounds.

PARTITIONS = 6


class _RecordCounts(msgspec.Struct, frozen=True):
    """The number of records at the end of a measurement, and how many of them arrived late."""

    records: int
    late: int | None


class KafkaBenchmark:
    """Measures the Kafka cases on the first database, starting the brokers if necessary."""

    def __init__(
        self,
        databases: BenchDatabases,
        brokers: Brokers,
        clients: Sequence[int],
        rounds: int,
        seconds: float,
        only: Collection[str],
    ) -> None:
        self._brokers = brokers
        self._databases = databases
        self._rounds = rounds
        self._seconds = seconds
        self._cases = {number: select_kafka_cases(number, only) for number in clients}
        self._record_counts: dict[tuple[int, str], list[_RecordCounts]] = {}
        self._measured: dict[int, dict[str, list[Measurement]]] = {
            number: {name: [] for name in names} for number, names in self._cases.items()
        }

    def steps(self) -> Iterator[BenchStep]:
        """Yield steps that start the brokers and warm them up, then one step per measurement.

        A newly started JVM is slow, which would otherwise penalize the first case.
        """
        yield BenchStep("starting Kafka", self._start)
        for number, names in self._cases.items():
            for name in names[:1]:
                yield BenchStep("warming Kafka up", partial(self._warm_up, number, name))
        for round_number in range(self._rounds):
            for number, names in self._cases.items():
                for name in rotate(names, round_number):
                    yield BenchStep(
                        f"{name}, {number} clients", partial(self._measure_and_store, number, name)
                    )

    def results(self) -> list[BenchResult]:
        """Return the results so far."""
        return [
            self._compare(number, name, rounds)
            for number, measured in self._measured.items()
            for name, rounds in measured.items()
            if rounds
        ]

    def _start(self) -> None:
        self._brokers.start()

    def _warm_up(self, clients: int, name: str) -> None:
        self._measure(clients, name)

    def _measure_and_store(self, clients: int, name: str) -> None:
        measurement, counts = self._measure(clients, name)
        self._measured[clients][name].append(measurement)
        self._record_counts.setdefault((clients, name), []).append(counts)

    def _measure(self, clients: int, name: str) -> tuple[Measurement, _RecordCounts]:
        servers = self._brokers.bootstrap_servers
        topic = self._brokers.create_topic(f"bench-{secrets.token_hex(6)}", PARTITIONS)
        case = KAFKA_CASES[name](BenchTopic(servers, topic))
        processes = [
            broker.process_id for broker in self._brokers.each if broker.process_id is not None
        ]
        urls, database_processes = self._databases.urls[:1], self._databases.processes[:1]
        databases = BenchDatabases(urls, (*database_processes, *processes))
        measurement = measure(case, databases, clients, self._seconds)
        check_records(servers, topic, case.sent)
        return measurement, _RecordCounts(case.sent, case.late)

    def _compare(self, clients: int, name: str, rounds: list[Measurement]) -> BenchResult:
        counts = self._record_counts[clients, name]
        late = [count.late for count in counts if count.late is not None]
        result = replace(
            summarize(name, clients, rounds),
            records=sum(count.records for count in counts),
            late_records=sum(late) if late else None,
        )
        baseline = self._measured[clients].get(BY_HAND)
        if not baseline:
            return result
        return replace(
            result,
            baseline=BY_HAND,
            ratio_to_baseline=throughput_ratio(rounds, baseline),
            p50_to_baseline=p50_ratio(rounds, baseline),
        )
