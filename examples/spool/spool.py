"""A participant that buffers messages, and stores them in SQLite when it prepares.

Consumers read only committed rows, and set `messages` to NULL when they are done with one.
See docs/reference/writing-a-participant.md.
"""

from __future__ import annotations

import asyncio
import json
import sqlite3
from contextlib import closing
from pathlib import Path
from weakref import WeakKeyDictionary

from syncpoint.adapter import (
    FINISHED,
    Branch,
    BranchOutcome,
    BranchOutcomeKind,
    Finding,
    Level,
    LogId,
    ParticipantBinding,
    Settings,
    Transaction,
    TransactionError,
    Vote,
    VoteKind,
    Xid,
    check_name,
    require_transaction,
)


class Spool:
    def __init__(self, name: str, path: str) -> None:
        self.name = check_name(name)
        self.path = Path(path).resolve()
        self.buffers: dict[Xid, list[str]] = {}
        self._xids: WeakKeyDictionary[Transaction, Xid] = WeakKeyDictionary()

    async def send(self, *messages: str) -> None:
        transaction = require_transaction(f"{self.name}.send()")
        if transaction.is_over:
            raise TransactionError(f"{self.name}.send() was called after the transaction")
        if transaction not in self._xids:
            self._xids[transaction] = await transaction.enlist(self)
        self.buffers.setdefault(self._xids[transaction], []).extend(messages)

    async def open(self, binding: ParticipantBinding) -> str:
        self._log, self._notes = binding.log, binding.notes
        if not binding.is_check:
            await self.query("CREATE TABLE IF NOT EXISTS batch (xid PRIMARY KEY, messages, state)")
        return f"spool:{self.path}"

    async def close(self) -> None:
        self.buffers.clear()

    async def prepare(self, xid: Xid) -> Vote:
        messages = self.buffers.pop(xid, None)
        if messages is None:
            return Vote(VoteKind.ABORTED, reason=f"{self.name} has no open branch {xid}")
        if not messages:
            return Vote(VoteKind.READ_ONLY, token=b"read-only")
        insert = "INSERT INTO batch VALUES (?, ?, 'prepared')"
        await self.query(insert, str(xid), json.dumps(messages))
        return Vote(VoteKind.PREPARED)

    async def commit(self, branch: Branch) -> BranchOutcome:
        update = "UPDATE batch SET state = 'committed' WHERE xid = ? RETURNING xid"
        if branch.token == b"read-only" or await self.query(update, str(branch.xid)):
            return FINISHED
        return BranchOutcome(BranchOutcomeKind.HEURISTIC_HAZARD, "it was rolled back or purged")

    async def rollback(self, branch: Branch) -> BranchOutcome:
        self.buffers.pop(branch.xid, None)
        xid = str(branch.xid)
        await self.query("DELETE FROM batch WHERE xid = ? AND state = 'prepared'", xid)
        if await self.query("SELECT xid FROM batch WHERE xid = ? AND state = 'committed'", xid):
            return BranchOutcome(BranchOutcomeKind.HEURISTIC_COMMIT, "its row is committed")
        return FINISHED

    async def recover(self) -> list[Branch]:
        xids = map(Xid.parse, await self.query("SELECT xid FROM batch WHERE state = 'prepared'"))
        return [Branch(xid, self.name) for xid in xids if xid and xid.log == self._log]

    async def purge(self) -> None:
        if self._notes is None:
            return
        horizon, unfinished = await self._notes.read_retention()
        for xid in map(Xid.parse, await self.query("SELECT xid FROM batch WHERE messages IS NULL")):
            if xid is None or xid.log != self._log:
                continue
            if xid.transaction < horizon and xid.transaction not in unfinished:
                await self.query("DELETE FROM batch WHERE xid = ?", str(xid))

    async def check(self, log: LogId | None, settings: Settings) -> list[Finding]:
        directory = self.path.parent
        if not directory.is_dir():
            return [Finding("path", Level.MUST_CHANGE, f"{directory} is missing", "create it")]
        return [Finding("path", Level.OK, str(self.path))]

    def role_sql(self) -> str:
        return ""  # SQLite has no roles

    async def query(self, sql: str, *values: str) -> list[str]:
        """Run and commit one statement in a thread. Return its first column."""

        def run() -> list[str]:
            with closing(sqlite3.connect(self.path, timeout=30)) as connection, connection:
                connection.execute("PRAGMA synchronous = EXTRA")
                return [row[0] for row in connection.execute(sql, values)]

        return await asyncio.to_thread(run)
