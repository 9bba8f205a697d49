"""Benchmark of several coordinator processes on one log, with a fixed total of clients."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from syncpoint._bench.log.child import MeasurementRequest, measure_in_children
from syncpoint._bench.stats import BenchResult, summarize, throughput_ratio
from syncpoint._bench.steps import BenchStep, LogFactory, rotate
from syncpoint._bench.workload import BenchDatabases, Measurement

CLIENTS = 32
"""The total over all processes."""
PROCESS_COUNTS = (1, 2, 4)
PROCESSES = "processes"


class MultiprocessBenchmark:
    """Measures a file log and each of `logs`, whose keys become suffixes of the case names."""

    def __init__(
        self,
        databases: BenchDatabases,
        rounds: int,
        seconds: float,
        directory: Path,
        logs: Mapping[str, LogFactory],
    ) -> None:
        self._databases = databases
        self._rounds = rounds
        self._seconds = seconds
        self._directory = directory
        self._logs = logs
        self._measured: dict[tuple[str, int], list[Measurement]] = {
            (log, number): [] for log in ("file", *logs) for number in PROCESS_COUNTS
        }

    def steps(self) -> Iterator[BenchStep]:
        """Yield one step per measurement."""
        for round_number in range(self._rounds):
            for log, number in rotate(list(self._measured), round_number):
                yield BenchStep(_case_name(log, number), partial(self._measure, log, number))

    def results(self) -> list[BenchResult]:
        """Return the results so far."""
        return [self._compare(*key) for key, rounds in self._measured.items() if rounds]

    def _measure(self, log: str, number: int) -> None:
        file = f"sqlite:///{self._directory}/{PROCESSES}-{secrets.token_hex(4)}"
        url = self._logs[log]() if log in self._logs else file
        request = MeasurementRequest(
            self._databases, CLIENTS // number, self._seconds, url, processes=number
        )
        requests = [replace(request, process=index) for index in range(number)]
        self._measured[log, number].append(_combine(measure_in_children(requests)))

    def _compare(self, log: str, number: int) -> BenchResult:
        rounds, alone = self._measured[log, number], self._measured[log, PROCESS_COUNTS[0]]
        result = summarize(_case_name(log, number), CLIENTS, rounds)
        if not alone:
            return result
        return replace(
            result,
            baseline=_case_name(log, PROCESS_COUNTS[0]),
            ratio_to_baseline=throughput_ratio(rounds, alone),
        )


def _case_name(log: str, number: int) -> str:
    return f"{PROCESSES}-{number}-{log}"


def _combine(measurements: Sequence[Measurement]) -> Measurement:
    """Combine the processes' measurements: total throughput, mean CPU time, worst latencies."""
    rate = sum(measurement.per_second for measurement in measurements)
    return Measurement(
        per_second=rate,
        p50_ms=max(measurement.p50_ms for measurement in measurements),
        p99_ms=max(measurement.p99_ms for measurement in measurements),
        cpu_ms=sum(measurement.cpu_ms * measurement.per_second for measurement in measurements)
        / rate,
    )
