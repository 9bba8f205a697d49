"""Helpers that create and inspect SQLite log files, and kill a process at each of its steps."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
import traceback
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import apsw

from syncpoint.coordinator.log.base import DecisionRecord, LogIdentity, Proposal, UndecodableRecord
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.model import ABORT, TransactionId, id_floor
from tests.integration.conformance.log_suite import KEY, LogHarness

READS = re.compile(r'SELECT|pragma "\w+"$|pragma "(quick|integrity)_check"')
AUDITED = frozenset({"os.link", "os.rename", "os.remove", "os.mkdir", "os.chmod"})


def edit(path: Path, *statements: str) -> None:
    """Run SQL directly on a log file that is not open."""
    connection = apsw.Connection(str(path))
    for statement in statements:
        connection.execute(statement)
    connection.close()


def query_file(path: Path, statement: str) -> Any:
    """Query the file directly, bypassing the log."""
    connection = apsw.Connection(str(path))
    try:
        return connection.execute(statement).get
    finally:
        connection.close()


def with_log[Result](path: Path, use: Callable[[LogHarness, Any], Awaitable[Result]]) -> Result:
    """Open the log, use it, and close it."""

    async def run() -> Result:
        harness = LogHarness(lambda: SQLiteLog(path))
        try:
            return await use(harness, await harness.open())
        finally:
            await harness.close()

    return asyncio.run(run())


def read_identity(path: Path) -> LogIdentity:
    async def read(harness: LogHarness, log: SQLiteLog) -> LogIdentity:
        return await log.open()

    return with_log(path, read)


def create_log(path: Path, commits: int = 3, aborts: int = 1) -> list[TransactionId]:
    """Create a log with unfinished commits, the last with a claim, followed by aborts."""

    async def fill(harness: LogHarness, log: SQLiteLog) -> list[TransactionId]:
        ids = [harness.draw() for _ in range(commits + aborts)]
        decisions = [
            harness.commit(transaction, "orders", "stock") for transaction in ids[:commits]
        ]
        decisions += [ABORT] * aborts
        proposals = [
            Proposal(transaction, decision, (KEY,) if number == commits - 1 else (), b"result")
            for number, (transaction, decision) in enumerate(zip(ids, decisions, strict=True))
        ]
        await asyncio.gather(*(log.propose(proposal) for proposal in proposals))
        return ids

    return with_log(path, fill)


def read_records(path: Path) -> tuple[DecisionRecord | UndecodableRecord, ...]:
    async def scan(
        harness: LogHarness, log: SQLiteLog
    ) -> tuple[DecisionRecord | UndecodableRecord, ...]:
        return (await log.scan(None, 10_000, unfinished_only=False)).records

    return with_log(path, scan)


def read_horizon(path: Path) -> TransactionId:
    async def read(harness: LogHarness, log: SQLiteLog) -> TransactionId:
        return (await log.read(id_floor(0))).horizon

    return with_log(path, read)


async def id_above_all(log: SQLiteLog) -> TransactionId:
    """Return an id later than all those that `create_log` generates."""
    return id_floor((await log.open()).created_ms + 60_000)


def start_child(work: Callable[[], object]) -> int:
    """Run `work` in a forked process and return its pid. No SQLite connection may be open."""
    child = os.fork()
    if child == 0:
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    return child


def wait_for_child(child: int) -> int:
    """Return the child's exit code: 0 on success, 1 if it raised, -9 if it was killed."""
    _, status = os.waitpid(child, 0)
    return os.waitstatus_to_exitcode(status)


def in_child(work: Callable[[], object], kill_before: int) -> int:
    """Run `work` in a child that is killed before step `kill_before`; return its exit code.

    A step is a file system change or an SQL statement that may write.
    """

    def killed() -> None:
        _kill_before(kill_before)
        work()

    return wait_for_child(start_child(killed))


def _kill_before(step: int) -> None:
    remaining = step

    def count() -> bool:
        nonlocal remaining
        if remaining == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        remaining -= 1
        return True

    def traced(cursor: object, statement: str, bindings: object) -> bool:
        return READS.match(statement) is not None or count()

    sys.addaudithook(lambda event, arguments: count() if event in AUDITED else None)
    apsw.connection_hooks.append(lambda connection: setattr(connection, "exec_trace", traced))


def kill_at_every_step(
    prepare: Callable[[], Callable[[], object]], check: Callable[[], None]
) -> int:
    """Prepare, run what `prepare` returns, killed before each of its steps in turn, and check.

    Returns how many steps there were; the last run was not killed.
    """
    step = 0
    while in_child(prepare(), step) != 0:
        check()
        step += 1
    check()
    return step
