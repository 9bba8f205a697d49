"""The demo's three crash scenarios: kill a transfer, inspect the servers, and recover.

The module also generates concurrent transfers as traffic.
"""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path

import msgspec
from rich.console import Console
from rich.text import Text

from syncpoint._demo.apps.transfer import BEFORE_DECISION, BETWEEN_COMMITS, build_service
from syncpoint._demo.environment import ACCOUNTS, DemoEnvironment, DemoSnapshot
from syncpoint._demo.kill import kill_at
from syncpoint._demo.output import INDENT, DemoReporter, pluralize
from syncpoint.coordinator.model import Xid

CONCURRENCY = 16
MAX_AMOUNT = 50
SEED = 1


async def run_traffic(config: Path, transfers: int, advance: Callable[[], None]) -> float:
    """Run the transfers, calling `advance` after each, and return the elapsed seconds."""
    coordinator, transfer = build_service(config)
    pending = islice(generate_transfers(), transfers)

    async def work() -> None:
        for source, target, amount in pending:
            await transfer(source, target, amount)
            advance()

    loop = asyncio.get_running_loop()
    async with coordinator:
        started = loop.time()
        async with asyncio.TaskGroup() as workers:
            for _ in range(CONCURRENCY):
                workers.create_task(work())
        return loop.time() - started


async def transfer_once(config: Path, account: int, amount: int) -> float:
    """Run one transfer and return the elapsed seconds."""
    coordinator, transfer = build_service(config)
    loop = asyncio.get_running_loop()
    async with coordinator:
        started = loop.time()
        await transfer(account, account, amount)
        return loop.time() - started


def generate_transfers() -> Iterator[tuple[int, int, int]]:
    """Yield (source, target, amount) indefinitely. A negative amount reverses the direction."""
    rng = random.Random(SEED)
    while True:
        amount = rng.randint(1, MAX_AMOUNT) * rng.choice((1, -1))
        yield rng.randint(1, ACCOUNTS), rng.randint(1, ACCOUNTS), amount


ACCOUNT = 7
AMOUNT = 100
MAX_NEXT_TRANSFER_SECONDS = 2.0


class CrashResult(msgspec.Struct):
    """State of the servers before a crash, right after it, and after the attempt to recover.

    `expects_record` is true if money has moved, so that consumers must get the transfer's record.
    """

    label: str
    before: DemoSnapshot
    after: DemoSnapshot
    blocked: str
    expects_record: bool
    final: DemoSnapshot
    orphaned_locks: int = 0
    recovery_seconds: float | None = None
    next_transfer: str = ""

    @property
    def expected_records(self) -> int:
        return self.before.records + self.expects_record


def crash_handwritten(reporter: DemoReporter, env: DemoEnvironment) -> CrashResult:
    """Kill the hand-written transfer: it leaves a partial commit, a lock and blocked consumers."""
    commit_last = "; the record waits in a Kafka transaction of its own" if env.topic else ""
    reporter.paragraph(
        "Databases offer two-phase commit for this. Each is asked to PREPARE, a promise that it "
        "can commit whatever happens; when both have promised, each is told to "
        f"COMMIT{commit_last}. One transfer of {AMOUNT} from account {ACCOUNT} in accounts to "
        f"account {ACCOUNT} in ledger, as typical code does it:"
    )
    before = env.snapshot()
    process = kill_at(
        "syncpoint._demo.apps.naive_transfer",
        env.accounts.url, env.ledger.url, str(ACCOUNT), str(AMOUNT),
        *([env.topic.servers] if env.topic else []),
    )  # fmt: skip
    lines = [
        "accounts  BEGIN; UPDATE account ...; PREPARE TRANSACTION '...'",
        "ledger    BEGIN; UPDATE account ...; PREPARE TRANSACTION '...'",
        "accounts  COMMIT PREPARED '...'",
        f"          kill -9 {process}",
        "ledger    COMMIT PREPARED '...'   never sent",
    ]
    if env.topic:
        lines.insert(0, "events    begin_transaction(); send(...)")
        lines.append("events    commit_transaction()    never sent")
    reporter.code("\n".join(lines))
    crash = _inspect_crash(reporter, env, "hand-written", before, expects_record=True)
    _expect_partial_commit(reporter, env, crash)
    (orphan,) = crash.after.in_doubt["ledger"]
    reporter.failure(f"Left behind in ledger: {orphan}")
    reporter.paragraph(
        "Nothing shows which transfer that name belongs to, whether its other half was committed "
        "or rolled back, or how to proceed. The program is gone, and it logged nothing."
    )
    _restart_after_crash(reporter, env, crash)
    _resolve_by_guessing(reporter, env, crash, orphan)
    return crash


