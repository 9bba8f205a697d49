"""Times each operation with one client, and prints the tables of `docs/performance.md`."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from statistics import fmean, median

from benchmarks.cost.stacks import LARGE_OPERATIONS, MODES, STACKS, Stack
from benchmarks.cost.worker import WARM_UP_RUNS, Worker, run_worker
from syncpoint._bench.delay_proxy import run_delay_proxy
from syncpoint._bench.stats import BenchPart, BenchResult
from syncpoint._bench.workload import Measurement, measure_rtt_ms
from syncpoint.participants.postgres.embedded import EmbeddedServer

ROUNDS = 11
ROUND_SECONDS = 0.1
RTT_MS = 1.0
_BATCH_RUNS = 4
_UNDELAYED = ("transfer", "single", "outside", *LARGE_OPERATIONS)

_HEADINGS = {
    "plain": "plain",
    "twophase": "`twophase=True`",
    "explicit": "explicit",
    "auto": "automatic",
}
_TABLES = (
    ("A request of ten statements, latency", "request", "p50_ms"),
    ("A transfer, latency", "transfer", "p50_ms"),
    ("A transfer, application CPU", "transfer", "cpu_ms"),
    ("One database, latency", "single", "p50_ms"),
    ("Outside a transaction, application CPU", "outside", "cpu_ms"),
    ("A hundred statements, application CPU", "hundred", "cpu_ms"),
    ("A flush of 1,000 objects, application CPU", "flush", "cpu_ms"),
)

Results = dict[tuple[str, str, str], BenchResult]
"""By stack, mode and operation."""


class _Comparison(BenchPart):
    """One operation in each mode of a stack."""

    def __init__(
        self, stack: Stack, workers: Mapping[str, Worker], operation: str, rounds: int
    ) -> None:
        modes = [mode for mode in workers if operation in stack.list_operations(mode)]
        super().__init__(rounds, [[(mode, 1) for mode in modes]] if len(modes) > 1 else [])
        self._workers = workers
        self._operation = operation
        for mode in modes:
            workers[mode].time(operation, WARM_UP_RUNS)

    def _measure(self, name: str, clients: int) -> Measurement:
        runs = []
        while sum(run.elapsed for run in runs) < ROUND_SECONDS:
            runs += self._workers[name].time(self._operation, _BATCH_RUNS)
        latencies = sorted(run.elapsed * 1000 for run in runs)
        return Measurement(
            per_second=1000 / fmean(latencies),
            p50_ms=median(latencies),
            p99_ms=latencies[int(len(latencies) * 0.99)],
            cpu_ms=fmean(run.cpu * 1000 for run in runs),
        )


def print_timings(servers: Sequence[EmbeddedServer], stacks: Sequence[str], rounds: int) -> None:
    direct = [server.port for server in servers]
    results: Results = {}
    round_trips = []
    # The proxy and the server take time too, so a delay of RTT_MS would be too long.
    with run_delay_proxy(direct, RTT_MS / 1000) as delayed:
        overhead_ms = _measure_rtt_ms(servers[0], delayed[0]) - RTT_MS
    with run_delay_proxy(direct, max(RTT_MS - overhead_ms, 0) / 1000) as delayed:
        for stack in stacks:
            print(f"Timing {stack}", file=sys.stderr)
            results |= _time_stack(servers, direct, stack, _UNDELAYED, rounds)
            results |= _time_stack(servers, delayed, stack, ["request"], rounds)
            round_trips.append(_measure_rtt_ms(servers[0], delayed[0]))
    print(
        f"The request's round trip took {median(round_trips):.2f} ms"
        f" ({min(round_trips):.2f} to {max(round_trips):.2f})."
    )
    print("The ratio to plain commits is in parentheses.")
    measured = {operation for _, _, operation in results}
    for title, operation, field in _TABLES:
        if operation in measured:
            print(f"\n### {title}\n\n{_format_table(results, operation, field)}")


def _measure_rtt_ms(server: EmbeddedServer, port: int) -> float:
    return measure_rtt_ms(server.url().replace(server.address, f"127.0.0.1:{port}"))


def _time_stack(
    servers: Sequence[EmbeddedServer],
    ports: Sequence[int],
    stack: str,
    operations: Sequence[str],
    rounds: int,
) -> Results:
    results: Results = {}
    with ExitStack() as resources:
        workers = {
            mode: resources.enter_context(run_worker(servers, ports, stack, mode))
            for mode in STACKS[stack].modes
        }
        for operation in operations:
            comparison = _Comparison(STACKS[stack], workers, operation, rounds)
            for step in comparison.steps():
                step.run()
            results |= {(stack, result.case, operation): result for result in comparison.results()}
    return results


def _format_table(results: Results, operation: str, field: str) -> str:
    modes = [mode for mode in MODES if operation in MODES[mode]]
    decimals = 0 if operation == "request" else 1
    lines = [["stack", *(_HEADINGS[mode] for mode in modes)], ["---"] * (len(modes) + 1)]
    for name, stack in STACKS.items():
        if (plain := results.get((name, "plain", operation))) is None:
            continue
        cells = [stack.title]
        for mode in modes:
            if (result := results.get((name, mode, operation))) is None:
                cells.append("")
                continue
            milliseconds = getattr(result, field)
            ratio = "" if result is plain else f" ({milliseconds / getattr(plain, field):.2f})"
            cells.append(f"{milliseconds:.{decimals}f} ms{ratio}")
        lines.append(cells)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
