"""Benchmark of throughput and memory with a log that has long been in use.

Three logs are measured in child processes: a new one, one full of finished transactions that are
retained, and one full of expired ones, which recovery purges during the measurement.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from syncpoint._bench.log.child import MeasurementRequest, measure_in_child
from syncpoint._bench.log.prefill import CHUNKS, prefill_log
from syncpoint._bench.stats import (
    BenchResult,
    extra_memory,
    median_memory,
    p50_ratio,
    summarize,
    throughput_ratio,
)
from syncpoint._bench.steps import BenchStep, rotate
from syncpoint._bench.workload import BenchDatabases, Measurement
from syncpoint.coordinator.config import Settings

CLIENTS = 32
DURATION_FACTOR = 2
"""Factor by which these measurements are longer than others, so that they include a purge."""

EMPTY, KEPT, FORGETTING = CASES = ("growth-empty", "growth-kept", "growth-forgetting")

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
        self._measured: dict[str, list[Measurement]] = {name: [] for name in CASES}

    def steps(self) -> Iterator[BenchStep]:
        """Yield steps that fill a log, then one step per measurement."""
        label = f"filling a log with {self._finished:,} transactions"
        for _ in range(CHUNKS):
            yield BenchStep(label, self._fill)
        yield BenchStep(label, self._copy)
        for round_number in range(self._rounds):
            for name in rotate(CASES, round_number):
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
        request = MeasurementRequest(self._databases, CLIENTS, self._seconds, log, retention)
        self._measured[name].append(measure_in_child(request))

    def _compare(self, name: str, rounds: list[Measurement]) -> BenchResult:
        result = summarize(name, CLIENTS, rounds)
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
