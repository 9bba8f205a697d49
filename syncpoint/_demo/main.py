"""The demo's chapters, in order.

Every printed result is measured. `UnexpectedResult` ends the demo with exit code 1. The servers and
child processes are always stopped.
"""

from __future__ import annotations

import asyncio
import tempfile
import threading
import time
from collections.abc import Callable
from contextvars import Context
from pathlib import Path

import psycopg
from aiokafka.errors import KafkaError

from syncpoint._console import progress_bar, stdout_console
from syncpoint._demo.apps.transfer import build_service
from syncpoint._demo.crashes import (
    ACCOUNT,
    AMOUNT,
    CONCURRENCY,
    CrashResult,
    crash_before_decision,
    crash_between_commits,
    crash_handwritten,
    run_traffic,
)
from syncpoint._demo.environment import (
    ACCOUNTS,
    BALANCE,
    TOPIC_NAME,
    DemoEnvironment,
    start_environment,
)
from syncpoint._demo.kill import CrashPointMissed
from syncpoint._demo.output import DemoReporter, UnexpectedResult, build_comparison_table, pluralize
from syncpoint._demo.saga_scenario import run_saga_scenario
from syncpoint.coordinator.errors import ConfigurationError, TransactionError, one_line
from syncpoint.participants.kafka.embedded.java import VERSION
from syncpoint.participants.postgres import PostgreSQL


def run(*, transfers: int, keep: bool) -> int:
    """Run the demo; return 0 if every result was as expected, otherwise 1."""
    reporter = DemoReporter(stdout_console())
    return run_scenario(reporter, lambda: _run_chapters(reporter, transfers, keep))


def run_scenario(reporter: DemoReporter, scenario: Callable[[], None]) -> int:
    """Run a scenario and return 0, or print its failure and return 1."""
    try:
        scenario()
    except ConfigurationError, BrokenPipeError:
        raise
    except (
        UnexpectedResult,
        CrashPointMissed,
        TransactionError,
        psycopg.Error,
        KafkaError,
        ExceptionGroup,
        OSError,
    ) as error:
        cause: BaseException = error
        while isinstance(cause, BaseExceptionGroup):
            cause = cause.exceptions[0]
        reporter.failure(f"The demo did not go as expected: {one_line(cause)}")
        return 1
    return 0


def _run_chapters(reporter: DemoReporter, transfers: int, keep: bool) -> None:
    reporter.title("Syncpoint: all or nothing")
    reporter.paragraph(
        "Money leaves one database and arrives in another, and a record of it is sent to a "
        "topic. Either all of that happens or none of it, even if a process is killed. This demo "
        "uses real servers."
    )
    reporter.chapter("Real servers")
    started = time.monotonic()
    with (
        start_environment() as env,
        tempfile.TemporaryDirectory(prefix="syncpoint-demo-") as directory,
    ):
        print_servers(reporter, env, time.monotonic() - started)
        reporter.paragraph(
            f"Total balance of both databases: {env.total():,}. It must be the same at the end."
        )
        config = env.write_config(Path(directory))
        reporter.chapter(f"{transfers} transfers with Syncpoint")
        _run_traffic(reporter, env, config, transfers)
        reporter.chapter("A crash with hand-written code")
        handwritten = crash_handwritten(reporter, env)
        reporter.chapter("The same crash, with Syncpoint")
        between = crash_between_commits(reporter, env, config)
        reporter.chapter("Killed a little earlier, with Syncpoint")
        earlier = crash_before_decision(reporter, env, config)
        reporter.chapter("Summary of the crashes")
        _print_comparison(reporter, [handwritten, between, earlier])
        reporter.chapter("An order over three services, as a saga")
        run_saga_scenario(reporter, env, config)
        reporter.chapter("A report over both databases")
        _compare_reads(reporter, env, config)
        _print_conclusion(reporter, env)
        if keep:
            _keep_servers_running(reporter, env, config)


def print_servers(reporter: DemoReporter, env: DemoEnvironment, seconds: float) -> None:
    """Print the servers' addresses, and the time that they took to start."""
    kafka = f" and Apache Kafka {VERSION}" if env.topic else ""
    reporter.paragraph(
        f"""Started two PostgreSQL {env.version} servers{kafka} in {seconds:.1f} s, without root
        and without Docker. They know nothing of each other."""
    )
    for database in env.databases:
        address = f"127.0.0.1:{database.server.port}"
        reporter.success(
            f"{database.name}: {address}, {ACCOUNTS} accounts with {BALANCE:,} in each"
        )
    if env.topic:
        reporter.success(f"events: {env.topic.servers}, the topic {TOPIC_NAME}, empty")
    else:
        reporter.failure(f"The demo continues without a topic: {env.topic_error}")


