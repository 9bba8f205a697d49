"""Count the work of one operation with and without Syncpoint, and exit 1 if it is over budget.

modes:
  plain       the libraries alone, which commit each database separately
  twophase    SQLAlchemy's Session(twophase=True)
  explicit    Syncpoint's connection() or session()
  auto        the plain code in a transactional function, with auto_enlist
  hand        the libraries alone, with a hand-written outbox
  send        the same transaction with send(connection=...), and no open coordinator

operations:
  transfer    an update in each of two databases
  request     three reads and two updates in each of two databases
  single      an update in one database
  outside     the same update, outside any transactional function
  record      a read, two updates and an outbox record in one database
  hundred     fifty reads and fifty updates in one database
  flush       a flush and a commit of 1,000 new ORM objects in one database

counts, over all threads and without periodic work:
  bytecodes   executed Python instructions; `to plain` is their ratio
  work        bytecodes outside the standard library's event loop and threading modules
  handoffs    calls into an event loop from another thread
  tasks       new asyncio tasks
  trips       round trips to the servers, including parallel ones
  statements  completed SQL statements

counts of the stack `idle`, whose three processes each have two databases and a saga:
  requests    round trips to the decision log
  wakeups     times that a timer wakes the event loop
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence

import psycopg

from benchmarks.cost import counts, idle, timing
from benchmarks.cost.budget import Budget, Counts, compute_medians, describe_environment
from benchmarks.cost.stacks import SENDING_MODES, STACKS, SYNCPOINT_MODES
from syncpoint._demo.environment import run_servers
from syncpoint.participants.postgres.embedded import EmbeddedServer

ALL_STACKS = (*STACKS, idle.NAME)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.cost",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--record", action="store_true", help="save the counts as the budget")
    action.add_argument("--timed", action="store_true", help="measure milliseconds instead")
    action.add_argument("--planted", action="store_true", help="add work, which must fail")
    parser.add_argument("--stacks", nargs="+", choices=ALL_STACKS, default=ALL_STACKS)
    parser.add_argument("--no-baselines", action="store_true", help="count only Syncpoint's modes")
    parser.add_argument("--explain", action="store_true", help="list SQL and costly functions")
    parser.add_argument("--rounds", type=int, default=timing.ROUNDS, help="rounds of --timed")
    options = parser.parse_args()
    options.is_partial = set(options.stacks) != set(ALL_STACKS)
    options.has_idle = idle.NAME in options.stacks
    options.stacks = [stack for stack in options.stacks if stack != idle.NAME]
    if options.timed and not options.stacks:
        parser.error("--timed measures transactions; name another stack than idle")
    return options


def print_counts(
    servers: Sequence[EmbeddedServer], options: argparse.Namespace, budget: Budget | None
) -> dict[str, list[Counts]]:
    """Print all rows, and return the samples of those that have a budget."""
    if options.stacks:
        print(counts.HEADER)
    rows = {}
    for stack in options.stacks:
        plain = {}
        for mode in (*STACKS[stack].modes, *SENDING_MODES):
            if options.no_baselines and mode not in SYNCPOINT_MODES:
                continue
            for operation, row in counts.count_operations(
                servers, stack, mode, budget, is_planted=options.planted
            ):
                print(counts.format_row(row, plain.get(operation)), flush=True)
                if mode in ("plain", "hand"):
                    plain[operation] = row
                elif options.explain:
                    print(counts.explain_row(row, plain.get(operation)))
                if mode in SYNCPOINT_MODES:
                    rows[row.name] = row.samples
    if options.has_idle:
        print(idle.HEADER)
        for name, samples in idle.count_idle_work(servers, is_planted=options.planted).items():
            print(idle.format_row(name, compute_medians(samples)))
            rows[name] = samples
    return rows


def record_budget(
    servers: Sequence[EmbeddedServer], options: argparse.Namespace, environment: dict[str, str]
) -> None:
    kept = Budget.read() if options.is_partial else Budget(environment, {})
    if kept.environment != environment:
        sys.exit("The other rows were recorded with other versions; leave out --stacks.")
    rows = print_counts(servers, options, None)
    medians = {name: compute_medians(samples) for name, samples in rows.items()}
    Budget(environment, {**kept.rows, **medians}).write()


def check_budget(
    servers: Sequence[EmbeddedServer], options: argparse.Namespace, environment: dict[str, str]
) -> None:
    recorded = Budget.read()
    if differences := dict(environment.items() - recorded.environment.items()):
        print(f"Checking only round trips, since the budget was not recorded with {differences}.")
    budget = recorded.adapt_to(environment)
    rows = print_counts(servers, options, budget)
    excesses = [line for name in rows for line in budget.find_excesses(name, rows[name])]
    if excesses:
        advice = "Find the cause with `make cost EXPLAIN=1`, or accept it: `make cost RECORD=1`."
        print(*excesses, sep="\n")
        sys.exit(advice)
    print(f"All {len(rows)} rows are within the budget.")


def main() -> None:
    options = parse_options()
    os.environ["PYTHONHASHSEED"] = "0"  # for the workers
    settings = {} if options.timed else {"fsync": "off", "autovacuum": "off"}
    with run_servers(EmbeddedServer(settings), EmbeddedServer(settings)) as servers:
        with psycopg.connect(servers[0].url()) as connection:
            environment = describe_environment(connection.info.server_version // 10_000)
        if options.timed:
            timing.print_timings(servers, options.stacks, options.rounds)
        elif options.record:
            record_budget(servers, options, environment)
        else:
            check_budget(servers, options, environment)


if __name__ == "__main__":
    main()
