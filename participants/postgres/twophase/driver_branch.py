"""A branch on a connection of asyncpg or psycopg2.

It votes and commits as `PostgresBranch` does. Only its BEGIN and the handling of the user's
connection differ. It has no fast path, because these drivers do not return the rows of a check
that precedes PREPARE in one message.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import psycopg

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.coordinator.model import LogLocation, Vote, VoteKind
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from ..connection.driver import ConnectionState
from ..connection.driver_session import CLOSE_GUARD, DECLARE_GUARD, DriverSession
from ..connection.server_connection import ServerConnection
from ..managed.async_connection import ManagedAsyncConnection
from ..managed.base import BranchContext
from ..sql import statements
from ..sql.responses import is_retryable
from ..sql.statements import PrecommitState
from . import unprepared, votes
from .branch import ROLLBACK_TIMEOUT, PostgresBranch
from .completion import BranchCompleter
from .opening import IDLE_GRACE_SECONDS, TRANSACTION_OVER
from .slots import PreparedSlots

_KEEP_CONNECTION = " (return a connection to its pool only after the transaction has ended)"


class DriverBranch(PostgresBranch):
    """An open branch on `session`. `completer` terminates its backend if it must be abandoned."""

    def __init__(
        self,
        session: DriverSession,
        transaction: GlobalTransaction,
        terms: BranchContext,
        checker: votes.PrecommitChecker,
        completer: BranchCompleter,
    ) -> None:
        super().__init__(session, terms.xid, terms, ManagedAsyncConnection, checker)
        self._driver_session = session
        self._transaction = transaction
        self._completer = completer

    async def start(self, begin: statements.BeginOptions) -> None:
        """Begin the branch in the transaction that the driver has opened.

        Raises:
            TransactionAborted: The server rejected a statement, or the connection was lost.
            TransactionError: The branch was ended in the meantime.
        """
        session = self._driver_session
        async with self.lock:
            self._check_not_ended()
            self._session, self._is_called = session, begin.is_called
            idle_limit_ms = int((max(self._terms.seconds_left, 0.0) + IDLE_GRACE_SECONDS) * 1000)
            text = begin.statement(session.acquire(), self.xid, session.server_info, idle_limit_ms)
            if not session.defers_guard:
                text, session.has_guard = text + f"; {DECLARE_GUARD}".encode(), True
            reply = await session.execute(text)
        if not reply.succeeded:
            reason = f"{self._name} did not begin: {reply}"
            retryable = not reply.connected or is_retryable(reply.sqlstate)
            session.found_dead = not reply.connected and not self._ended
            session.mark_rollback_only(reason, retryable=retryable)
            raise TransactionAborted(reason, retryable=retryable)
        self._check_not_ended()

    @property
    def running_statement(self) -> tuple[ServerConnection, str] | None:
        session = self._driver_session
        is_busy = session.driver.state is ConnectionState.BUSY
        if self._session is None or not (session.statement or is_busy):
            return None
        return session, session.statement or "a statement"

    @property
    def _has_probably_written(self) -> bool:
        return self._driver_session.has_sent_write

    @property
    def _may_record_unchecked(self) -> bool:
        return True  # the driver does not reveal the modes, and the default ones allow it

    async def prepare(self, slots: PreparedSlots, log_location: LogLocation | None = None) -> Vote:
        vote = await super().prepare(slots, log_location)
        if vote.kind is not VoteKind.READ_ONLY:
            return vote
        # It commits unprepared after the decision, so a late write must fail. An open guard would
        # hold back vacuum until then.
        session = self._driver_session
        statement = CLOSE_GUARD if session.has_guard else b""
        if not self._has_cursors:
            statement += statements.set_read_only(True)
        session.has_guard = False
        if statement and not (reply := await session.execute(statement)).succeeded:
            self.is_read_only = False
            await self._reset_and_release(session)
            retryable = not reply.connected or is_retryable(reply.sqlstate)
            return Vote(VoteKind.ABORTED, reason=f"{self._name}: {reply}", retryable=retryable)
        return vote

    async def has_xid(self) -> bool:
        """Reject further use, and ask the server whether the branch has written."""
        async with self.lock:
            session, state = self._take_session(), self._driver_session.driver.state
            if session is None or state is not ConnectionState.IN_TRANSACTION:
                return False  # the vote reports the failure
            reply = await session.execute(unprepared.HAS_XID)
            return reply.rows == (("t",),)

    def abandon(self, reason: str) -> None:
        self._driver_session.end_reason = reason
        if self._session is not None:
            self._driver_session.close()
        super().abandon(reason)

    def _take_session(self) -> ServerConnection | None:
        self._ended = True
        self._driver_session.end_reason = self._driver_session.end_reason or TRANSACTION_OVER
        return self._session

    async def _take_committable_session(self) -> ServerConnection:
        session = self._take_session()
        if session is None:
            raise votes.BranchRejected(f"the connection to {self._name} was lost", retryable=True)
        try:
            self._check_committable(self._driver_session)
        except BaseException:
            await self._reset_and_release(session)
            raise
        return session

    def _check_committable(self, session: DriverSession) -> None:
        """Raise `BranchRejected` if it is known without a query that the branch cannot commit."""
        if session.rollback_reason:
            raise votes.BranchRejected(session.rollback_reason, retryable=session.is_retryable)
        if session.closed:
            hint = _KEEP_CONNECTION if session.driver.is_async and not session.defers_guard else ""
            reason = f"the connection to {self._name} was lost{hint}"
            raise votes.BranchRejected(reason, retryable=True)
        if session.driver.state is ConnectionState.BUSY:
            raise votes.BranchRejected(
                f"a statement was still running on {self._name} when its transaction ended: wait "
                "for every task and thread that uses the connection before the function returns"
            )
        if session.driver.state is ConnectionState.IDLE:
            raise votes.BranchRejected(self._describe_early_end(session), votes.RAW_COMMIT)

    async def _run_precommit_check(
        self, session: ServerConnection, first: bytes = b"", **options: bool
    ) -> PrecommitState:
        try:
            return await super()._run_precommit_check(session, first, **options)
        except votes.BranchRejected as rejection:
            if self._driver_session.is_aborted:
                reason = f"a statement on {self._name} failed and the error was swallowed"
            elif rejection.log_reason == votes.RAW_COMMIT:
                reason = self._describe_early_end(self._driver_session)
            else:
                raise
            raise votes.BranchRejected(reason, rejection.log_reason) from None

    def _describe_early_end(self, session: DriverSession) -> str:
        """Explain that the user ended the branch, and whether writes may have escaped it."""
        reason = f"{votes.RAW_COMMIT} or by {session.driver.name} to {self._name}"
        if not session.has_guard:
            reason += ", where work that bypassed SQLAlchemy may have been committed"
        elif session.is_pooled and not session.defers_guard:
            reason += ", and behind its pooler any later statements may have been committed"
        reason += ": leave the end to the transactional function"
        return reason if session.defers_guard else reason + _KEEP_CONNECTION

    async def _reset_and_release(self, session: ServerConnection) -> None:
        """Roll back what is still open, or disconnect if the user may be sending statements."""
        self._session = session = self._driver_session
        transaction, state = self._transaction, session.driver.state
        may_continue = (transaction.blocking or session.is_pooled) and not transaction.is_left
        try:
            if may_continue or state is ConnectionState.BUSY:
                session.close()
            elif state is ConnectionState.IN_TRANSACTION:
                await session.execute(statements.ROLLBACK, ROLLBACK_TIMEOUT)
        finally:
            self._release_session()
        if session.needs_termination:
            session.needs_termination = False
            await self._terminate_backend(session.server_info)

    async def _terminate_backend(self, info: statements.PostgresServerInfo) -> None:
        """Free the branch's locks: a busy backend does not notice that its client is gone."""
        with suppress(TimeoutError, TransactionError, psycopg.Error):
            async with asyncio.timeout(ROLLBACK_TIMEOUT):
                await self._completer.execute(
                    statements.terminate_process(info.process_id, info.backend_start_us)
                )
