"""Run measurements in child processes, to isolate memory use or to run several in parallel.

A child reads its request as JSON from stdin and writes its result as JSON to stdout.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import msgspec

from syncpoint._bench.transfers.syncpoint_case import SyncpointCase
from syncpoint._bench.workload import (
    BenchDatabases,
    Measurement,
    measure_share,
    reset_databases,
    verify_balances,
)
from syncpoint.coordinator.errors import TransactionError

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
        [sys.executable, "-m", "syncpoint._bench.log.child"],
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
