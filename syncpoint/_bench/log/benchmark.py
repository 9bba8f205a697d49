"""Benchmark of throughput and memory with a log that has long been in use.

Three logs are measured in child processes: a new one, one full of finished transactions that are
retained, and one full of expired ones, which recovery purges during the measurement.
"""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from msgspec.structs import replace
from uuid_utils import uuid7

from syncpoint._bench.cases import LOG
from syncpoint._bench.log.prefill import CHUNKS, CommitFactory, prefill_log
from syncpoint._bench.log.processes import MeasurementRequest, measure_in_child
from syncpoint._bench.stats import (
    BenchResult,
    BenchStep,
    LogFactory,
    extra_memory,
    median_memory,
    p50_ratio,
    rotate,
    summarize,
    throughput_ratio,
)
from syncpoint._bench.workload import (
    BenchDatabases,
    Call,
    LogUsageCounter,
    Measurement,
    warm_and_measure,
)
from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import Proposal, Recorded
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.model import TransactionId

GROWTH_CLIENTS = 32
DURATION_FACTOR = 2
"""Factor by which these measurements are longer than others, so that they include a purge."""

EMPTY, KEPT, FORGETTING = GROWTH_CASES = ("growth-empty", "growth-kept", "growth-forgetting")

_DAY_SECONDS = 86_400.0


class GrowthBenchmark:
    """Measures logs in `directory`, of which the two old ones hold `finished` transactions."""

    def __init__(
        self, databases: BenchDatabases, rounds: int, seconds: float, finished: int, directory: Path
    ) -> None:
        self._databases = databases
        self._rounds = rounds
        self._seconds = DURATION_FACTOR * seconds
        self._directory = directory
        self._finished = finished
        self._prefill = prefill_log(directory / KEPT, finished)
        self._measured: dict[str, list[Measurement]] = {name: [] for name in GROWTH_CASES}

    def steps(self) -> Iterator[BenchStep]:
        """Yield steps that fill a log, then one step per measurement."""
        label = f"filling a log with {self._finished:,} transactions"
        for _ in range(CHUNKS):
            yield BenchStep(label, self._fill)
        yield BenchStep(label, self._copy)
        for round_number in range(self._rounds):
            for name in rotate(GROWTH_CASES, round_number):
                yield BenchStep(name, partial(self._measure, name, round_number))

    def results(self) -> list[BenchResult]:
        """Return the results so far."""
        return [self._compare(name, rounds) for name, rounds in self._measured.items() if rounds]

    def _fill(self) -> None:
        next(self._prefill)

    def _copy(self) -> None:
        self._prefill.close()
        shutil.copyfile(self._directory / KEPT, self._directory / FORGETTING)

    def _measure(self, name: str, round_number: int) -> None:
        # The old logs change by only thousands in a million and are reused; the empty one is not.
        file = f"{name}-{round_number}" if name == EMPTY else name
        retention = Settings().retention if name == FORGETTING else _DAY_SECONDS
        log = f"sqlite:///{self._directory / file}"
        request = MeasurementRequest(self._databases, GROWTH_CLIENTS, self._seconds, log, retention)
        self._measured[name].append(measure_in_child(request))

    def _compare(self, name: str, rounds: list[Measurement]) -> BenchResult:
        result = summarize(name, GROWTH_CLIENTS, rounds)
        result = replace(result, memory_mb=median_memory(rounds))
        empty = self._measured[EMPTY]
        if name == EMPTY or not empty:
            return result
        return replace(
            result,
            baseline=EMPTY,
            ratio_to_baseline=throughput_ratio(rounds, empty),
            p50_to_baseline=p50_ratio(rounds, empty),
            memory_more_mb=extra_memory(rounds, empty),
        )


# Benchmark of the decision log without databases: durable decisions per second.
#
# Each proposer proposes two-branch commits one at a time, waiting for each result.

PROPOSERS = (1, 16, 64, 256)


class LogBenchmark:
    """Measures a file log in `directory` and each of `logs`, using a new log each time."""

    def __init__(
        self, rounds: int, seconds: float, directory: Path, logs: Mapping[str, LogFactory]
    ) -> None:
        self._directory = directory
        self._logs = {f"{LOG}-{name}": new_log for name, new_log in logs.items()}
        self._rounds = rounds
        self._seconds = seconds
        self._measured: dict[tuple[str, int], list[Measurement]] = {
            (name, number): [] for name in (LOG, *self._logs) for number in PROPOSERS
        }

    def steps(self) -> Iterator[BenchStep]:
        """Yield one step per measurement."""
        for round_number in range(self._rounds):
            for name, number in rotate(list(self._measured), round_number):
                yield BenchStep(
                    f"{name} alone, {number} proposers", partial(self._measure, name, number)
                )

    def results(self) -> list[BenchResult]:
        """Return the results so far. Their `clients` is the number of proposers."""
        return [
            summarize(name, number, rounds)
            for (name, number), rounds in self._measured.items()
            if rounds
        ]

    def _measure(self, name: str, proposers: int) -> None:
        with tempfile.TemporaryDirectory(dir=self._directory) as directory:
            url = f"sqlite:///{directory}/log.db"
            if name in self._logs:
                url = self._logs[name]()
            measurement = asyncio.run(measure_proposals(url, proposers, self._seconds))
        self._measured[name, proposers].append(measurement)


async def measure_proposals(url: str, proposers: int, seconds: float) -> Measurement:
    """Measure proposals to a new log. Raise `TransactionError` unless all are recorded."""
    log, _ = open_log(url)
    identity = await log.open()
    try:
        commits = CommitFactory(identity.id)

        async def call() -> None:
            transaction = TransactionId(str(uuid7()))
            result = await log.propose(Proposal(transaction, commits.create_decision(transaction)))
            if not (isinstance(result, Recorded) and result.created):
                raise TransactionError(f"the log returned {result} for a new proposal")

        def create_call(number: int) -> Call:
            return call

        use = LogUsageCounter(log).usage if isinstance(log, SQLiteLog) else lambda: None
        return await warm_and_measure(create_call, proposers, seconds, use)
    finally:
        await log.close()
