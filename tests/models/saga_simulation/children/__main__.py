"""Simulate parent and child sagas: `python -m tests.models.saga_simulation.children --help`."""

from __future__ import annotations

import argparse
import sys
from collections import Counter

from tests.models.saga_simulation.children.bugs import BY_NAME
from tests.models.saga_simulation.children.world import MODES, World
from tests.models.saga_simulation.planting import planted

COMMAND = "python -m tests.models.saga_simulation.children"


def main() -> int:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--seeds", type=int, default=1000, help="how many worlds to run")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--seed", type=int, help="replay this one world with its trace")
    parser.add_argument("--bug", choices=sorted(BY_NAME), help="plant this bug")
    parser.add_argument("--mode", choices=MODES, help="how children start; default: by the seed")
    arguments = parser.parse_args()
    with planted(BY_NAME.get(arguments.bug)):
        if arguments.seed is not None:
            return replay(arguments.seed, arguments.mode)
        seeds = range(arguments.start, arguments.start + arguments.seeds)
        return run_many(seeds, arguments.bug, arguments.mode)


def choose_mode(seed: int) -> str:
    return MODES[seed % len(MODES)]


def replay(seed: int, mode: str | None) -> int:
    """Print one world's history up to its first violation; return 1 if it has one."""
    trace: list[str] = []
    violation = World(seed, trace, mode=mode or choose_mode(seed)).run().violation
    print(*trace, "", violation or "no invariant broke", sep="\n")
    return int(violation is not None)


def run_many(seeds: range, bug: str | None, mode: str | None) -> int:
    """Print the violations and the coverage of many worlds; return 1 if there is a violation."""
    seen, failures = Counter[str](), 0
    for seed in seeds:
        checker = World(seed, mode=mode or choose_mode(seed)).run()
        seen += checker.seen
        if checker.violation is not None:
            failures += 1
            print(f"seed {seed}: {checker.violation}")
            options = (f" --mode {mode}" if mode else "") + (f" --bug {bug}" if bug else "")
            print(f"replay: {COMMAND} --seed {seed}{options}")
    for name, count in sorted(seen.items()):
        print(f"{count:8}  {name}")
    print(f"{len(seeds)} worlds, {failures} with a violation")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
