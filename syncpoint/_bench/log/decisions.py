"""Benchmark of the decision log without databases: durable decisions per second.

Each proposer proposes two-branch commits one at a time, waiting for each result.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from uuid_utils import uuid7

from syncpoint._bench.cases import LOG
from syncpoint._bench.log.records import CommitFactory
from syncpoint._bench.stats import BenchResult, summarize
from syncpoint._bench.steps import BenchStep, LogFactory, rotate
from syncpoint._bench.usage import LogUsageCounter
from syncpoint._bench.workload import Call, Measurement, warm_and_measure
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import Proposal, Recorded
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.model import TransactionId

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
