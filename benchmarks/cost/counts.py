"""Counts the work of each operation, and prints it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import NamedTuple

from benchmarks.cost.budget import Budget, Counts, compute_medians
from benchmarks.cost.counting_proxy import RoundTrip, run_counting_proxy
from benchmarks.cost.probes import Trace, drain
from benchmarks.cost.stacks import STACKS, SYNCPOINT_MODES, WRITE
from benchmarks.cost.worker import WARM_UP_RUNS, Worker, run_worker
from syncpoint.participants.postgres.embedded import EmbeddedServer

RECORDED_SAMPLES = 7
MAX_SAMPLES = 40

_SCHEDULING_MODULES = ("asyncio.", "concurrent.", "queue:", "selectors:", "threading:")
"""Their bytecodes depend on the order of events and on Python's patch release."""
_COLUMNS = ("bytecodes", "work", "handoffs", "tasks", "trips", "statements")
HEADER = f"{'':38}{'to plain':>9}" + "".join(f"{name:>11}" for name in _COLUMNS)


class Row(NamedTuple):
    """The samples of one operation, with the details of the last one."""

    name: str
    samples: list[Counts]
    bytecodes: Counter[str]
    trips: list[RoundTrip]

    @property
    def medians(self) -> Counts:
        return compute_medians(self.samples)


def count_operations(
    servers: Sequence[EmbeddedServer],
    stack: str,
    mode: str,
    budget: Budget | None,
    *,
    is_planted: bool,
) -> Iterator[tuple[str, Row]]:
    """Yield each operation of a mode with its row. A row over budget gets more samples."""
    trips: list[RoundTrip] = []
    with ExitStack() as resources:
        ports = [resources.enter_context(run_counting_proxy(each.port, trips)) for each in servers]
        worker = resources.enter_context(run_worker(servers, ports, stack, mode, is_counted=True))
        if is_planted:
            worker.planted.append(WRITE)
        operations = STACKS[stack].list_operations(mode)
        for operation in operations:
            worker.time(operation, WARM_UP_RUNS)
        for operation in operations:
            for row in _sample(f"{stack} {mode} {operation}", worker, operation, trips):
                if _has_enough_samples(row, mode, budget):
                    break
            yield operation, row


def _has_enough_samples(row: Row, mode: str, budget: Budget | None) -> bool:
    if mode not in SYNCPOINT_MODES:
        return True
    if budget is None:
        return len(row.samples) >= RECORDED_SAMPLES
    return not budget.find_excesses(row.name, row.samples)


def _sample(name: str, worker: Worker, operation: str, trips: list[RoundTrip]) -> Iterator[Row]:
    """Yield the row again after each sample."""
    worker.trace(operation)  # discards the remaining work of the previous operation
    trips.clear()
    samples = []
    for _ in range(MAX_SAMPLES):
        trace = worker.trace(operation)
        own_trips = drain(trips)
        samples.append(_summarize(trace, own_trips))
        yield Row(name, samples, trace.bytecodes, own_trips)


def _summarize(trace: Trace, trips: list[RoundTrip]) -> Counts:
    functions = [name for name in trace.bytecodes if not name.startswith(_SCHEDULING_MODULES)]
    return {
        "bytecodes": trace.bytecodes.total(),
        "work": sum(trace.bytecodes[name] for name in functions),
        "handoffs": trace.calls["asyncio.base_events:BaseEventLoop.call_soon_threadsafe"],
        "tasks": trace.calls["asyncio.base_events:BaseEventLoop.create_task"],
        "trips": len(trips),
        "statements": sum(trip.statements for trip in trips),
    }


def format_row(row: Row, plain: Row | None) -> str:
    counts = row.medians
    ratio = f"{counts['bytecodes'] / plain.medians['bytecodes']:.2f}" if plain else ""
    return f"{row.name:38}{ratio:>9}" + "".join(f"{counts[name]:>11}" for name in _COLUMNS)


def explain_row(row: Row, plain: Row | None) -> str:
    """List the SQL of each round trip, and the functions that add the most bytecodes."""
    added = row.bytecodes - plain.bytecodes if plain else row.bytecodes
    lines = [" ".join(trip.sql.split()) for trip in row.trips]
    lines += [f"{count:+7} {function}" for function, count in added.most_common(20)]
    return "\n".join(f"    {line}" for line in lines)
