"""Evaluate the performance targets, and print results as tables or as one JSON object per line."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Sequence

import msgspec
from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from syncpoint._bench.cases import (
    DATABASE_LOG,
    DEBIT_FIRST,
    ETCD_NODES,
    LOG,
    MYSQL_CASES,
    POSTGRESQL,
    SEQUENTIAL,
    SYNCPOINT,
    TRANSFER_GROUPS,
    TWO_WAY_CASES,
)
from syncpoint._bench.kafka.cases import KAFKA_CASES, LAST_RESOURCE, PREPARED
from syncpoint._bench.log.benchmark import FORGETTING, GROWTH_CASES, KEPT
from syncpoint._bench.log.processes import PROCESSES
from syncpoint._bench.sagas.benchmark import BARRIER, OLD, PLAIN, SAGA_CASES, TRANSACTIONAL
from syncpoint._bench.stats import BenchResult
from syncpoint._console import MAX_WIDTH, print_json, print_table, stdout_console
from syncpoint._demo.output import pluralize

# Targets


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
    many = _find_result(results, DATABASE_LOG, 32)
    one = _find_result(results, DATABASE_LOG, 1)
    label = f"throughput of {DATABASE_LOG} vs."
    yield from _evaluate(f"{label} floor, 32 clients", many.ratio_to_floor, at_least=0.7)
    yield from _evaluate(f"{label} Narayana, 32 clients", many.ratio_to_narayana, at_least=0.85)
    yield from _evaluate(f"{label} Narayana, 1 client", one.ratio_to_narayana, at_least=1.0)
    two_way = _find_result(results, DEBIT_FIRST, 16)
    label = "throughput of two-way transfers vs. one lock order, 16 clients"
    yield from _evaluate(label, two_way.ratio_to_baseline, at_least=0.8)


def _hot_row_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
    many = _find_result(results, DATABASE_LOG, 32)
    label = "throughput vs. floor, hot row, 1 ms round trip, 32 clients"
    yield from _evaluate(label, many.ratio_to_floor, at_least=0.9)


def _parallel_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
    many = _find_result(results, SYNCPOINT, 32)
    one = _find_result(results, SYNCPOINT, 1)
    label = "throughput vs. best bounded baseline, 32 clients"
    yield from _evaluate(label, many.ratio_to_baseline, at_least=0.9)
    label = "throughput vs. unbounded baseline, 32 clients"
    yield from _evaluate(label, many.ratio_to_unbounded, at_least=1.1)
    yield from _evaluate("p50 vs. baseline, 1 client", one.p50_to_baseline, at_most=1.25)
    label = "log writes a transaction waits for, 1 client"
    yield from _evaluate(label, one.log_writes, exactly=1.0)


def _log_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
    crowded = _find_result(results, LOG, 64)
    yield from _evaluate("fsyncs per decision, 64 proposers", crowded.fsyncs, at_most=0.05)


def _growth_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
    old = [result for result in results if result.case in (KEPT, FORGETTING)]
    rates = [result.ratio_to_baseline for result in old if result.ratio_to_baseline is not None]
    memory = [result.memory_more_mb for result in old if result.memory_more_mb is not None]
    if rates:
        yield from _evaluate("throughput with an old log vs. a new one", min(rates), at_least=0.95)
    if memory:
        yield from _evaluate("extra MB of memory with an old log", max(memory), at_most=20)


def _saga_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
    plain = _find_result(results, PLAIN, 32)
    one = _find_result(results, PLAIN, 1)
    old = _find_result(results, OLD, 32)
    transactional = _find_result(results, TRANSACTIONAL, 32)
    label = "throughput of saga-plain vs. hand-written journal, 32 clients"
    yield from _evaluate(label, plain.ratio_to_journal, at_least=0.5)
    label = "throughput of saga-plain vs. DBOS steps"
    yield from _evaluate(f"{label}, 32 clients", plain.ratio_to_baseline, at_least=15)
    yield from _evaluate(f"{label}, 1 client", one.ratio_to_baseline, at_least=5)
    label = "throughput with 200,000 finished sagas"
    yield from _evaluate(label, old.ratio_to_baseline, at_least=0.95)
    label = "throughput of saga-transactional vs. DBOS datasources, 32 clients"
    yield from _evaluate(label, transactional.ratio_to_baseline, at_least=15)
    for name in (BARRIER, TRANSACTIONAL):
        label = f"throughput of {name} vs. hand-written journal, 32 clients"
        yield from _evaluate(label, _find_result(results, name, 32).ratio_to_journal, at_least=0.35)


def _kafka_targets(results: Sequence[BenchResult]) -> Iterator[PerformanceTarget]:
    for name in (PREPARED, LAST_RESOURCE):
        label = f"throughput of {name} vs. baseline, 32 clients"
        yield from _evaluate(label, _find_result(results, name, 32).ratio_to_baseline, at_least=0.6)


def _find_result(results: Sequence[BenchResult], case: str, clients: int) -> BenchResult:
    """Return a case's result. An unmeasured case has no ratios or counts, and so no targets."""
    matching = (result for result in results if (result.case, result.clients) == (case, clients))
    return next(matching, BenchResult(case, clients, 0, 0, 0, 0, 0, 0, 0))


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


