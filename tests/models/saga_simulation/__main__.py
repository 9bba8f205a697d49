"""Run and replay simulated worlds of sagas: `python -m tests.models.saga_simulation --help`."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import sys
import time
from collections import Counter

from tests.models.saga_simulation.bugs import BUGS, BY_NAME
from tests.models.saga_simulation.checker import INVARIANTS
from tests.models.saga_simulation.faults import KINDS, Options
from tests.models.saga_simulation.planting import Bug, planted
from tests.models.saga_simulation.runner import Summary, find_violation, run_seeds, shrink

MAX_BUG_SEEDS = 1_000
MAX_FAILURES_SHOWN = 10
_BLOCK = 100


def main() -> int:
    arguments = _parse()
    if arguments.bug_table:
        return bug_table()
    bug = BY_NAME.get(arguments.bug)
    with planted(bug):
        if arguments.seed is None:
            return run_many(arguments.start, arguments.seeds, arguments.jobs, bug)
        dropped = tuple(kind for kind in arguments.drop.split(",") if kind)
        if not set(dropped) <= set(KINDS):
            print(f"--drop {arguments.drop}: the kinds of faults are {', '.join(KINDS)}")
            return 2
        options = Options(arguments.seed, dropped=dropped, salt=arguments.salt)
        return replay(options, bug, shrinks=not (dropped or arguments.no_shrink))


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.models.saga_simulation", description=__doc__
    )
    parser.add_argument("--seeds", type=int, default=1000, help="how many worlds to run")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="processes")
    parser.add_argument("--seed", type=int, help="replay this one world with its trace")
    parser.add_argument("--drop", default="", help="kinds of faults to leave out")
    parser.add_argument("--salt", type=int, default=0, help="another order of events")
    parser.add_argument("--no-shrink", action="store_true", help="show the world as it is")
    parser.add_argument("--bug", choices=sorted(BY_NAME), help="plant this bug")
    parser.add_argument("--bug-table", action="store_true", help="find every planted bug")
    return parser.parse_args()


def run_many(start: int, seeds: int, jobs: int, bug: Bug | None) -> int:
    """Run many worlds; return 0 if all pass, and 1 otherwise."""
    blocks = [
        range(at, min(at + _BLOCK, start + seeds)) for at in range(start, start + seeds, _BLOCK)
    ]
    total = Summary(0, Counter(), [])
    started = time.perf_counter()
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        for summary in pool.imap(run_seeds, blocks):
            total = total.plus(summary)
            if len(total.failures) >= MAX_FAILURES_SHOWN:
                break
    seconds = time.perf_counter() - started
    print(f"{total.worlds} worlds in {seconds:.1f} s")
    for name, count in sorted(total.seen.items()):
        print(f"{count:8}  {name}")
    for options, violation in total.failures:
        print(f"\nseed {options.seed}: {violation}")
        print(f"replay: {options.command(bug.name if bug else '')}")
    return 1 if total.failures else 0


def replay(options: Options, bug: Bug | None, *, shrinks: bool) -> int:
    """Print one world's trace, after shrinking its faults if it fails."""
    violation = find_violation(options)
    if violation is not None and shrinks:
        options = shrink(options, violation.name)
    trace: list[str] = []
    violation = find_violation(options, trace)
    print("\n".join([options.describe(), *trace]))
    print(f"\n{violation or 'no invariant broke'}")
    print(f"replay: {options.command(bug.name if bug else '')}")
    return 0 if violation is None else 1


def find_bug(bug: Bug, max_seeds: int = MAX_BUG_SEEDS) -> tuple[int, str] | None:
    """Return the number of seeds needed to detect the bug, and the invariant that did."""
    with planted(bug):
        seeds = range(bug.first_seed, bug.first_seed + max_seeds)
        summary = run_seeds(seeds, stop_at_failure=True)
    if not summary.failures:
        return None
    return summary.worlds, summary.failures[0].violation.name


def bug_table() -> int:
    print("| planted bug | rule that it breaks | found by | after seeds |\n|---|---|---|---|")
    missed = 0
    for bug in BUGS:
        seeds, name = find_bug(bug) or (MAX_BUG_SEEDS, "**nothing**")
        missed += name not in INVARIANTS
        print(f"| {bug.name} | {bug.rule} | {name} | {bug.first_seed + seeds} |", flush=True)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