def _run_traffic(
    reporter: DemoReporter, env: DemoEnvironment, config: Path, transfers: int
) -> None:
    before = env.total()
    with progress_bar(reporter.console) as bar:
        task = bar.add_task("transfers", total=transfers)
        seconds = asyncio.run(run_traffic(config, transfers, lambda: bar.advance(task)))
    record = " and a record" if env.topic else ""
    reporter.paragraph(
        f"{transfers} transfers, {CONCURRENCY} at a time, each with a change in both "
        f"databases{record}: {seconds:.1f} s. Throughput: {transfers / seconds:,.0f} per second."
    )
    after = env.settle()
    reporter.expect(after.money == before, "the transfers changed the amount of money")
    reporter.expect(not after.branches, "a finished transfer left a branch in doubt")
    readers = ""
    if after.topic:
        reporter.expect(after.records == transfers, f"consumers of the topic see {after.topic}")
        readers = f" Consumers of the topic see {pluralize(after.records, 'record')}."
    reporter.success(f"Total balance: {after.money:,}.{readers} Nothing is left in doubt.")


def _print_comparison(reporter: DemoReporter, crashes: list[CrashResult]) -> None:
    def row(name: str, *cells: object) -> tuple[str, ...]:
        return (name, *(str(cell) for cell in cells))

    handwritten = crashes[0]
    recovered = ["never by itself", *(f"{crash.recovery_seconds:.1f}" for crash in crashes[1:])]
    at_the_end = [f"{handwritten.after.money:,} (or a guess)"]
    at_the_end += [f"{crash.final.money:,}" for crash in crashes[1:]]
    records = [f"{crash.final.records} of {crash.expected_records}" for crash in crashes]
    rows = [
        row("money before the crash", *(f"{crash.before.money:,}" for crash in crashes)),
        row("money after the crash", *(f"{crash.after.money:,}" for crash in crashes)),
        row("seconds to recover", *recovered),
        row("money at the end", *at_the_end),
        *([row("visible records", *records)] if handwritten.final.topic else []),
        row("branches in doubt", *(len(crash.final.branches) for crash in crashes)),
        row("locks still held", *(crash.orphaned_locks for crash in crashes)),
        row("the next transfer", *(crash.next_transfer for crash in crashes)),
    ]
    reporter.table(
        build_comparison_table("Killed with kill -9", [crash.label for crash in crashes], rows)
    )


def _compare_reads(reporter: DemoReporter, env: DemoEnvironment, config: Path) -> None:
    reporter.paragraph(
        f"A report adds up accounts and then ledger. Between its two reads, a transfer of {AMOUNT} "
        "commits. Nothing crashes, but the total is wrong:"
    )
    money = env.total()
    plain, exact = asyncio.run(_read_totals(env, config))
    reporter.expect(plain == money + AMOUNT, f"plain reads gave {plain:,}")
    reporter.failure(f"Plain reads: {plain:,}. The transfer is counted twice.")
    reporter.paragraph("The same report in a snapshot, again with a transfer between its reads:")
    reporter.code("async with coordinator.snapshot(accounts, ledger):\n    ...")
    reporter.expect(set(exact) == {money}, f"snapshots gave {exact}")
    reporter.success(f"Snapshots: {'; '.join(f'{total:,}' for total in exact)}. All are exact.")


async def _read_totals(env: DemoEnvironment, config: Path) -> tuple[int, list[int]]:
    """Return one total from plain reads and three from snapshots, each around a transfer."""
    coordinator, transfer = build_service(config)
    accounts, ledger = (coordinator.participant(each.name, PostgreSQL) for each in env.databases)

    async def move() -> None:
        await transfer(ACCOUNT, ACCOUNT, AMOUNT)

    async def read(database: PostgreSQL) -> int:
        connection = await database.connection()
        cursor = await connection.execute("SELECT sum(balance) FROM account")
        return sum([int(total) async for (total,) in cursor])

    async def read_in_snapshot() -> int:
        async with coordinator.snapshot(accounts, ledger):
            first = await read(accounts)
            await asyncio.create_task(move(), context=Context())  # outside the snapshot
            return first + await read(ledger)

    async with coordinator:
        first = env.accounts.total()
        await move()
        plain = first + env.ledger.total()
        return plain, [await read_in_snapshot() for _ in range(3)]


def _print_conclusion(reporter: DemoReporter, env: DemoEnvironment) -> None:
    final = env.settle()
    reporter.expect(final.money == env.expected_money, f"the total balance is {final.money:,}")
    reporter.expect(not final.branches, f"in doubt at the end: {final.branches}")
    reporter.title(
        f"Everything held: the total balance is still {final.money:,}, and nothing is in doubt."
    )
    reporter.paragraph("See the dashboard: make dashboard (or syncpoint demo --dashboard)")
    reporter.paragraph("Follow the tutorial: docs/getting-started/installation.md")


def _keep_servers_running(reporter: DemoReporter, env: DemoEnvironment, config: Path) -> None:
    reporter.paragraph("The servers keep running until Ctrl-C:")
    for database in env.databases:
        reporter.code(database.url)
    if env.topic:
        reporter.code(env.topic.servers)
    reporter.code(f"syncpoint recover --config {config}")
    try:
        threading.Event().wait()
    except KeyboardInterrupt:
        reporter.paragraph("Stopping the servers.")
