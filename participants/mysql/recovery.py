"""Finish a branch without its own session: after a crash, a lost response or the deadline.

The server does not remember how an XA transaction ended. After XA COMMIT or XA ROLLBACK, this
module therefore looks for the branch's *marker*, a row that is visible only if the branch has
committed (see `markers`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from pymysql.constants import ER

from syncpoint.adapter import (
    FINISHED,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    LogId,
    TransactionError,
    Xid,
)

from .database import MySQLDatabase
from .drivers import Query
from .errors import DatabaseUnavailable, ServerError
from .sql import (
    XA_RECOVER,
    format_kill,
    format_lock_name,
    format_one_phase_lock_name,
    format_xa_id,
    parse_xa_id,
)

OWNER_GRACE_SECONDS = 1
"""How long a session that still holds a branch may take to finish it, before it is killed."""
DETACH_SECONDS = 0.25
"""MariaDB detaches a branch from a closing session in two steps. An XA COMMIT between them is
acknowledged, but leaves the branch prepared and unlisted until a restart. A pause makes that rare.
"""
_ROW_LOCKED = (ER.LOCK_WAIT_TIMEOUT, 3572)  # MariaDB and MySQL


class BranchRecovery:
    """Finishes the branches of one database from other sessions, and trusts only their markers."""

    def __init__(self, database: MySQLDatabase) -> None:
        self._database = database
        self._rolled_back: set[BranchId] = set()
        """The branches that `roll_back` found prepared, until it has reported their outcome."""

    async def list_in_doubt(self, log: LogId) -> list[Xid]:
        """List the prepared branches, without the one-phase commits that MySQL lists as they run.

        A sweep would record an abort for such a commit, and then report it as heuristic. It either
        still holds its lock, or has ended before the second listing.
        """
        xids = await self.list_prepared(log)
        if self._database.is_mariadb or not xids:
            return xids
        tests = ", ".join(f"IS_FREE_LOCK({format_one_phase_lock_name(xid)})" for xid in xids)
        ((flags,),) = await self._database.query(f"SELECT concat({tests}) AS flags")
        unlocked = {xid for xid, is_free in zip(xids, flags, strict=True) if is_free == "1"}
        return [xid for xid in await self.list_prepared(log) if xid in unlocked]

    async def list_prepared(
        self, log: LogId | None = None, query: Query | None = None
    ) -> list[Xid]:
        """List the database's prepared branches, by default those of every log."""
        ids = [row[-1] for row in await (query or self._database.query)(XA_RECOVER)]
        if not self._database.is_mariadb:
            ids = [bytes.fromhex(data.removeprefix("0x")).decode("latin1") for data in ids]
        xids = (parse_xa_id(data, self._database.schema) for data in ids)
        return [xid for xid in xids if xid is not None and log in (None, xid.log)]

    async def commit(self, xid: Xid) -> BranchOutcome:
        """Commit a prepared branch. Raises `TransactionError` while it is in doubt."""
        has_committed = await self.finish(xid, "COMMIT")
        if has_committed is None:
            evidence = "the branch is gone, and markers of its age have been purged"
            return BranchOutcome(BranchOutcomeKind.HEURISTIC_HAZARD, evidence)
        if not has_committed:
            evidence = "the branch is gone, and has left no row in syncpoint_marker"
            return BranchOutcome(BranchOutcomeKind.HEURISTIC_ROLLBACK, evidence)
        return FINISHED

    async def roll_back(self, xid: Xid, *, has_run: bool = False) -> BranchOutcome:
        """Roll back a branch that may be prepared. Raises `TransactionError` while it is in doubt.

        `has_run` is True if the branch is known to have existed.
        """
        # Remembered across calls: a retry may no longer find the branch listed, but must still
        # report the writes that a rollback cannot undo.
        if has_run or xid in await self.list_prepared(xid.log):
            self._rolled_back.add(xid.branch)
        if await self.finish(xid, "ROLLBACK"):
            evidence = "the branch is gone, and its row in syncpoint_marker is committed"
            outcome = BranchOutcome(BranchOutcomeKind.HEURISTIC_COMMIT, evidence)
        elif xid.branch in self._rolled_back:
            await self._database.find_non_transactional_tables()
            outcome = self._judge_unobserved_rollback()
        else:
            outcome = FINISHED
        self._rolled_back.discard(xid.branch)
        return outcome

    async def abandon(self, xid: Xid) -> BranchOutcome:
        """Stop a branch that can never commit, including a statement that it is running."""
        # If the server is unreachable, it rolls back once it notices the closed connection.
        with suppress(TransactionError):
            await self._kill_session(xid, grace_seconds=0)
            await self._database.find_non_transactional_tables()
        return self._judge_unobserved_rollback()

    async def list_running(self, xids: Sequence[Xid]) -> list[Xid]:
        """Return those of the branches that still have a session."""
        owners = ", ".join(f"IS_USED_LOCK({format_lock_name(xid)})" for xid in xids)
        (row,) = await self._database.query(f"SELECT {owners}")
        return [xid for xid, owner in zip(xids, row, strict=True) if owner]

    async def end_running(self, xid: Xid, session: str) -> None:
        """End a session if it still runs the branch. Raises `TransactionError` if it may not."""
        try:
            await self._kill_if_owner(xid, session)
        except ServerError as error:
            if error.code != ER.KILL_DENIED_ERROR:
                raise
            raise TransactionError(
                "this user may not end the session. Fix: log in as the branch's user, or run "
                f"KILL {session} as an administrator"
            ) from error

    def _judge_unobserved_rollback(self) -> BranchOutcome:
        """Only the branch's own session is warned of writes that a rollback did not undo."""
        tables = self._database.non_transactional_tables
        evidence = (
            "the server could not confirm a complete rollback, and any write to a "
            f"non-transactional table remains, such as {', '.join(tables[:10])}"
        )
        return BranchOutcome(BranchOutcomeKind.HEURISTIC_HAZARD, evidence) if tables else FINISHED

    async def finish(self, xid: Xid, verb: str) -> bool | None:
        """Send XA COMMIT or XA ROLLBACK, and return `MarkerTable.has_committed`."""
        database = self._database
        # MySQL detaches a branch when it is prepared. MariaDB does so when its session ends.
        if database.is_mariadb or not await self._send_if_prepared(xid, verb):
            # On either server, a live session could also still prepare or commit the branch.
            await self._kill_session(xid, OWNER_GRACE_SECONDS)
            await self._send_if_prepared(xid, verb)
        # Only the marker is evidence. A branch that is gone may have ended either way, and MariaDB
        # can acknowledge a commit that it has not performed; see `DETACH_SECONDS`.
        try:
            return await database.markers.has_committed(xid)
        except ServerError as error:
            if error.code not in _ROW_LOCKED:
                raise
            raise DatabaseUnavailable(
                f"branch {xid} is in doubt: {database.name} has not finished it, and its marker is "
                "still locked. If this persists and XA RECOVER does not list the branch, restart "
                "the server"
            ) from error

    async def _send_if_prepared(self, xid: Xid, verb: str) -> bool:
        """Return True if the server acknowledged the statement, which proves nothing."""
        database = self._database
        if xid not in await self.list_prepared(xid.log):
            return False
        if database.is_mariadb:
            await asyncio.sleep(DETACH_SECONDS)
        try:
            await database.query(f"XA {verb} {format_xa_id(xid, database.schema)}")
        except ServerError as error:
            # The branch has ended since the listing, or still belongs to a session.
            if error.code not in (ER.XAER_NOTA, ER.XA_RBROLLBACK):
                raise
            return False
        return True

    async def _kill_session(self, xid: Xid, grace_seconds: int) -> None:
        """End the branch's session. It is found by its lock, since a restart reuses session ids."""
        query = self._database.query
        lock = format_lock_name(xid)
        # GET_LOCK serves only to wait for the owner. KILL returns before the session has ended, so
        # a second pass waits for that.
        for seconds in (grace_seconds, OWNER_GRACE_SECONDS):
            ((owner,),) = await query(
                f"DO GET_LOCK({lock}, {seconds}), RELEASE_LOCK({lock})",
                f"SELECT IS_USED_LOCK({lock})",
            )
            if not owner:
                return
            await self._kill_if_owner(xid, owner)
        raise DatabaseUnavailable(f"session {owner} of {self._database.name} still holds {xid}")

    async def _kill_if_owner(self, xid: Xid, session: str) -> None:
        is_owner = f"IS_USED_LOCK({format_lock_name(xid)}) = {session}"
        try:
            await self._database.query(format_kill(session, is_owner))
        except ServerError as error:
            if error.code != ER.NO_SUCH_THREAD:
                raise
