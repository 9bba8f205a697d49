"""Summarize the samples as Markdown tables: the figures, their ratios, and the targets."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from statistics import median, quantiles
from typing import NamedTuple

from benchmarks.whole_path.deployment import Sample

RATE = "orders/s"
MEDIAN = "median ms"
CPU = "CPU ms"
PROCESSES = "shop and relay", "consumer", "PostgreSQL", "broker"
COLUMNS = RATE, MEDIAN, "p99 ms", CPU, *PROCESSES
REFERENCES = "polling", "woken", "0.9.0"

Figures = dict[str, float]
"""The values by column."""
Results = Mapping[str, Mapping[str, Figures]]
"""The figures by load and implementation."""


class Target(NamedTuple):
    """An upper bound on the ratio of two implementations."""

    load: str
    column: str
    name: str
    reference: str
    limit: float


TARGETS = (
    Target("sparse", MEDIAN, "default", "0.9.0", 1.1),
    Target("sparse", MEDIAN, "direct", "polling", 0.5),
    Target("moderate", MEDIAN, "default", "0.9.0", 1.1),
    Target("steady", MEDIAN, "default", "polling", 0.4),
    Target("steady", MEDIAN, "default", "woken", 4),
    Target("steady", CPU, "default", "woken", 1.5),
    Target("steady", MEDIAN, "direct", "polling", 0.4),
    Target("steady", MEDIAN, "direct", "woken", 4),
    Target("steady", CPU, "direct", "woken", 1.5),
    Target("idle", CPU, "default", "0.9.0", 1.1),
    Target("idle", CPU, "direct", "0.9.0", 1.1),
)


def summarize(samples: Sequence[Sample]) -> Figures:
    """Pool the turns. The CPU is per order, or per second and without the broker when idle."""
    latencies = [1000 * each for sample in samples for each in sample.latencies]
    seconds = sum(sample.seconds for sample in samples)
    cpu = {
        name: 1000 * sum(each.cpu_seconds[index] for each in samples) / (len(latencies) or seconds)
        for index, name in enumerate(PROCESSES if latencies else PROCESSES[:-1])
    }
    figures = {CPU: sum(cpu.values()), **cpu}
    if latencies:
        p99 = quantiles(latencies, n=100, method="inclusive")[-1]
        figures |= {RATE: len(latencies) / seconds, MEDIAN: median(latencies), "p99 ms": p99}
    return figures


def print_figures(results: Results) -> None:
    rows = [
        (load, name, *(format_number(figures.get(column)) for column in COLUMNS))
        for load, implementations in results.items()
        for name, figures in implementations.items()
    ]
    print_table(("load", "code", *COLUMNS), rows)


def print_ratios(results: Results) -> None:
    rows = []
    for load, figures in results.items():
        for name in [each for each in figures if each not in REFERENCES]:
            for reference in [each for each in REFERENCES if each in figures]:
                ours, theirs = figures[name], figures[reference]
                ratios = {column: ours[column] / theirs[column] for column in ours}
                cells = [format_number(ratios.get(column)) for column in COLUMNS]
                rows.append((load, f"{name} / {reference}", *cells))
    print_table(("load", "ratio", *COLUMNS), rows)


def print_targets(results: Results) -> None:
    rows = []
    for load, column, name, reference, limit in TARGETS:
        figures = results.get(load, {})
        if name in figures and reference in figures:
            ratio = round(figures[name][column] / figures[reference][column], 2)
            verdict = "met" if ratio <= limit else "missed"
            rows.append((load, column, f"{name} / {reference}", limit, f"{ratio:.2f}", verdict))
    print_table(("load", "figure", "ratio", "target", "measured", "result"), rows)


def print_table(header: Sequence[str], rows: Sequence[Iterable[object]]) -> None:
    if rows:
        for row in header, ["---"] * len(header), *rows:
            print(f"| {' | '.join(map(str, row))} |")
        print()


def format_number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:.2f}" if value < 20 else f"{value:,.0f}"
