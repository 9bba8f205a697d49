"""Compare the CPU of `send(connection=...)` and `using(...).enqueue()` with a hand-written row.

A transaction has a read, two writes, and a keyed JSON record or a saga with an id. Each form has
its own process and database, with fsync on, and no relay or worker runs. The forms take turns, and
a ratio is the median of the rounds' ratios. The CPU includes the server's backend, which can only
be read on Linux. The rows are counted afterwards. The exit status is 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import random
import sys
from contextlib import ExitStack
from operator import truediv
from pathlib import Path
from statistics import median

import psycopg

from benchmarks.cost.sending import TABLES
from benchmarks.cost.stacks import STACKS
from benchmarks.cost.worker import run_worker
from syncpoint.participants.postgres.embedded import EmbeddedServer

TARGETS = {"send": 1.2, "ordered": 1.5, "saga": 1.3}
RUNS_PER_ROUND = 20


def read_cpu_ms(pids: list[int]) -> float:
    files = [file for pid in pids for file in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(file.read_text().split()[0]) for file in files) / 1e6


def list_backends(server: EmbeddedServer, mode: str) -> list[int]:
    with psycopg.connect(server.url()) as connection:
        query = "SELECT pid FROM pg_stat_activity WHERE datname = %s"
        return [pid for (pid,) in connection.execute(query, [f"cost_{mode}"])]


def measure(server: EmbeddedServer, stack: str, rounds: int) -> dict[str, list[float]]:
    """Return, for each mode, the milliseconds of CPU per transaction in each round."""
    samples: dict[str, list[float]] = {mode: [] for mode in TABLES}
    with ExitStack() as resources:
        forms = []
        for mode in TABLES:
            worker = resources.enter_context(run_worker([server], [server.port], stack, mode))
            worker.time("record", RUNS_PER_ROUND)
            forms.append((mode, worker, [worker.pid, *list_backends(server, mode)]))
        for _ in range(rounds):
            for mode, worker, pids in random.sample(forms, len(forms)):
                before = read_cpu_ms(pids)
                worker.time("record", RUNS_PER_ROUND)
                samples[mode].append((read_cpu_ms(pids) - before) / RUNS_PER_ROUND)
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--stacks", nargs="+", choices=STACKS, default=list(STACKS))
    parser.add_argument("--rounds", type=int, default=40)
    options = parser.parse_args()
    print("| stack | by hand, ms | `ordered=False` | by default | saga |\n|---|---|---|---|---|")
    missed = []
    with EmbeddedServer({"autovacuum": "off"}) as server:
        for stack in options.stacks:
            samples = measure(server, stack, options.rounds)
            by_hand = samples["hand"]
            ratios = {
                mode: median(map(truediv, samples[mode], by_hand, strict=True)) for mode in TARGETS
            }
            cells = " | ".join(f"{cell:.2f}" for cell in (median(by_hand), *ratios.values()))
            print(f"| {STACKS[stack].title} | {cells} |", flush=True)
            missed += [f"{stack} {mode}" for mode in TARGETS if ratios[mode] > TARGETS[mode]]
    if missed:
        sys.exit(f"The targets are {TARGETS}. They are missed by: {', '.join(missed)}")


if __name__ == "__main__":
    main()
