"""Run the matrix of crash points, or part of it: `python -m tests.faults.crash --help`."""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from syncpoint.coordinator.embedded.mysql import FLAVORS, EmbeddedMySQL
from tests.faults.crash import kafka_planted_bugs, mysql_planted_bugs
from tests.faults.crash.batch import Batch, batches
from tests.faults.crash.fork_server import ForkServer
from tests.faults.crash.harness import CrashHarness, two_servers
from tests.faults.crash.kafka_batch import KafkaBatch
from tests.faults.crash.kafka_harness import KafkaCrashHarness
from tests.faults.crash.kafka_matrix import kafka_batches, kafka_cases
from tests.faults.crash.matrix import Case, Fault, Scenario, driver_cases
from tests.faults.crash.mysql_harness import MySQLBatch, mysql_batches, mysql_harnesses
from tests.faults.crash.mysql_matrix import mysql_cases
from tests.faults.crash.planted_bugs import PLANTED, Bug
from tests.support.participants.postgres.engines import DRIVERS
from tests.support.servers.clusters import STORES, new_logs
from tests.support.servers.kafka import QUICK
from tests.support.servers.kafka_versions import VersionedBrokers

MAX_PROCESSES_WITH_STORE = 12
"""Fewer processes, because the log's servers share the machine with them."""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.crash", description=__doc__)
    parser.add_argument("--all", action="store_true", help="the whole matrix, then the table")
    parser.add_argument("--rounds", type=int, default=1, help="how often")
    parser.add_argument("--only", default="", help="the cases whose names contain this text")
    parser.add_argument("--list", action="store_true", help="name the cases and run nothing")
    parser.add_argument("--kafka", action="store_true", help="the matrix with Kafka instead")
    parser.add_argument("--mysql", choices=FLAVORS, help="one of the databases on this server")
    parser.add_argument("--store", choices=STORES, help="keep the log in this store")
    parser.add_argument("--driver", choices=DRIVERS, default="psycopg", help="of the transfers")
    parser.add_argument(
        "--bugs", action="store_true", help="list the check that finds each planted bug"
    )
    arguments = parser.parse_args()
    if arguments.kafka and arguments.mysql:
        parser.error("give either --kafka or --mysql")
    is_varied = arguments.store or arguments.driver != "psycopg"
    if is_varied and (arguments.kafka or arguments.mysql or arguments.bugs):
        parser.error("--store and --driver go with none of --kafka, --mysql and --bugs")
    if not (arguments.all or arguments.only or arguments.list or arguments.bugs):
        parser.error("give --all, --only TEXT, --list or --bugs")
    return arguments


def select_cases(arguments: argparse.Namespace) -> list[Case]:
    everything: Iterable[Case] = driver_cases(arguments.driver)
    if arguments.kafka or arguments.mysql:
        everything = kafka_cases() if arguments.kafka else mysql_cases()
    return [
        case
        for case in everything
        if arguments.only in case.name and not (arguments.store and case.is_inside_the_file)
    ]


def main() -> int:
    arguments = parse_arguments()
    cases = select_cases(arguments)
    if arguments.list:
        print("\n".join(case.name for case in cases))
        return 0
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        servers = stack.enter_context(two_servers())
        harness = CrashHarness(servers, stack.enter_context(ForkServer(directory)), directory)
        new_batch: Callable[..., Batch]
        group: Callable[..., Iterable[Sequence[Case]]]
        if arguments.kafka:
            brokers = stack.enter_context(VersionedBrokers(settings=QUICK))
            with_kafka = KafkaCrashHarness(harness, brokers)
            new_batch, group = partial(KafkaBatch, with_kafka), kafka_batches
            bugs = kafka_planted_bugs.PLANTED
        elif arguments.mysql:
            server = stack.enter_context(EmbeddedMySQL(arguments.mysql))
            new_batch, group = partial(MySQLBatch, mysql_harnesses(harness, server)), mysql_batches
            bugs = mysql_planted_bugs.PLANTED
        else:
            new_batch, group = partial(Batch, harness, driver=arguments.driver), batches
            bugs = PLANTED
        if arguments.store:
            harness.new_log = stack.enter_context(new_logs(arguments.store, servers[0]))
            group = partial(batches, at_once=MAX_PROCESSES_WITH_STORE)
        if arguments.bugs:
            return show_bugs(bugs, new_batch)
        return run(cases, arguments.rounds, lambda: map(new_batch, group(cases)))


def run(cases: list[Case], rounds: int, new_batches: Callable[[], Iterable[Batch]]) -> int:
    """Run the cases, printing each failure and then a summary table. Return the exit code."""
    started = time.monotonic()
    failed: Counter[tuple[Scenario, Fault]] = Counter()
    failures = 0
    for number in range(rounds):
        for batch in new_batches():
            result = asyncio.run(batch.run())
            failures += len(result.wrong)
            group = [item.case for item in batch.all]
            failed.update((case.way, case.fault) for case in group if case.name in result.wrong)
            for name, violations in result.wrong.items():
                print(f"round {number + 1}: {name}:", *violations, sep="\n    ", flush=True)
    seconds = time.monotonic() - started
    print_table(cases, rounds, failed)
    print(f"{rounds * len(cases)} cases in {seconds:.0f} s, {failures} wrong")
    return 1 if failures else 0


def print_table(cases: list[Case], rounds: int, failed: Counter[tuple[Scenario, Fault]]) -> None:
    """Print the number of cases and failures for each scenario and fault."""
    counted = Counter((case.way, case.fault) for case in cases)
    print("|", " | ".join(["way", *Fault, "all"]), "|")
    print("|", "---|" * (len(Fault) + 2))
    for way in Scenario:
        cells = [
            f"{rounds * counted[way, fault] or ''}"
            + (f" ({failed[way, fault]} wrong)" if failed[way, fault] else "")
            for fault in Fault
        ]
        total = rounds * sum(counted[way, fault] for fault in Fault)
        print("|", " | ".join([way, *cells, str(total)]), "|")
    totals = [str(rounds * sum(counted[way, fault] for way in Scenario)) for fault in Fault]
    print("|", " | ".join(["all", *totals, str(rounds * len(cases))]), "|")


def show_bugs(bugs: dict[str, Bug], new_batch: Callable[..., Batch]) -> int:
    """Print a line for each planted bug. Return 1 if the expected check missed one."""
    missed = 0
    for name, bug in bugs.items():
        result = asyncio.run(new_batch([bug.case], planted=name).run())
        violations = [item for failed in result.wrong.values() for item in failed]
        names = sorted({item.partition(":")[0] for item in violations if ":" in item})
        hit = any(item.startswith(f"{bug.found_by}:") for item in violations)
        missed += not hit
        print(f"| {name} | {bug.case.name} | {', '.join(names)}{'' if hit else ' MISSED'} |")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
