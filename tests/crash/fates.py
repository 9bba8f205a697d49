"""Where a process of the crash tests meets its fate: seams around effects, statements and the log.

They are installed in a process that was forked for one case, and never taken out again.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Callable
from typing import Any, NoReturn
from urllib.parse import urlsplit

import psycopg

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.base import Log, Proposal, ProposalResult
from syncpoint.coordinator.log.sqlite import writer
from syncpoint.coordinator.log.sqlite.bulk import BulkPlan, BulkWriter
from syncpoint.coordinator.log.sqlite.store import SQLiteStore
from syncpoint.coordinator.model import Branch, BranchOutcome, TransactionId
from syncpoint.coordinator.runtime import failpoint
from syncpoint.participants.kafka.client import aiokafka_compat
from syncpoint.participants.postgres.connection.server_connection import ServerConnection
from syncpoint.participants.postgres.twophase.responses import PostgresReply
from syncpoint.postgres import PostgreSQL

ON_THE_WIRE = {
    "PREPARE": b"PREPARE TRANSACTION",
    "EXAMINE": b"syncpoint.branch', true",
    "COMMIT PREPARED": b"COMMIT PREPARED",
    "ROLLBACK PREPARED": b"ROLLBACK PREPARED",
    "COMMIT": b"COMMIT; RESET ALL",
    "ROLLBACK": b"ROLLBACK; RESET ALL",
    "FATE": b"pg_xact_status",
}
"""The statements of the protocol by what only their messages hold, and earlier ones of a message do
not count: a branch that has certainly written is examined and prepared in one."""


class Wire:
    """The process's end of its socket to the test: lines of words, both ways."""

    def __init__(self, connection: socket.socket) -> None:
        self.descriptor = connection.fileno()
        self._connection = connection
        self._lines = connection.makefile("r")

    def say(self, *words: object) -> None:
        self._connection.sendall((" ".join(map(str, words)) + "\n").encode())

    def wait(self) -> None:
        """Until the test says a word."""
        self._lines.readline()


class Fate:
    """What happens at the n-th time that a point is reached; once."""

    def __init__(self, point: str, occurrence: int, kind: str, wire: Wire) -> None:
        self.point = point
        self._left = occurrence
        self.kind = kind
        self.wire = wire
        self.is_over = False

    def reach(self, point: str) -> None:
        """Be killed there, or wait there until told to go on."""
        if self.is_due(point):
            self.meet()

    def is_due(self, point: str) -> bool:
        if point != self.point:
            return False
        self._left -= 1
        return self._left == 0

    def meet(self) -> None:
        self.wire.say("reached")
        if self.kind == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        self.wire.wait()
        self.is_over = True


def install(fate: Fate, urls: dict[str, str], log: Log) -> None:
    """Set the seam that the fate's point is at. `urls` are the databases by participant, `log` is
    the open one.
    """
    point = fate.point
    effect, _, when = point.partition(":")
    if " " in effect:
        _around_statements(fate, urls)
    elif when in ("written", "durable"):
        _inside_the_log(fate, effect, when)
    elif when:
        failpoint.install(fate.reach)
    else:
        _around_the_log(fate, effect, log)


def go_by_proxy(port: int) -> None:
    """Every connection to a broker goes to that port: brokers tell clients their own ones."""
    connect = aiokafka_compat.connect

    async def by_proxy(host: str, _: int, security: Any) -> Any:
        return await connect(host, port, security)

    vars(aiokafka_compat)["connect"] = by_proxy


def roll_back_by_hand_then(fate: Fate, url: str) -> None:
    """Somebody ends the branch in that database by hand when the commit stands."""

    def handler(point: str) -> None:
        if point == "decide:after":
            with psycopg.connect(url, autocommit=True) as connection:
                ((gid,),) = connection.execute(
                    "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"
                ).fetchall()
                connection.execute(f"ROLLBACK PREPARED '{gid}'".encode())
        fate.reach(point)

    failpoint.install(handler)


