"""Evaluate benchmark targets, and print results as tables or as one JSON object per line."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence

import msgspec
from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from syncpoint._bench.cases import ETCD_NODES, LOG, POSTGRESQL, SYNCPOINT
from syncpoint._bench.kafka.cases import KAFKA_CASES, LAST_RESOURCE, PREPARED
from syncpoint._bench.log import growth
from syncpoint._bench.log.processes import PROCESSES
from syncpoint._bench.sagas.benchmark import OLD, PLAIN, SAGA_CASES, TRANSACTIONAL
from syncpoint._bench.stats import BenchResult
from syncpoint.coordinator.cli.output import MAX_WIDTH, print_json, stdout_console


class PerformanceTarget(msgspec.Struct, frozen=True):
    """One target and its measured value. `wanted` is the threshold, formatted for display."""

    name: str
    wanted: str
    measured: float
    met: bool


def evaluate_targets(results: Sequence[BenchResult]) -> list[PerformanceTarget]:
    """Evaluate the targets for which this run has results."""
    return [
        *_transfer_targets(results),
        *_log_targets(results),
        *_growth_targets(results),
        *_saga_targets(results),
        *_kafka_targets(results),
    ]


def _transfer_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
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


_TARGETS_CASE = "bars"

_NOTE_ON_TRANSFERS = """\
Throughput (per second), p50 and p99: medians of the rounds; spread: lowest and highest round
CPU ms: CPU time per transaction, of this process / of both servers
log writes: writes that a transaction waits for + batched background writes
to best, to unbounded: throughput relative to the fastest bounded baseline (or the unbounded one,
if no limit applies), and to the unbounded baseline; medians of the per-round ratios
to peer: throughput relative to Narayana"""

_NOTE_ON_SAGAS = """\
CPU ms: CPU time per saga, of this process / of the database server
log writes: write transactions per saga; many sagas share one
to journal: throughput relative to the hand-written journal; to peer: relative to DBOS steps, or to
DBOS datasources for barrier and transactional steps; saga-plain-old is relative to saga-plain"""

_NOTE_ON_KAFKA = """\
CPU ms: CPU time per transfer, of this process / of the database server and the broker
to base: throughput relative to the hand-written baseline, which is not atomic
records: total of all rounds and warm-ups, each read once; late: records that arrived after the
last transfer of their round had finished"""


def print_results(all_results: Sequence[BenchResult], machine: str, *, as_json: bool) -> None:
    """Print all results, and the performance targets that they meet or miss."""
    targets = evaluate_targets(all_results)
    if as_json:
        for result in all_results:
            print_json({**msgspec.to_builtins(result), "machine": machine})
        if targets:
            print_json(_targets_to_json(targets, machine))
        return
    console = stdout_console()
    if console.is_terminal:
        _print_tables(console, all_results, targets, machine)
        return
    # Output to a file is meant for pasting: use a fixed width and strip trailing spaces.
    console.width = MAX_WIDTH
    with console.capture() as captured:
        _print_tables(console, all_results, targets, machine)
    sys.stdout.writelines(f"{line.rstrip()}\n" for line in captured.get().splitlines())


def _print_tables(
    console: Console,
    all_results: Sequence[BenchResult],
    targets: Sequence[PerformanceTarget],
    machine: str,
) -> None:
    console.print(machine, soft_wrap=True)
    logs = {LOG: "in a file"}
    logs |= {f"{LOG}-{name}": f"in etcd, {_pluralize(n, 'node')}" for name, n in ETCD_NODES.items()}
    logs[f"{LOG}-{POSTGRESQL}"] = "in PostgreSQL"
    for name in (result.case for result in all_results if result.case.startswith(f"{LOG}-")):
        logs.setdefault(name, f"in {name.removeprefix(f'{LOG}-')}")
    others = {*logs, *growth.CASES, *SAGA_CASES, *KAFKA_CASES}
    multiprocess = [result for result in all_results if result.case.startswith(PROCESSES)]
    others |= {result.case for result in multiprocess}
    transfers = [result for result in all_results if result.case not in others]
    for clients in dict.fromkeys(result.clients for result in transfers):
        rows = [result for result in transfers if result.clients == clients]
        console.print(_transfers_table(clients, rows))
    if transfers:
        console.print(Text(_NOTE_ON_TRANSFERS, "dim"))
    for name, location in logs.items():
        if log := [result for result in all_results if result.case == name]:
            console.print(_log_table(location, log))
    if multiprocess:
        console.print(_processes_table(multiprocess))
    grown = [result for result in all_results if result.case in growth.CASES]
    if grown:
        console.print(_growth_table(grown))
    sagas = [result for result in all_results if result.case in SAGA_CASES]
    for clients in dict.fromkeys(result.clients for result in sagas):
        console.print(
            _sagas_table(clients, [result for result in sagas if result.clients == clients])
        )
    if sagas:
        console.print(Text(_NOTE_ON_SAGAS, "dim"))
    kafka = [result for result in all_results if result.case in KAFKA_CASES]
    for clients in dict.fromkeys(result.clients for result in kafka):
        console.print(
            _kafka_table(clients, [result for result in kafka if result.clients == clients])
        )
    if kafka:
        console.print(Text(_NOTE_ON_KAFKA, "dim"))
    if targets:
        console.print(_targets_table(targets))


def _targets_to_json(targets: Sequence[PerformanceTarget], machine: str) -> dict[str, object]:
    """Return the targets as a JSON line, with the result keys too so that parsers need no special
    case.
    """
    keys = ("clients", "per_second", "p50_ms", "p99_ms")
    row: dict[str, object] = {"case": _TARGETS_CASE, **dict.fromkeys(keys)}
    return {**row, "bars": msgspec.to_builtins(targets), "machine": machine}


def _create_table(title: str, *headings: str) -> Table:
    table = Table(
        title=title, title_justify="left", box=box.SIMPLE, padding=0, collapse_padding=True
    )
    table.add_column(headings[0], no_wrap=True)
    for heading in headings[1:]:
        table.add_column(Text(heading), justify="right")
    return table


def _transfers_table(clients: int, rows: Sequence[BenchResult]) -> Table:
    peer = ["to\npeer"] if any(row.ratio_to_narayana for row in rows) else []
    table = _create_table(
        f"Transfers over two databases, {_pluralize(clients, 'client')}",
        "case", "per\nsecond", "spread", "p50\nms", "p99\nms", "CPU ms\nours/theirs", "log\nwrites",
        "fsyncs", "to\nbest", "to un-\nbounded", *peer,
    )  # fmt: skip
    for row in rows:
        table.add_row(
            row.case,
            *_format_timings(row),
            f"{row.cpu_ms:.2f} / {_format_float(row.servers_cpu_ms)}",
            _format_writes(row),
            _format_float(row.fsyncs),
            _format_float(row.ratio_to_baseline),
            _format_float(row.ratio_to_unbounded),
            *(_format_float(row.ratio_to_narayana) for _ in peer),
        )
    return table


def _log_table(location: str, rows: Sequence[BenchResult]) -> Table:
    table = _create_table(
        f"The decision log alone, {location}",
        "proposers", "Throughput\n(decisions/s)", "spread", "p50\nms", "p99\nms", "CPU µs",
        "writes per\ndecision", "fsyncs per\ndecision",
    )  # fmt: skip
    for row in rows:
        table.add_row(
            str(row.clients),
            *_format_timings(row),
            f"{row.cpu_ms * 1000:.0f}",
            _format_float(row.log_writes, 3),
            _format_float(row.fsyncs, 3),
        )
    return table


def _processes_table(rows: Sequence[BenchResult]) -> Table:
    table = _create_table(
        f"Several coordinators on one log, {_pluralize(rows[0].clients, 'client')} in all",
        "processes", "Throughput", "spread", "p50\nms", "p99\nms", "CPU\nms", "to\none",
    )  # fmt: skip
    for row in rows:
        table.add_row(
            row.case,
            *_format_timings(row),
            f"{row.cpu_ms:.2f}",
            _format_float(row.ratio_to_baseline),
        )
    return table


def _growth_table(rows: Sequence[BenchResult]) -> Table:
    table = _create_table(
        f"A log that has long been in use, {_pluralize(rows[0].clients, 'client')}",
        "log", "Throughput", "spread", "p50\nms", "p99\nms", "CPU\nms", "to a\nnew one",
        "peak memory\nMB", "more\nMB",
    )  # fmt: skip
    for row in rows:
        table.add_row(
            row.case,
            *_format_timings(row),
            f"{row.cpu_ms:.2f}",
            _format_float(row.ratio_to_baseline),
            _format_float(row.memory_mb, 1),
            _format_float(row.memory_more_mb, 1),
        )
    return table


def _sagas_table(clients: int, rows: Sequence[BenchResult]) -> Table:
    table = _create_table(
        f"Sagas of three steps in three databases, {_pluralize(clients, 'client')}",
        "case", "per\nsecond", "spread", "p50\nms", "p99\nms", "CPU ms\nours/theirs", "log\nwrites",
        "to\njournal", "to\npeer",
    )  # fmt: skip
    for row in rows:
        writes = None if row.log_writes is None else row.log_writes + (row.lazy_writes or 0)
        table.add_row(
            row.case,
            *_format_timings(row),
            f"{row.cpu_ms:.2f} / {_format_float(row.servers_cpu_ms)}",
            _format_float(writes),
            _format_float(row.ratio_to_journal),
            _format_float(row.ratio_to_baseline, 1),
        )
    return table


def _kafka_table(clients: int, rows: Sequence[BenchResult]) -> Table:
    table = _create_table(
        f"Transfers from a database into a topic, {_pluralize(clients, 'client')}",
        "case", "per\nsecond", "spread", "p50\nms", "p99\nms", "CPU ms\nours/theirs", "log\nwrites",
        "to\nbase", "records", "late",
    )  # fmt: skip
    for row in rows:
        table.add_row(
            row.case,
            *_format_timings(row),
            f"{row.cpu_ms:.2f} / {_format_float(row.servers_cpu_ms)}",
            _format_writes(row),
            _format_float(row.ratio_to_baseline),
            _format_int(row.records),
            _format_int(row.late_records),
        )
    return table


def _targets_table(targets: Sequence[PerformanceTarget]) -> Table:
    table = _create_table("Targets", "target", "required", "measured", "")
    for target in targets:
        measured = f"{target.measured:.3f}".rstrip("0").rstrip(".")
        table.add_row(target.name, target.wanted, measured, "met" if target.met else "not met")
    return table


def _format_timings(row: BenchResult) -> tuple[str, str, str, str]:
    return (
        f"{row.per_second:,.0f}",
        f"{row.per_second_lowest:,.0f}-{row.per_second_highest:,.0f}",
        f"{row.p50_ms:.2f}",
        f"{row.p99_ms:.1f}",
    )


def _format_writes(row: BenchResult) -> str:
    if row.log_writes is None or row.lazy_writes is None:
        return ""
    return f"{row.log_writes:.2f}+{row.lazy_writes:.2f}"


def _format_float(value: float | None, digits: int = 2) -> str:
    return "" if value is None else f"{value:.{digits}f}"


def _format_int(value: int | None) -> str:
    return "" if value is None else f"{value:,}"


def _pluralize(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
