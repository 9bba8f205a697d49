"""Measurements in child processes, and the benchmark of several coordinators on one log.

Child processes isolate memory use and can run in parallel. A child runs this module, reads its
request as JSON from stdin and writes its result as JSON to stdout.
"""

from __future__ import annotations

import asyncio
import secrets
import subprocess
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import msgspec
from msgspec.structs import replace

from syncpoint._bench.stats import (
    BenchPart,
    BenchResult,
    LogFactory,
    Rounds,
    compare,
)
from syncpoint._bench.transfers.syncpoint_case import SyncpointCase
from syncpoint._bench.workload import (
    BenchDatabases,
    Measurement,
    measure_share,
    reset_databases,
    verify_balances,
)
from syncpoint.coordinator.errors import TransactionError

CLIENTS = 32
"""The total over all processes."""
PROCESS_COUNTS = (1, 2, 4)
PROCESSES = "processes"
READY = b"."


class MeasurementRequest(msgspec.Struct, frozen=True):
    """Request to measure Syncpoint transfers on one log. `retention` is in seconds."""

    databases: BenchDatabases
    clients: int
    """The number of clients in this process."""
    seconds: float
    log: str
    """The URL of the log."""
    retention: float | None = None
    process: int = 0
    processes: int = 1
    """The total number of processes; `process` is this one's index."""


def measure_in_child(request: MeasurementRequest) -> Measurement:
    """Run one measurement in a child process. Raises as `measure_in_children` does."""
    (measurement,) = measure_in_children([request])
    return measurement


def measure_in_children(requests: Sequence[MeasurementRequest]) -> list[Measurement]:
    """Run one child process per request. They start measuring together once all are ready.

    Raises:
        TransactionError: Money was lost, or a child failed; the message quotes its last line.
    """
    databases = requests[0].databases
    reset_databases(databases)
    with ExitStack() as stack, ThreadPoolExecutor(len(requests)) as threads:
        processes = [_start_child(stack) for _ in requests]
        for process in processes:
            assert process.stdout is not None
            process.stdout.read(len(READY))
        outcome = list(threads.map(_run_request, processes, requests))
    verify_balances(databases, sum(transfers for _, transfers in outcome), SyncpointCase.changes)
    return [measurement for measurement, _ in outcome]


def _start_child(stack: ExitStack) -> subprocess.Popen[bytes]:
    # In a separate session, Ctrl-C reaches only the parent, which kills the child.
    process = subprocess.Popen(
        [sys.executable, "-m", "syncpoint._bench.log.processes"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


def _run_request(
    process: subprocess.Popen[bytes], request: MeasurementRequest
) -> tuple[Measurement, int]:
    output, errors = process.communicate(msgspec.json.encode(request))
    if process.returncode != 0:
        lines = errors.decode(errors="replace").strip().splitlines() or ["no error output"]
        raise TransactionError(f"a measurement in a child process failed: {lines[-1]}")
    return msgspec.json.decode(output, type=tuple[Measurement, int])


class MultiprocessBenchmark(BenchPart):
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
        self._seconds = seconds
        self._directory = directory
        self._logs = logs
        self._cases = {
            _case_name(log, number): (log, number)
            for log in ("file", *logs)
            for number in PROCESS_COUNTS
        }
        super().__init__(rounds, [[(name, CLIENTS) for name in self._cases]])

    def _label(self, name: str, clients: int) -> str:
        return name

    def _measure(self, name: str, clients: int) -> Measurement:
        log, number = self._cases[name]
        file = f"sqlite:///{self._directory}/{PROCESSES}-{secrets.token_hex(4)}"
        url = self._logs[log]() if log in self._logs else file
        request = MeasurementRequest(
            self._databases, clients // number, self._seconds, url, processes=number
        )
        requests = [replace(request, process=index) for index in range(number)]
        return _combine(measure_in_children(requests))

    def _compare(self, result: BenchResult, measured: Mapping[str, Rounds]) -> BenchResult:
        log, _ = self._cases[result.case]
        result = compare(result, measured, _case_name(log, PROCESS_COUNTS[0]))
        return replace(result, p50_to_baseline=None)  # a combined p50 is that of the worst process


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


def main() -> None:
    """Run as the child process."""
    sys.stdout.buffer.write(READY)
    sys.stdout.buffer.flush()
    request = msgspec.json.decode(sys.stdin.buffer.read(), type=MeasurementRequest)
    outcome = asyncio.run(
        measure_share(
            SyncpointCase(log=request.log, retention=request.retention),
            request.databases,
            request.clients,
            request.seconds,
            process=request.process,
            processes=request.processes,
        )
    )
    sys.stdout.buffer.write(msgspec.json.encode(outcome))


if __name__ == "__main__":
    main()