def hold_decisions_and_commits(log: Log, everybody: int) -> set[TransactionId]:
    """Every other decision is never sent; the other half is recorded, and no commit is sent.

    Nothing is decided before so many have voted: sweeps of others would end it meanwhile. Returns
    those that wait for ever, filled as they come.
    """
    waiting: set[TransactionId] = set()
    numbers: dict[TransactionId, int] = {}
    all_have_voted = asyncio.Event()

    async def hold(transaction: TransactionId) -> NoReturn:
        waiting.add(transaction)
        await asyncio.Event().wait()
        raise AssertionError

    propose = log.propose

    async def every_other(proposal: Proposal) -> ProposalResult:
        # One that the log did not answer is proposed again.
        number = numbers.setdefault(proposal.transaction, len(numbers))
        if len(numbers) == everybody:
            all_have_voted.set()
        await all_have_voted.wait()
        if number % 2:
            await hold(proposal.transaction)
        return await propose(proposal)

    async def never(self: PostgreSQL, branch: Branch) -> BranchOutcome:
        return await hold(branch.xid.transaction)

    vars(log)["propose"] = every_other
    PostgreSQL.commit = never  # type: ignore[method-assign]
    PostgreSQL.commit_at_once = lambda self, branch: None  # type: ignore[method-assign]
    return waiting


def _around_statements(fate: Fate, urls: dict[str, str]) -> None:
    send = ServerConnection.send
    names = {urlsplit(url).path.lstrip("/"): participant for participant, url in urls.items()}

    def watched(
        self: ServerConnection,
        statement: bytes,
        answered: Callable[[PostgresReply], None],
        seconds: float,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        where = f"{names[self.server_info.database]} {_verb(statement)}"
        if fate.is_due(f"{where}:sent"):
            self.pgconn.send_query(statement)
            self.pgconn.flush()
            fate.meet()

        def then(reply: PostgresReply) -> None:
            fate.reach(f"{where}:answered")
            answered(reply)

        send(self, statement, then, seconds, loop)

    ServerConnection.send = watched  # type: ignore[method-assign]


def _verb(statement: bytes) -> str:
    """What a statement is, or the last of several in one message."""
    message = statement + b"; RESET ALL"  # what follows the end of a transaction
    found = [verb for verb, part in ON_THE_WIRE.items() if part in message]
    return found[0] if found else ""


def _inside_the_log(fate: Fate, effect: str, when: str) -> None:
    """Between a write and its COMMIT, or between that and the answer."""
    name = {"decide": "propose", "forget": "finish"}[effect]
    write, write_together, deliver = (
        getattr(SQLiteStore, name),
        BulkWriter.write,
        writer.deliver_outcomes,
    )
    wrote = False

    def written(self: SQLiteStore, work: Any) -> Any:
        nonlocal wrote
        outcome = write(self, work)
        wrote = True
        fate.reach(f"{effect}:written")
        return outcome

    def written_together(self: BulkWriter, rows: BulkPlan) -> bool:
        """One statement is its own transaction: it is split here, to stop before its COMMIT."""
        nonlocal wrote
        self._connection.execute("BEGIN IMMEDIATE")
        done = write_together(self, rows)
        if done and any("INTO record" in text for text, _, _ in rows.statements):
            wrote = True
            fate.reach(f"{effect}:written")
        self._connection.execute("COMMIT" if done else "ROLLBACK")
        return done

    def durable(*outcomes: Any) -> None:
        if wrote:
            fate.reach(f"{effect}:durable")
        deliver(*outcomes)

    setattr(SQLiteStore, name, written)
    if effect == "decide":
        BulkWriter.write = written_together  # type: ignore[method-assign]
    if when == "durable":
        vars(writer)["deliver"] = durable


def _around_the_log(fate: Fate, effect: str, log: Log) -> None:
    """The log fails once, after it has written (`lose`) or before."""
    name = {"decide": "propose", "forget": "finish"}[effect]
    write: Callable[..., Any] = getattr(log, name)

    async def failing(work: Any) -> Any:
        if not fate.is_due(effect):
            return await write(work)
        if fate.kind == "lose":
            await write(work)
        fate.wire.say("reached")
        fate.is_over = True
        return _unavailable()

    vars(log)[name] = failing


def _unavailable() -> NoReturn:
    raise LogUnavailable("the log did not answer: so the test wants it")