# Output

_TARGETS_CASE = "bars"

_NOTE_ON_SEQUENTIAL = """\
A transfer updates one row in each database and commits both atomically.
two-commits*: the baseline, the same libraries with two plain commits, which are not atomic
floor: a crash-safe commit written by hand on psycopg in five messages
syncpoint-database-log, -file-log: psycopg, with the decision log in the second database or SQLite
syncpoint-sqlalchemy-*: SQLAlchemy sessions on that driver, with the log in the second database
narayana: the Java transaction manager of WildFly, with its journal
per second (throughput), p50 and p99 (latency): medians of the rounds; spread: lowest and highest
CPU ms: CPU time per transfer, of the application / of both database servers
vs. plain (two-commits on the same libraries), vs. floor, vs. Narayana: relative throughput"""

_NOTE_ON_PARALLEL = """\
by-hand-N: two-phase commit without a log, which is not crash-safe, and at most N at a time
per second (throughput), p50 and p99 (latency): medians of the rounds; spread: lowest and highest
CPU ms: CPU time per transfer, of the application / of both database servers
log writes: writes that a transaction waits for + batched background writes
vs. best, vs. unbounded: throughput relative to the fastest bounded by-hand case (or the unbounded
one, if no limit applies), and to by-hand-unbounded"""

_NOTE_ON_TWO_WAY = """\
*-debit-first deadlocks across the databases; *-ordered runs the same transfers in one lock order
slowest: the longest call, with its retries; victims: total of all rounds and warm-ups"""

_NOTE_ON_MYSQL = """\
*-two-commits: the baseline, aiomysql and psycopg with two plain commits, which are not atomic
*-floor: crash-safe XA written by hand on aiomysql and psycopg in five messages
*-database-log, *-file-log: the same drivers, with the decision log in PostgreSQL or SQLite
CPU ms: CPU time per transfer, of the application / of both database servers
vs. plain, vs. floor: throughput relative to *-two-commits and to *-floor on the same server"""

_NOTE_ON_SAGAS = """\
*-postgresql: the log is in the first database instead of SQLite
CPU ms: CPU time per saga, of this process / of the database server
log writes: write transactions per saga; many sagas share one
vs. journal: throughput relative to the hand-written journal; vs. DBOS: relative to DBOS steps, or
to DBOS datasources for barrier and transactional steps; saga-plain-old is relative to saga-plain"""

