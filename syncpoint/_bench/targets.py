"""The benchmark's performance targets, evaluated on the results of a run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from syncpoint._bench.cases import DATABASE_LOG, DEBIT_FIRST, LOG, SYNCPOINT
from syncpoint._bench.kafka.cases import LAST_RESOURCE, PREPARED
from syncpoint._bench.log import growth
from syncpoint._bench.sagas.benchmark import BARRIER, OLD, PLAIN, TRANSACTIONAL
from syncpoint._bench.stats import BenchResult


class PerformanceTarget(msgspec.Struct, frozen=True):
    """One target and its measured value. `wanted` is the threshold, formatted for display."""

    name: str
    wanted: str
    measured: float
    met: bool


def evaluate_targets(results: Sequence[BenchResult]) -> list[PerformanceTarget]:
    """Evaluate the targets for which this run has results."""
    contended = [result for result in results if result.hot_row and result.rtt_ms == 1]
    # All other targets are defined on loopback, without contention.
    results = [result for result in results if not result.hot_row and result.rtt_ms is None]
    return [
        *_sequential_targets(results),
        *_hot_row_targets(contended),
        *_parallel_targets(results),
        *_log_targets(results),
        *_growth_targets(results),
        *_saga_targets(results),
        *_kafka_targets(results),
    ]


def _sequential_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
    many, one = _find_result(results, DATABASE_LOG, 32), _find_result(results, DATABASE_LOG, 1)
    label = f"throughput of {DATABASE_LOG} vs."
    if many is not None:
        yield from _evaluate(f"{label} floor, 32 clients", many.ratio_to_floor, at_least=0.7)
        yield from _evaluate(f"{label} Narayana, 32 clients", many.ratio_to_narayana, at_least=0.85)
    if one is not None:
        yield from _evaluate(f"{label} Narayana, 1 client", one.ratio_to_narayana, at_least=1.0)
    if two_way := _find_result(results, DEBIT_FIRST, 16):
        label = "throughput of two-way transfers vs. one lock order, 16 clients"
        yield from _evaluate(label, two_way.ratio_to_baseline, at_least=0.8)


def _hot_row_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
    many = _find_result(results, DATABASE_LOG, 32)
    if many is not None:
        label = "throughput vs. floor, hot row, 1 ms round trip, 32 clients"
        yield from _evaluate(label, many.ratio_to_floor, at_least=0.9)


def _parallel_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
    many, one = _find_result(results, SYNCPOINT, 32), _find_result(results, SYNCPOINT, 1)
    if many is not None:
        yield from _evaluate(
            "throughput vs. best bounded baseline, 32 clients", many.ratio_to_baseline, at_least=0.9
        )
        yield from _evaluate(
            "throughput vs. unbounded baseline, 32 clients", many.ratio_to_unbounded, at_least=1.1
        )
    if one is not None:
        yield from _evaluate("p50 vs. baseline, 1 client", one.p50_to_baseline, at_most=1.25)
        yield from _evaluate(
            "log writes a transaction waits for, 1 client", one.log_writes, exactly=1.0
        )


def _log_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
    crowded = _find_result(results, LOG, 64)
    if crowded is not None:
        yield from _evaluate("fsyncs per decision, 64 proposers", crowded.fsyncs, at_most=0.05)


def _growth_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
    old = [result for result in results if result.case in (growth.KEPT, growth.FORGETTING)]
    rates = [result.ratio_to_baseline for result in old if result.ratio_to_baseline is not None]
    memory = [result.memory_more_mb for result in old if result.memory_more_mb is not None]
    if rates:
        yield from _evaluate("throughput with an old log vs. a new one", min(rates), at_least=0.95)
    if memory:
        yield from _evaluate("extra MB of memory with an old log", max(memory), at_most=20)


def _saga_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
    plain, one = _find_result(results, PLAIN, 32), _find_result(results, PLAIN, 1)
    transactional = _find_result(results, TRANSACTIONAL, 32)
    if plain is not None:
        label = "throughput of saga-plain vs. hand-written journal, 32 clients"
        yield from _evaluate(label, plain.ratio_to_journal, at_least=0.5)
        label = "throughput of saga-plain vs. DBOS steps, 32 clients"
        yield from _evaluate(label, plain.ratio_to_baseline, at_least=15)
    if one is not None:
        label = "throughput of saga-plain vs. DBOS steps, 1 client"
        yield from _evaluate(label, one.ratio_to_baseline, at_least=5)
    old = _find_result(results, OLD, 32)
    if old is not None:
        yield from _evaluate(
            "throughput with 200,000 finished sagas", old.ratio_to_baseline, at_least=0.95
        )
    if transactional is not None:
        label = "throughput of saga-transactional vs. DBOS datasources, 32 clients"
        yield from _evaluate(label, transactional.ratio_to_baseline, at_least=15)
    for name in (BARRIER, TRANSACTIONAL):
        many = _find_result(results, name, 32)
        if many is not None:
            label = f"throughput of {name} vs. hand-written journal, 32 clients"
            yield from _evaluate(label, many.ratio_to_journal, at_least=0.35)


def _kafka_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
    for name in (PREPARED, LAST_RESOURCE):
        many = _find_result(results, name, 32)
        if many is not None:
            label = f"throughput of {name} vs. baseline, 32 clients"
            yield from _evaluate(label, many.ratio_to_baseline, at_least=0.6)


def _find_result(results: Sequence[BenchResult], case: str, clients: int) -> BenchResult | None:
    return next(
        (result for result in results if (result.case, result.clients) == (case, clients)), None
    )


def _evaluate(
    name: str,
    measured: float | None,
    *,
    at_least: float | None = None,
    at_most: float | None = None,
    exactly: float | None = None,
) -> Iterator[PerformanceTarget]:
    if measured is None:
        return
    if at_least is not None:
        yield PerformanceTarget(name, f"≥ {at_least:g}", measured, measured >= at_least)
    if at_most is not None:
        yield PerformanceTarget(name, f"≤ {at_most:g}", measured, measured <= at_most)
    if exactly is not None:
        yield PerformanceTarget(name, f"= {exactly:g}", measured, measured == exactly)