def _restart_after_crash(reporter: DemoReporter, env: DemoEnvironment, crash: CrashResult) -> None:
    """Show that restarting the server and the program does not help."""
    env.ledger.restart()
    if env.topic:
        env.topic.restart_handwritten_producer()
    crash.final = env.settle()
    crash.orphaned_locks = env.orphaned_locks()
    still_blocked, _ = env.ledger.try_update(ACCOUNT)
    reporter.expect(
        len(crash.final.branches) == 1 and bool(still_blocked),
        f"in doubt after the restart: {crash.final.in_doubt}",
    )
    reporter.failure("The server was restarted: the branch and its lock are still there.")
    if crash.final.topic:
        reporter.expect(
            crash.final.records == crash.before.records and not crash.final.topic.blocked_offsets,
            f"after the restart of the program consumers see {crash.final.topic}",
        )
        reporter.failure(
            "The program was restarted: its new producer aborted the transaction that the old "
            "one had left open. Consumers resume, and the record of the transfer is lost."
        )


def _resolve_by_guessing(
    reporter: DemoReporter, env: DemoEnvironment, crash: CrashResult, orphan: str
) -> None:
    reporter.paragraph(
        "The branch stays in doubt until an operator notices and guesses. We guess commit:"
    )
    reporter.code(f"ledger    COMMIT PREPARED '{orphan}'")
    env.ledger.commit_prepared(orphan)
    guessed = env.snapshot()
    crash.next_transfer = crash.blocked.removeprefix("canceling statement due to ")
    reporter.expect(guessed.money == crash.before.money, "the guess did not bring the money back")
    record = " And nothing brings the record back." if crash.final.topic else ""
    reporter.expect(guessed.records == crash.before.records, "the guess brought the record back")
    reporter.paragraph(
        f"Total balance: {guessed.money:,} again. But that was a guess: after a rollback it would "
        f"have stayed at {crash.after.money:,}.{record}"
    )


def crash_between_commits(
    reporter: DemoReporter, env: DemoEnvironment, config: Path
) -> CrashResult:
    """Kill a Syncpoint transfer between its commits: recovery completes it."""
    reporter.paragraph("The same transfer on the same servers. This is all of its code:")
    record = '\n    await events.send("transfers", record)' if env.topic else ""
    reporter.code(
        "@coordinator.transactional(timeout=30)\n"
        "async def transfer(source: int, target: int, amount: int) -> None:\n"
        "    connection = await accounts.connection()\n"
        "    await connection.execute(MOVE, (-amount, source))\n"
        "    connection = await ledger.connection()\n"
        f"    await connection.execute(MOVE, (amount, target)){record}"
    )
    before = env.snapshot()
    process = kill_service(config, BETWEEN_COMMITS)
    reporter.paragraph(
        f"Killed with kill -9 (process {process}) at the same point: between the COMMITs."
    )
    crash = _inspect_crash(
        reporter,
        env,
        "Syncpoint, between the COMMITs",
        before,
        expects_record=True,
        is_temporary=True,
    )
    _expect_partial_commit(reporter, env, crash)
    _print_in_doubt_branches(reporter, crash)
    reporter.paragraph(
        "The name identifies the branch: sp:<log>:<member>:<transaction>:<branch>. That log "
        "holds the transaction's decision, which was on disk before the first COMMIT was sent. "
        "No guess is needed:"
    )
    _recover(reporter, env, config, crash)
    reporter.paragraph(
        "The transfer is complete, as decided. A running service needs no command for this: any "
        "of its processes recovers automatically within seconds."
    )
    return crash


def crash_before_decision(
    reporter: DemoReporter, env: DemoEnvironment, config: Path
) -> CrashResult:
    """Kill a Syncpoint transfer before its decision: recovery rolls it back."""
    reporter.paragraph("Once more, killed after all have prepared but before the decision:")
    before = env.snapshot()
    balance = env.accounts.balance(ACCOUNT)
    process = kill_service(config, BEFORE_DECISION)
    reporter.code(f"kill -9 {process}")
    crash = _inspect_crash(
        reporter, env, "Syncpoint, before the decision", before, expects_record=False
    )
    counts = [len(names) for names in crash.after.in_doubt.values()]
    reporter.expect(set(counts) == {1}, f"branches in doubt: {counts}, not one everywhere")
    reporter.expect(crash.after.money == before.money, "money moved before the decision")
    _print_in_doubt_branches(reporter, crash)
    _recover(reporter, env, config, crash)
    # Recovery is followed by one transfer, which moves the amount once.
    undone = env.accounts.balance(ACCOUNT) == balance - AMOUNT
    reporter.expect(undone, "the transfer that was never decided was applied")
    reporter.paragraph("Rolled back everywhere, as if it had never begun: no commit was decided.")
    return crash