_NOTE_ON_KAFKA = """\
CPU ms: CPU time per transfer, of this process / of the database server and the broker
vs. base: throughput relative to the hand-written baseline, which is not atomic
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
    def select(cases: Collection[str]) -> list[BenchResult]:
        return [result for result in all_results if result.case in cases]

    console.print(machine, soft_wrap=True)
    names = dict.fromkeys(result.case for result in all_results)
    logs = {LOG: "in a file"}
    logs |= {f"{LOG}-{name}": f"in etcd, {pluralize(n, 'node')}" for name, n in ETCD_NODES.items()}
    logs[f"{LOG}-{POSTGRESQL}"] = "in PostgreSQL"
    for name in (name for name in names if name.startswith(f"{LOG}-")):
        logs.setdefault(name, f"in {name.removeprefix(f'{LOG}-')}")
    mysql = {name for cases in MYSQL_CASES.values() for name in cases.values()}
    multiprocess = {name for name in names if name.startswith(PROCESSES)}
    sequential = TRANSFER_GROUPS[SEQUENTIAL]
    parallel = set(names).difference(
        sequential, TWO_WAY_CASES, logs, multiprocess, GROWTH_CASES, SAGA_CASES, KAFKA_CASES, mysql
    )
    _print_by_clients(console, select(sequential), _sequential_table, _NOTE_ON_SEQUENTIAL)
    _print_by_clients(console, select(parallel), _parallel_table, _NOTE_ON_PARALLEL)
    _print_by_clients(console, select(TWO_WAY_CASES), _sequential_table, _NOTE_ON_TWO_WAY)
    for name, location in logs.items():
        if name in names:
            print_table(console, _log_table(location, select([name])))
    _print_by_clients(console, select(multiprocess), _processes_table)
    _print_by_clients(console, select(GROWTH_CASES), _growth_table)
    _print_by_clients(console, select(SAGA_CASES), _sagas_table, _NOTE_ON_SAGAS)
    _print_by_clients(console, select(KAFKA_CASES), _kafka_table, _NOTE_ON_KAFKA)
    _print_by_clients(console, select(mysql), _mysql_table, _NOTE_ON_MYSQL)
    if targets:
        print_table(console, _targets_table(targets))


def _print_by_clients(
    console: Console,
    results: Sequence[BenchResult],
    create_table: Callable[[str, Sequence[BenchResult]], Table],
    note: str = "",
) -> None:
    """Print one table per client count, followed by the note that explains them."""
    for clients in dict.fromkeys(result.clients for result in results):
        rows = [row for row in results if row.clients == clients]
        print_table(console, create_table(pluralize(clients, "client"), rows))
    if results and note:
        console.print(Text(f"{note}\n", "dim"))


def _targets_to_json(targets: Sequence[PerformanceTarget], machine: str) -> dict[str, object]:
    """Return the targets as a JSON line, with a result's keys so that parsers treat it alike."""
    keys = ("clients", "per_second", "p50_ms", "p99_ms")
    row: dict[str, object] = {"case": _TARGETS_CASE, **dict.fromkeys(keys)}
    return {**row, "bars": msgspec.to_builtins(targets), "machine": machine}


type _Columns[Row] = dict[str, Callable[[Row], str]]
"""The heading of each column, and the function that formats its cell."""

_TIMINGS: _Columns[BenchResult] = {
    "spread": lambda row: f"{row.per_second_lowest:,.0f}-{row.per_second_highest:,.0f}",
    "p50\nms": lambda row: f"{row.p50_ms:.2f}",
    "p99\nms": lambda row: f"{row.p99_ms:.1f}",
}


def _create_table[Row](title: str, rows: Sequence[Row], columns: _Columns[Row]) -> Table:
    table = Table(
        title=title, title_justify="left", box=box.SIMPLE, padding=0, collapse_padding=True
    )
    first, *others = columns
    table.add_column(first)
    for heading in others:
        table.add_column(Text(heading), justify="right")
    for row in rows:
        table.add_row(*(format_cell(row) for format_cell in columns.values()))
    return table


def _case_table(title: str, rows: Sequence[BenchResult], columns: _Columns[BenchResult]) -> Table:
    """Build a table of cases that use the database servers. `columns` follow the common ones."""
    common: _Columns[BenchResult] = {
        "case": lambda row: row.case,
        "per\nsecond": _format_rate,
        **_TIMINGS,
        "CPU ms\napp/servers": _format_cpu,
    }
    return _create_table(title, rows, common | columns)


def _sequential_table(clients: str, rows: Sequence[BenchResult]) -> Table:
    two_way = rows[0].case in TWO_WAY_CASES
    how = "in both directions" if two_way else "one database after the other"
    title = f"Transfers, {how}, {clients}"
    if rows[0].hot_row:
        title += ", one hot row"
    if rows[0].rtt_ms is not None:
        title += f", {rows[0].rtt_ms:g} ms round trip"
    columns: _Columns[BenchResult] = {}
    if two_way:
        columns["vs.\nordered"] = _format_ratio
        columns["slowest\nms"] = lambda row: f"{row.max_ms:,.0f}"
    else:
        columns["vs.\nplain"] = lambda row: _format_float(row.ratio_to_two_commits)
        columns["vs.\nfloor"] = lambda row: _format_float(row.ratio_to_floor)
    if any(row.ratio_to_narayana for row in rows):
        columns["vs.\nNara-\nyana"] = lambda row: _format_float(row.ratio_to_narayana)
    if two_way or rows[0].hot_row:
        columns["vic-\ntims"] = lambda row: _format_int(row.deadlocks)
    return _case_table(title, rows, columns)


