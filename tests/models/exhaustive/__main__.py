"""Explore all states within bounds: `python -m tests.models.exhaustive --help`.

Each search runs in its own process, so that its memory is freed afterwards. A search that hits the
limit on states, time or memory, or is interrupted, reports how far it got.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import resource
import signal
import sys
import time

from tests.models.exhaustive.bounds import LARGE, SMALL, Bounds
from tests.models.exhaustive.planted import PLANTED
from tests.models.exhaustive.search import search
from tests.models.exhaustive.transitions import SearchWorld

GIGABYTE = 2**30
FOUND_NOTHING, FOUND, UNFINISHED, INTERRUPTED = 0, 1, 2, 130
SECONDS_BETWEEN_LINES = 60.0


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.models.exhaustive", description="Search all states within bounds."
    )
    parser.add_argument("--small", action="store_true", help="only what the tests search")
    parser.add_argument("--only", help="only the searches whose name contains this")
    parser.add_argument("--states", type=int, help="give up behind so many states of a search")
    parser.add_argument("--minutes", type=float, help="give up behind so many minutes of a search")
    parser.add_argument(
        "--gigabytes", type=float, default=0.8 * _total_memory() / GIGABYTE,
        help="give up at so much memory (default: four fifths of the machine's, %(default).0f)",
    )  # fmt: skip
    parser.add_argument("--list", action="store_true", help="show the searches and their bounds")
    parser.add_argument("--bug-table", action="store_true", help="find every planted bug")
    parser.add_argument(
        "--bug", choices=[candidate.name for candidate in PLANTED], help="tell its trace"
    )
    arguments = parser.parse_args()
    if arguments.bug_table:
        return bug_table()
    if arguments.bug:
        return print_bug_trace(arguments.bug)
    searches = [("small", SMALL)] if arguments.small else [("small", SMALL), ("large", LARGE)]
    chosen = [
        (f"{size}: {name}", bounds)
        for size, named in searches
        for name, bounds in named.items()
        if not arguments.only or arguments.only in name
    ]
    if arguments.list:
        for name, bounds in chosen:
            print(f"{name}\n    {bounds}")
        return 0
    return run(chosen, arguments)


def run(chosen: list[tuple[str, Bounds]], most: argparse.Namespace) -> int:
    """Return 0 if every search completed without a violation."""
    print(
        "| search | states | moves | seconds | GB | found |\n|---|---|---|---|---|---|", flush=True
    )
    bad = 0
    for name, bounds in chosen:
        searching = multiprocessing.get_context("fork").Process(
            target=_search, args=(name, bounds, most)
        )
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the child process gets it too, and reports
        searching.start()
        signal.signal(signal.SIGTERM, lambda *_, to=searching: to.terminate())
        searching.join()
        code = searching.exitcode or 0
        if code < 0:
            why = "it may have been too large for this machine"
            print(f"| {name} | | | | | ended by {signal.Signals(-code).name}: {why} |", flush=True)
        if code == INTERRUPTED:
            return INTERRUPTED
        bad += code != 0
    return 1 if bad else 0


class _SearchLimit:
    """Reports progress and stops the search at a limit. `reached` names that limit."""

    def __init__(self, most: argparse.Namespace) -> None:
        self.reached = ""
        self.interrupted = False
        self._most = most
        self._began = self._printed_at = time.monotonic()

    def interrupt(self, *_: object) -> None:
        self.interrupted = True

    def __call__(self, states: int, waiting: int) -> bool:
        now = time.monotonic()
        if sys.stderr.isatty():
            progress = f"\r\x1b[K{states:,} states, {waiting:,} wait\r"
            print(progress, end="", file=sys.stderr, flush=True)
        elif now - self._printed_at > SECONDS_BETWEEN_LINES:
            self._printed_at = now
            print(f"{states:,} states, {waiting:,} wait", file=sys.stderr, flush=True)
        most = self._most
        if self.interrupted:
            self.reached = "interrupted"
        elif most.states is not None and states >= most.states:
            self.reached = f"stopped at {most.states:,} states"
        elif most.minutes is not None and now - self._began >= 60 * most.minutes:
            self.reached = f"stopped behind {most.minutes:g} minutes"
        elif _peak_memory() >= most.gigabytes * GIGABYTE:
            self.reached = f"stopped at {most.gigabytes:.1f} GB"
        return not self.reached


def _search(name: str, bounds: Bounds, most: argparse.Namespace) -> None:
    """Search in this process, print a table row, and exit."""
    bound = _SearchLimit(most)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, bound.interrupt)
    began = time.process_time()
    result = search(SearchWorld(bounds), bound)
    seconds = time.process_time() - began
    what = "nothing"
    if bound.reached:
        what = f"nothing, but {result.waiting:,} states wait: {bound.reached}"
    if result.violation is not None:
        what = str(result.violation)
    size = f"{_peak_memory() / GIGABYTE:.1f}"
    row = (name, f"{result.states:,}", f"{result.moves:,}", f"{seconds:.0f}", size, what)
    print(f"| {' | '.join(row)} |", flush=True)
    if result.violation is not None:
        print(result.format_trace(), flush=True)
        sys.exit(FOUND)
    if bound.reached:
        sys.exit(INTERRUPTED if bound.interrupted else UNFINISHED)


def _peak_memory() -> int:
    """Return the peak memory use of this process, in bytes."""
    unit = 1 if sys.platform == "darwin" else 1024
    return unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def _total_memory() -> int:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def bug_table() -> int:
    print(
        "| planted bug | rule that it breaks | found by | states | steps |\n|---|---|---|---|---|"
    )
    missed = 0
    for planted in PLANTED:
        result = planted.find()
        name = "**nothing**" if result.violation is None else result.violation.name
        missed += result.violation is None
        steps = sum(not line.startswith(" ") for line in result.trace)
        print(
            f"| {planted.name} | {planted.rule} | {name} | {result.states} | {steps} |", flush=True
        )
    return 1 if missed else 0


def print_bug_trace(name: str) -> int:
    planted = next(candidate for candidate in PLANTED if candidate.name == name)
    print(
        f"{planted.name}, against the rule that {planted.rule}\n\n{planted.find().format_trace()}"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