def kill_service(config: Path, point: str) -> int:
    """Kill a Syncpoint transfer at the failpoint `point`, and return its process id."""
    return kill_at(
        "syncpoint._demo.apps.transfer",
        str(config),
        point,
        str(ACCOUNT),
        str(AMOUNT),
    )


def _inspect_crash(
    reporter: DemoReporter,
    env: DemoEnvironment,
    label: str,
    before: DemoSnapshot,
    *,
    expects_record: bool,
    is_temporary: bool = False,
) -> CrashResult:
    """Inspect the servers right after a crash, and check that the next transfer is blocked."""
    blocked, seconds = env.ledger.try_update(ACCOUNT)
    after = env.snapshot()
    missing = before.money - after.money
    money = f"Total balance: {after.money:,}."
    gone = "gone for the moment" if is_temporary else "gone"
    reporter.failure(f"{money} {missing:,} are {gone}." if missing else money)
    reporter.expect(bool(blocked), "the branch in doubt does not block the next transfer")
    reporter.failure(f'The next transfer to that account fails after {seconds:.1f} s: "{blocked}"')
    if after.topic:
        reporter.expect(
            after.records == before.records and after.topic.blocked_offsets > 0,
            f"consumers of the topic see {after.topic} after {before.topic}",
        )
        reporter.failure(
            f"Consumers of the topic see {pluralize(after.records, 'record')}, without this one, "
            "and nothing that is sent after it."
        )
    return CrashResult(label, before, after, blocked, expects_record, after)


def _expect_partial_commit(
    reporter: DemoReporter, env: DemoEnvironment, crash: CrashResult
) -> None:
    """Check that accounts has committed and that every other branch is in doubt."""
    reporter.expect(
        crash.after.money == crash.before.money - AMOUNT, f"{AMOUNT} should be gone for now"
    )
    counts = {participant: len(names) for participant, names in crash.after.in_doubt.items()}
    others = {participant: 1 for participant in counts if participant != env.accounts.name}
    reporter.expect(
        counts == {env.accounts.name: 0, **others}, f"unexpected branches in doubt: {counts}"
    )


def _print_in_doubt_branches(reporter: DemoReporter, crash: CrashResult) -> None:
    branches = [
        (participant, name) for participant, names in crash.after.in_doubt.items() for name in names
    ]
    # Kafka's transactional ids are reused: they name only the log, which knows their transaction.
    logs = {xid.log for _, name in branches if (xid := Xid.parse(name)) is not None}
    for participant, name in branches:
        reporter.failure(f"In doubt in {participant}: {name}")
        is_named = any(name.startswith(Xid.prefix(log)) for log in logs)
        reporter.expect(is_named, "the branch does not name its log")


def _recover(
    reporter: DemoReporter, env: DemoEnvironment, config: Path, crash: CrashResult
) -> None:
    """Run `syncpoint recover` as an operator would, and check the result."""
    reporter.code("$ syncpoint recover --config syncpoint.toml")
    started = time.monotonic()
    finished = _run_recover(reporter.console, config)
    crash.recovery_seconds = time.monotonic() - started
    reporter.code(Text.from_ansi(finished.stdout).plain)
    reporter.expect(
        finished.returncode == 0,
        f"syncpoint recover exited with {finished.returncode}: {finished.stderr}",
    )
    crash.final = env.settle()
    crash.orphaned_locks = env.orphaned_locks()
    reporter.expect(
        crash.final.money == crash.before.money, "recovery did not bring the money back"
    )
    reporter.expect(not crash.final.branches, "something is in doubt after the recovery")
    seconds = asyncio.run(transfer_once(config, ACCOUNT, AMOUNT))
    reporter.expect(seconds < MAX_NEXT_TRANSFER_SECONDS, "the next transfer had to wait")
    crash.next_transfer = f"{seconds * 1000:.0f} ms"
    readers = ""
    if crash.final.topic:
        reporter.expect(
            crash.final.records == crash.expected_records,
            f"consumers of the topic see {crash.final.topic}",
        )
        its = "this one among them" if crash.expects_record else "this one not among them"
        readers = f" Consumers of the topic see {pluralize(crash.final.records, 'record')}, {its}."
    reporter.success(
        f"Recovered in {crash.recovery_seconds:.1f} s. Total balance: "
        f"{crash.final.money:,}.{readers} The next transfer on that account: "
        f"done in {crash.next_transfer}."
    )


def _run_recover(console: Console, config: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "syncpoint", "recover", "--config", str(config)],
        capture_output=True,
        text=True,
        check=False,
        # Request the layout for a terminal that is as wide as the indented output.
        env={**os.environ, "COLUMNS": str(console.width - INDENT), "TTY_COMPATIBLE": "1"},
    )