def _parallel_table(clients: str, rows: Sequence[BenchResult]) -> Table:
    columns: _Columns[BenchResult] = {
        "log\nwrites": _format_writes,
        "fsyncs": lambda row: _format_float(row.fsyncs),
        "vs.\nbest": _format_ratio,
        "vs. un-\nbounded": lambda row: _format_float(row.ratio_to_unbounded),
    }
    return _case_table(f"Transfers, both databases in parallel, {clients}", rows, columns)


def _log_table(location: str, rows: Sequence[BenchResult]) -> Table:
    columns: _Columns[BenchResult] = {
        "proposers": lambda row: str(row.clients),
        "Throughput\n(decisions/s)": _format_rate,
        **_TIMINGS,
        "CPU µs": lambda row: f"{row.cpu_ms * 1000:.0f}",
        "writes per\ndecision": lambda row: _format_float(row.log_writes, 3),
        "fsyncs per\ndecision": lambda row: _format_float(row.fsyncs, 3),
    }
    return _create_table(f"The decision log alone, {location}", rows, columns)


def _processes_table(clients: str, rows: Sequence[BenchResult]) -> Table:
    columns: _Columns[BenchResult] = {
        "processes": lambda row: row.case,
        "Throughput": _format_rate,
        **_TIMINGS,
        "CPU\nms": lambda row: f"{row.cpu_ms:.2f}",
        "vs.\none": _format_ratio,
    }
    return _create_table(f"Several coordinators on one log, {clients} in all", rows, columns)


def _growth_table(clients: str, rows: Sequence[BenchResult]) -> Table:
    columns: _Columns[BenchResult] = {
        "log": lambda row: row.case,
        "Throughput": _format_rate,
        **_TIMINGS,
        "CPU\nms": lambda row: f"{row.cpu_ms:.2f}",
        "vs.\nnew log": _format_ratio,
        "peak memory\nMB": lambda row: _format_float(row.memory_mb, 1),
        "more\nMB": lambda row: _format_float(row.memory_more_mb, 1),
    }
    return _create_table(f"A log that has long been in use, {clients}", rows, columns)


def _sagas_table(clients: str, rows: Sequence[BenchResult]) -> Table:
    columns: _Columns[BenchResult] = {
        "log\nwrites": _format_total_writes,
        "vs.\njournal": lambda row: _format_float(row.ratio_to_journal),
        "vs.\nDBOS": lambda row: _format_float(row.ratio_to_baseline, 1),
    }
    return _case_table(f"Sagas of three steps in three databases, {clients}", rows, columns)


def _kafka_table(clients: str, rows: Sequence[BenchResult]) -> Table:
    columns: _Columns[BenchResult] = {
        "log\nwrites": _format_writes,
        "vs.\nbase": _format_ratio,
        "records": lambda row: _format_int(row.records),
        "late": lambda row: _format_int(row.late_records),
    }
    return _case_table(f"Transfers from a database into a topic, {clients}", rows, columns)


def _mysql_table(clients: str, rows: Sequence[BenchResult]) -> Table:
    columns: _Columns[BenchResult] = {
        "vs.\nplain": lambda row: _format_float(row.ratio_to_two_commits),
        "vs.\nfloor": _format_ratio,
    }
    return _case_table(f"Transfers from MySQL or MariaDB to PostgreSQL, {clients}", rows, columns)


def _targets_table(targets: Sequence[PerformanceTarget]) -> Table:
    columns: _Columns[PerformanceTarget] = {
        "target": lambda target: target.name,
        "required": lambda target: target.wanted,
        "measured": lambda target: f"{target.measured:.3f}".rstrip("0").rstrip("."),
        "": lambda target: "met" if target.met else "not met",
    }
    return _create_table("Targets", targets, columns)


def _format_cpu(row: BenchResult) -> str:
    return f"{row.cpu_ms:.2f} / {_format_float(row.servers_cpu_ms)}"


def _format_rate(row: BenchResult) -> str:
    return f"{row.per_second:,.0f}"


def _format_ratio(row: BenchResult) -> str:
    return _format_float(row.ratio_to_baseline)


def _format_total_writes(row: BenchResult) -> str:
    return "" if row.log_writes is None else f"{row.log_writes + (row.lazy_writes or 0):.2f}"


def _format_writes(row: BenchResult) -> str:
    if row.log_writes is None or row.lazy_writes is None:
        return ""
    return f"{row.log_writes:.2f}+{row.lazy_writes:.2f}"


def _format_float(value: float | None, digits: int = 2) -> str:
    return "" if value is None else f"{value:.{digits}f}"


def _format_int(value: int | None) -> str:
    return "" if value is None else f"{value:,}"
