"""Benchmark arithmetic: medians, ratios, baseline selection, round order and targets."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from syncpoint._bench.cases import (
    PARALLEL_CASES,
    SEQUENTIAL_CASES,
    UNBOUNDED,
    baseline_candidates,
    parse_only,
    select_kafka_cases,
    select_transfer_cases,
)
from syncpoint._bench.kafka.cases import KAFKA_CASES
from syncpoint._bench.log import benchmark
from syncpoint._bench.log.processes import MeasurementRequest
from syncpoint._bench.report import evaluate_targets, print_results
from syncpoint._bench.stats import BenchResult, find_fastest, p50_ratio, summarize, throughput_ratio
from syncpoint._bench.transfers.benchmark import TransferBenchmark
from syncpoint._bench.workload import BenchDatabases, Measurement


def rounds(*rates: float, p50_ms: float = 1.0) -> list[Measurement]:
    return [Measurement(rate, p50_ms, 2.0, 0.5) for rate in rates]


def test_summary_has_median_and_range() -> None:
    summary = summarize("case", 8, rounds(10, 50, 30))
    assert (summary.per_second, summary.per_second_lowest, summary.per_second_highest) == (
        30,
        10,
        50,
    )
    assert (summary.rounds, summary.log_writes, summary.fsyncs) == (3, None, None)


def test_ratio_agrees_with_printed_rates() -> None:
    # The median of the per-round ratios would be 0.67.
    assert throughput_ratio(rounds(190, 335, 150), rounds(280, 500, 458)) == round(190 / 458, 3)
    assert p50_ratio(rounds(1, p50_ms=3), rounds(1, p50_ms=2)) == 1.5
    assert throughput_ratio(rounds(90, 180), rounds(100)) == 1.35
    assert throughput_ratio([], rounds(100)) is None


@pytest.mark.parametrize(
    ("clients", "names"),
    [
        (1, [UNBOUNDED]),
        (8, [UNBOUNDED]),
        (32, ["by-hand-8", "by-hand-16", UNBOUNDED]),
        (64, ["by-hand-8", "by-hand-16", "by-hand-32"]),
    ],
)
def test_baseline_is_fastest_bounded_loop(clients: int, names: list[str]) -> None:
    # With 32 clients a limit of 32 has no effect: it is the unbounded loop.
    assert list(baseline_candidates(clients)) == names
    measured = {name: rounds(rate) for rate, name in enumerate(PARALLEL_CASES, 1)}
    assert find_fastest(names, measured) == max(names, key=list(PARALLEL_CASES).index)
    assert find_fastest(names, {}) is None


def test_case_with_ineffective_limit_is_skipped() -> None:
    everything = parse_only(None)
    two_way = ["two-way-ordered", "two-way-debit-first"]
    plain = ["best-effort", "one-database", "narayana", *two_way]
    assert select_transfer_cases(8, everything) == [
        *SEQUENTIAL_CASES,
        UNBOUNDED,
        "logged-by-hand",
        "syncpoint-sqlite",
        *plain,
    ]
    assert select_transfer_cases(64, everything) == [
        *SEQUENTIAL_CASES,
        *PARALLEL_CASES,
        "narayana",
        *two_way,
    ]
    assert select_transfer_cases(64, ["two-way"]) == two_way
    assert select_transfer_cases(64, ["parallel"]) == list(PARALLEL_CASES)
    assert select_transfer_cases(64, parse_only(None, hot_row=True)) == [
        *SEQUENTIAL_CASES,
        "narayana",
    ]
    assert select_transfer_cases(1, ["by-hand-16", "one-database"]) == [UNBOUNDED, "one-database"]
    assert select_transfer_cases(32, ["by-hand-16", "by-hand-32"]) == [UNBOUNDED, "by-hand-16"]
    assert select_transfer_cases(8, ["syncpoint-sqlite-8", "log"]) == []


def test_kafka_runs_with_few_clients_only() -> None:
    everything = parse_only(None)
    assert (
        select_kafka_cases(32, everything) == select_kafka_cases(1, ["kafka"]) == list(KAFKA_CASES)
    )
    assert select_kafka_cases(33, everything) == select_kafka_cases(1, ["transfers", "log"]) == []
    assert select_kafka_cases(1, ["kafka-outbox", "by-hand-8"]) == ["kafka-outbox"]
    assert select_transfer_cases(64, ["kafka", "kafka-outbox"]) == []


def test_summary_has_slowest_call_and_all_victims() -> None:
    first, second = rounds(100, 200)
    measured = [replace(first, max_ms=9.0, deadlocks=2), replace(second, max_ms=4.0, deadlocks=3)]
    summary = summarize("case", 1, measured)
    assert (summary.max_ms, summary.deadlocks) == (9.0, 5)
    assert summarize("case", 1, [first, second]).deadlocks is None


def test_rounds_interleave_and_rotate_cases() -> None:
    cases = ["by-hand-8", "best-effort", "one-database"]
    part = TransferBenchmark(BenchDatabases(()), [1, 2], 3, 1.0, cases, {})
    first, second, third = "by-hand-unbounded", "best-effort", "one-database"
    expected = [
        f"{name}, {clients} clients"
        for request in ((first, second, third), (second, third, first), (third, first, second))
        for clients in (1, 2)
        for name in request
    ]
    assert [step.label for step in part.steps()] == expected
    assert part.results() == []


def result(case: str, clients: int) -> BenchResult:
    return summarize(case, clients, rounds(100))


def passing_results() -> list[BenchResult]:
    """Return results that meet every target exactly."""
    return [
        replace(result("syncpoint-sqlite", 1), p50_to_baseline=1.25, log_writes=1.0),
        replace(result("syncpoint-sqlite", 32), ratio_to_baseline=0.9, ratio_to_unbounded=1.1),
        replace(result("log", 64), fsyncs=0.05),
        replace(result(benchmark.KEPT, 32), ratio_to_baseline=0.95, memory_more_mb=20.0),
        replace(result(benchmark.FORGETTING, 32), ratio_to_baseline=0.95, memory_more_mb=1.0),
        replace(result("kafka-prepared", 32), ratio_to_baseline=0.6),
        replace(result("kafka-last-resource", 32), ratio_to_baseline=0.6),
        replace(result("syncpoint-database-log", 1), ratio_to_narayana=1.0),
        replace(result("syncpoint-database-log", 32), ratio_to_floor=0.7, ratio_to_narayana=0.85),
        replace(result("syncpoint-database-log", 32), ratio_to_floor=0.9, hot_row=True, rtt_ms=1),
        replace(result("saga-barrier", 32), ratio_to_journal=0.35),
        replace(result("saga-transactional", 32), ratio_to_journal=0.35),
        replace(result("two-way-debit-first", 16), ratio_to_baseline=0.8),
    ]


FAILING_VALUES = [
    (0, "p50_to_baseline", 1.251),
    (0, "log_writes", 1.001),
    (0, "log_writes", 0.999),
    (1, "ratio_to_baseline", 0.899),
    (1, "ratio_to_unbounded", 1.099),
    (2, "fsyncs", 0.051),
    (3, "ratio_to_baseline", 0.949),
    (4, "ratio_to_baseline", 0.949),
    (3, "memory_more_mb", 20.1),
    (4, "memory_more_mb", 20.1),
    (5, "ratio_to_baseline", 0.599),
    (6, "ratio_to_baseline", 0.599),
    (7, "ratio_to_narayana", 0.999),
    (8, "ratio_to_floor", 0.699),
    (8, "ratio_to_narayana", 0.849),
    (9, "ratio_to_floor", 0.899),
    (10, "ratio_to_journal", 0.349),
    (11, "ratio_to_journal", 0.349),
    (12, "ratio_to_baseline", 0.799),
]


def targets_met(results: Sequence[BenchResult]) -> list[bool]:
    return [target.met for target in evaluate_targets(results)]


def test_targets_are_met_at_limit_and_reported_only_if_measured() -> None:
    assert targets_met(passing_results()) == [True] * 16
    assert targets_met(passing_results()[2:3]) == [True]
    assert targets_met([result("syncpoint-sqlite", 32), result("by-hand-8", 32)]) == []
    assert targets_met([replace(row, rtt_ms=2) for row in passing_results()]) == []


@pytest.mark.parametrize(("place", "field", "value"), FAILING_VALUES)
def test_target_is_missed_beyond_limit(place: int, field: str, value: float) -> None:
    results = passing_results()
    results[place] = replace(results[place], **{field: value})
    assert sorted(targets_met(results)) == [False] + [True] * 15


def test_growth_compares_empty_retained_and_purged_logs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests: list[MeasurementRequest] = []
    memory = iter([40.0, 50.0, 41.5] * 2)

    def measured(request: MeasurementRequest) -> Measurement:
        requests.append(request)
        return replace(rounds(100)[0], memory_mb=next(memory))

    monkeypatch.setattr(benchmark, "measure_in_child", measured)
    part = benchmark.GrowthBenchmark(BenchDatabases(()), 1, 3.0, 40, tmp_path)
    for step in part.steps():
        step.run()
    files = [Path(request.log.removeprefix("sqlite://")) for request in requests]
    assert [file.name for file in files] == ["growth-empty-0", "growth-kept", "growth-forgetting"]
    assert [file.exists() for file in files] == [False, True, True]
    kept, forgetting = (file.read_bytes() for file in files[1:])
    assert kept == forgetting
    # The transactions of the old logs are one to two hours old.
    assert [request.retention for request in requests[1:]] == [86_400, 900]
    assert {(request.clients, request.seconds) for request in requests} == {(32, 6.0)}
    assert [result.memory_more_mb for result in part.results()] == [None, 10.0, 1.5]


def test_widest_tables_fit_without_truncation(capsys: pytest.CaptureFixture[str]) -> None:
    wide = {"per_second": 9999.9, "per_second_lowest": 9999.9, "per_second_highest": 9999.9}
    times = {"p50_ms": 999.99, "p99_ms": 9999.9, "cpu_ms": 99.99, "servers_cpu_ms": 99.99}
    compared = {"ratio_to_baseline": 0.99, "ratio_to_unbounded": 1.11, "memory_more_mb": -19.9}
    compared |= {"ratio_to_floor": 0.99, "ratio_to_narayana": 1.11, "ratio_to_two_commits": 0.99}
    written = {"log_writes": 1.0, "lazy_writes": 0.99, "fsyncs": 1.99, "memory_mb": 999.9}
    arrived = {"records": 123_456, "late_records": 123_456}
    everything = {**wide, **times, **compared, **written, **arrived}
    names = [
        *((name, 64) for name in PARALLEL_CASES),
        ("log", 64),
        *((item, 32) for item in benchmark.GROWTH_CASES),
    ]
    names += [(name, 32) for name in (*KAFKA_CASES, *SEQUENTIAL_CASES)]
    results = [replace(result(*name), **everything) for name in names]
    print_results([*passing_results()[:2], *results], "a machine", as_json=False)
    output = capsys.readouterr().out
    assert max(map(len, output.splitlines())) <= 100
    assert "…" not in output
    for name, clients in names:
        label = str(clients) if name == "log" else name
        (line,) = [item for item in output.splitlines() if item.startswith(f" {label} ")][-1:]
        assert "10,000-10,000" in line
    assert "met\n" in output


def test_hot_row_table_fits_without_truncation(capsys: pytest.CaptureFixture[str]) -> None:
    ratios = {"ratio_to_two_commits": 0.99, "ratio_to_floor": 0.99, "ratio_to_narayana": 1.11}
    row = BenchResult("", 32, 1999, 999.99, 9999.9, 7, 1999, 1999, 9.99, 9.99, hot_row=True)
    rows = [replace(row, case=name, deadlocks=0, **ratios) for name in SEQUENTIAL_CASES]
    print_results(rows, "a machine", as_json=False)
    output = capsys.readouterr().out
    assert "…" not in output and output.count("9.99 / 9.99") == len(rows)
