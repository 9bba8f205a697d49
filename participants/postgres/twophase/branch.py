"""One open branch of a global transaction, up to its vote or completion.

`begin` is called once, and usually leaves BEGIN to the connection's first exchange. It is followed
by `prepare` (and then perhaps `commit` or `roll_back`), by `commit_one_phase`, or by `roll_back`.
The first of these invalidates the user's connection permanently. In every case the session either
returns to its owner clean or is closed.

BEGIN sets a marker in the transaction, and the check before the vote reads it back, which reveals a
commit by the user's code. A known writer is checked and prepared in one exchange; if its marker is
gone it votes no, and its rollback removes what was prepared. If that response is lost, so is the
xid: the session is terminated first, and only then is ROLLBACK PREPARED conclusive. So the check is
a separate exchange behind a pooler, and if the role cannot see when a session began.

A rollback briefly waits for a PREPARE in progress before it cancels it, because cancelling costs
the connection, which may be the user's.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from psycopg.pq import TransactionStatus

from syncpoint.coordinator.errors import ProtocolError, TransactionError
from syncpoint.coordinator.model import (
    FINISHED,
    BranchOutcome,
    DecisionWrite,
    LogLocation,
    Verdict,
    Vote,
    VoteKind,
    Xid,
)
from syncpoint.coordinator.participant import SendRequest

from ..connection.server_connection import RESPONSE_TIMEOUT, ServerConnection
from ..managed.base import BranchContext
from ..sql import statements
from ..sql.responses import (
    DatabaseUnavailable,
    PostgresReply,
    ResponseClass,
    classify_commit,
    classify_prepare,
    is_deferred_rejection,
    is_foreign_rejection,
)
from ..sql.statements import InDoubtPrepare, PostgresServerInfo, PrecommitState, VolatileXid
from . import unprepared, votes
from .completion import BranchCompleter
from .lost_commits import confirm_commit, resolve_lost_commit
from .opening import TRANSACTION_OVER, AnyManagedConnection, BranchOpener, SessionOwner, is_readable
from .slots import PreparedSlots
from .votes import PrecommitChecker

ROLLBACK_TIMEOUT = 1.0


VoteCallback = Callable[[Vote | Exception], None]
_T = TypeVar("_T")


class PostgresBranch(BranchOpener):
    """An open branch, bound to one event loop. `lock` serializes its state changes.

    The user receives the session wrapped in a `connection_class`, which is limited by `terms`.
    """

    def __init__(
        self,
        owner: SessionOwner,
        xid: Xid,
        terms: BranchContext,
        connection_class: type[AnyManagedConnection],
        checker: PrecommitChecker,
    ) -> None:
        super().__init__(owner, xid, terms, connection_class)
        self.is_read_only = False
        self.in_doubt: InDoubtPrepare | None = None
        """Set while a PREPARE has no response; identifies what may still prepare the branch."""
        self.pinned_session: ServerConnection | None = None
        """A pooler connection reserved for completing the prepared branch, if one is needed. It
        must be returned to `owner` afterwards.
        """
        self._checker = checker
        self._log_table = ""
        self._needs_staged_write = False
        self._has_cursors = False
        """True if WITH HOLD cursors are open; they may call writing functions at COMMIT."""
        self._release_task: asyncio.Task[None] | None = None

    @property
    def backend(self) -> statements.PostgresServerInfo | None:
        """The backend that runs the branch, or None if it has no session."""
        return None if self._session is None else self._session.server_info

    @property
    def process_id(self) -> int:
        """The backend's process id, or 0 if there is no session or a pooler hides it."""
        session = self._session
        return 0 if session is None or session.is_pooled else session.server_info.process_id

    @property
    def running_statement(self) -> tuple[ServerConnection, str] | None:
        """The session and the text of the statement that the server is running, if any."""
        session, managed = self._session, self.managed
        if session is None or session.pgconn.transaction_status != TransactionStatus.ACTIVE:
            return None
        if is_readable(session):  # the response has arrived but is still unread
            return None
        fallback_text = "COMMIT" if self._ended else "a statement"
        if self.in_doubt is not None:
            fallback_text = "COMMIT" if self._log_table else "PREPARE TRANSACTION"
        return session, (managed.statement if managed is not None else "") or fallback_text

    async def prepare(self, slots: PreparedSlots, log_location: LogLocation | None = None) -> Vote:
        """Prepare the branch and return its vote.

        The branch stays open after a READ_ONLY vote, and after READY, which means that its commit
        can record the decision at `log_location`. Preparing takes a slot, which is released when
        the branch completes.

        Raises:
            DatabaseUnavailable: The response was lost; see `in_doubt`.
        """
        try:
            session = await self._take_committable_session()
            if self._is_unused:
                self.is_read_only = True
                self._release_session()
                return Vote(VoteKind.READ_ONLY, votes.encode_token(0, session.server_info))
            can_prepare = session.server_info.max_prepared_transactions > 0
            asks_first = can_prepare and self._may_record_unchecked
            if (
                log_location is not None
                and asks_first
                and await self._can_record_decision(session, log_location, is_checked=False)
            ):  # its commit makes the remaining checks, in the same message
                return self._vote_ready(session, log_location)
            expects_prepare = can_prepare and self._has_probably_written
            state = await self._run_precommit_check(session, expects_prepare=expects_prepare)
            if state.xid8 is None and state.has_cursors and session.reset_plan is not None:
                # Only the owner of an enlisted session could still read these cursors later.
                state = await self._run_precommit_check(session, first=statements.DRAIN_CURSORS)
            if state.xid8 is not None and not can_prepare:
                return await self._vote_without_prepare(session, state, log_location)
        except votes.BranchRejected as rejection:
            votes.log_rejection(self._name, self.xid, rejection.log_reason)
            return rejection.vote
        if asks_first and state.login_role:  # the check has changed nothing about the answer
            log_location = None
        if log_location is not None and await self._can_record_decision(session, log_location):
            return self._vote_ready(session, log_location)
        if state.xid8 is None:
            self.is_read_only, self._has_cursors = True, state.has_cursors
            return Vote(VoteKind.READ_ONLY, votes.encode_token(0, session.server_info))
        try:
            await slots.acquire(self.xid.branch, self._terms.wait_deadline)
        except TimeoutError as error:
            await self._reset_and_release(session)
            votes.log_rejection(self._name, self.xid, str(error))
            return Vote(VoteKind.ABORTED, reason=f"{self._name}: {error}", retryable=True)
        except BaseException:
            await self._reset_and_release(session)
            raise
        self.in_doubt = VolatileXid.from_server(state.xid8, session.server_info)
        # Transactions that wait for this branch's locks may hold all other pooler connections.
        pin = session.is_pooled and session.reset_plan is not None and not self._is_called
        vote = None
        try:
            reply = await session.execute(
                statements.prepare(self.xid), self._commit_timeout, pin=pin
            )
            vote = self._parse_vote(reply, state, session.server_info)
            return vote
        finally:
            if session.is_pinned and vote is not None and vote.kind is VoteKind.PREPARED:
                self.pinned_session, self._session = session, None
            else:
                await self._reset_and_release(session)

    async def _vote_without_prepare(
        self, session: ServerConnection, state: PrecommitState, location: LogLocation | None
    ) -> Vote:
        """Vote READY for a writer that cannot prepare, or roll it back and raise."""
        try:
            if location is None:
                raise unprepared.reject_writer(self._name, is_called=self._is_called)
            self._needs_staged_write = await unprepared.needs_staged_write(
                self._name, session, state, location
            )
        except BaseException:
            await self._reset_and_release(session)
            raise
        return self._vote_ready(session, location)

    @property
    def _has_probably_written(self) -> bool:
        return self.managed is not None and self.managed.has_written

    @property
    def _may_record_unchecked(self) -> bool:
        """True if the branch can probably record the decision, which needs no pre-commit check."""
        managed = self.managed
        if managed is None or managed.has_changed_modes:
            return False
        return managed.has_written and self._has_default_modes

    def _vote_ready(self, session: ServerConnection, location: LogLocation) -> Vote:
        self._log_table = location.table
        return Vote(VoteKind.READY, votes.encode_token(0, session.server_info))

    async def has_xid(self) -> bool:
        """Invalidate the user's connection, and ask the server whether the branch has written."""
        async with self.lock:
            session = self._take_session()
            if self._is_unused:
                return False
            if session is None or not session.is_connected or self.running_statement:
                return False  # the vote reports the failure
            reply = await session.execute(unprepared.HAS_XID)
            return reply.succeeded and reply.rows[0][0] == "t"

    async def _can_record_decision(
        self, session: ServerConnection, log_location: LogLocation, *, is_checked: bool = True
    ) -> bool:
        """Ask the server; `is_checked` tells whether the pre-commit check has run."""
        server_info = session.server_info
        is_log_database = (
            server_info.incarnation == log_location.life
            and server_info.identity == log_location.identity
        )
        if session.is_pooled or not log_location.life or not is_log_database:
            return False
        conditions = log_location.may_write
        if not is_checked:  # another role's privileges are irrelevant, and reading them may fail
            conditions = (
                f"CASE WHEN current_user = session_user THEN {conditions} END, "
                f"{statements.has_marker(self.xid)}"
            )
        reply = await session.execute(statements.can_record_decision(conditions))
        if not reply.connected and not is_checked:
            await self._reset_and_release(session)
            raise votes.reject_failed_check(self._name, reply)
        can_record = reply.succeeded and set(reply.rows[0]) == {"t"}
        managed = self.managed
        if (
            can_record
            and self._has_default_modes
            and managed is not None
            and not managed.has_changed_modes
        ):
            session.verified_log = log_location
        return can_record

    def defer_prepare_nowait(self, home: LogLocation) -> Vote | None:
        """Vote READY without a round trip if the branch is idle and its session was checked."""
        session, managed = self._session, self.managed
        if (
            session is None
            or managed is None
            or session.verified_log != home
            or not session.server_info.max_prepared_transactions  # a rejection has no fallback
            or not self._has_default_modes
            or managed.has_changed_modes
            or managed.rollback_reason
            or self.lock.is_locked
            or session.pgconn.transaction_status != TransactionStatus.INTRANS
            or not managed.end(TRANSACTION_OVER)
        ):
            return None
        self._ended, self._log_table = True, home.table
        return Vote(VoteKind.READY, votes.encode_token(0, session.server_info))

    async def commit_with_decision(
        self, write: DecisionWrite, completer: BranchCompleter
    ) -> BranchOutcome | Vote:
        """Commit and record the decision atomically; raise if the outcome is unknown."""
        session = self._take_session()
        if session is None:
            return Vote(VoteKind.ABORTED, reason=f"the connection to {self._name} was lost")
        role = self._leave_role(session)
        try:
            if self._needs_staged_write or write.compares_locks:
                statement = await unprepared.stage_decision(
                    self._name, session, completer, write, role, self._commit_timeout
                )
            else:
                statement = self._decision_sql(session, write)
            # A pooler's backend may soon serve another client, so it must not be terminated.
            self.in_doubt = None if session.is_pooled else session.server_info
            reply = await session.execute(statement, self._commit_timeout)
        except votes.BranchRejected as rejection:
            return rejection.vote
        finally:
            await self._reset_and_release(session)
        return self._parse_decision_reply(session, reply)

    def commit_with_decision_nowait(
        self, write: DecisionWrite, on_end: Callable[[PostgresBranch], None]
    ) -> SendRequest | None:
        """Return a function that does `commit_with_decision` in one message, if that is possible.

        `on_end` is called with the branch just before the result is delivered.
        """
        session = self._session
        if (
            session is None
            or self.managed is None
            or self.lock.is_locked
            or self._needs_staged_write
            or write.compares_locks
            or session.is_pooled
            or not session.is_connected
        ):
            return None
        statement = self._decision_sql(session, write)

        def deliver(callback: Callable[[object], None], reply: PostgresReply) -> None:
            result: BranchOutcome | Vote | Exception
            try:
                result = self._parse_decision_reply(session, reply)
            except TransactionError as error:
                result = error
            on_end(self)
            callback(result)

        def send(callback: Callable[[object], None]) -> None:
            self.in_doubt = session.server_info
            on_reply = partial(self._release_then, session, partial(deliver, callback))
            session.send(statement, on_reply, self._commit_timeout)

        return send

    def _leave_role(self, session: ServerConnection) -> bytes:
        return statements.leave_role(self.owner.login_role, session.server_info)

    def _decision_sql(self, session: ServerConnection, write: DecisionWrite) -> bytes:
        role, is_enlisted = self._leave_role(session), session.reset_plan is None
        return statements.commit_with_decision(self.xid, role, write, is_enlisted=is_enlisted)

    def _parse_decision_reply(
        self, session: ServerConnection, reply: PostgresReply
    ) -> BranchOutcome | Vote:
        response = classify_commit(reply)
        if response is ResponseClass.DONE and not reply.replication_unconfirmed:
            self.in_doubt = None
            return FINISHED
        if response is ResponseClass.REJECTED:
            self.in_doubt, session.verified_log = None, None
            if reply.table == self._log_table:
                return Vote(
                    VoteKind.ABORTED,
                    reason=votes.decision_rejected_reason(self._name),
                    retryable=True,
                )
            # On an enlisted session, a cancellation or a failing server may follow the commit.
            if session.reset_plan is not None or not reply.sqlstate.startswith(("5", "XX")):
                return votes.no_vote(self._name, self.xid, reply)
        raise DatabaseUnavailable(f"{self._name} was lost at the commit ({reply})")

    def prepare_nowait(
        self, slots: PreparedSlots, on_end: Callable[[PostgresBranch], None]
    ) -> SendRequest | None:
        """Return a function that checks and prepares the branch in one round trip.

        Returns None unless the branch is idle, is known to have written and gets a slot; the user's
        connection may have been invalidated by then. A raw COMMIT is detected only after the
        PREPARE. The branch then votes no, and its rollback removes the prepared transaction.

        `on_end` is called with the branch just before the vote is delivered.
        """
        session, managed = self._session, self.managed
        if (
            session is None
            or managed is None
            or self.lock.is_locked
            or not managed.has_written
            or managed.rollback_reason
            or session.is_pooled
            or not session.server_info.backend_start_us
            or not session.server_info.max_prepared_transactions
            or session.pgconn.transaction_status != TransactionStatus.INTRANS
            or not managed.end(TRANSACTION_OVER)
            or not slots.try_acquire(self.xid.branch)
        ):
            return None
        self._ended = True

        def deliver(on_vote: VoteCallback, result: Vote | Exception) -> None:
            on_end(self)
            if isinstance(result, Vote) and result.kind is VoteKind.ABORTED:
                slots.release(self.xid.branch)
            on_vote(result)

        def send(on_vote: VoteCallback) -> None:
            self.in_doubt = session.server_info
            statement = statements.check_and_prepare(self.xid, self._leave_role(session))
            on_reply = partial(self._on_prepare_reply, session, partial(deliver, on_vote))
            session.send(statement, on_reply, self._commit_timeout)

        return send

    def _on_prepare_reply(
        self, session: ServerConnection, on_vote: VoteCallback, reply: PostgresReply
    ) -> None:
        result: Vote | Exception
        try:
            result = self._parse_vote(reply, None, session.server_info)
        except TransactionError as error:
            result = error
        if not isinstance(result, Vote) or result.kind is not VoteKind.PREPARED:
            session.needs_reset = session.reset_plan is not None  # e.g. state left by a raw COMMIT
        if isinstance(self.in_doubt, PostgresServerInfo):
            session.close()  # the rollback will terminate its backend, so it must not be reused
        self._release_then(session, on_vote, result)

    def _release_then(
        self, session: ServerConnection, callback: Callable[[_T], None], result: _T
    ) -> None:
        """Release the session, in a task if it needs a reset, and then deliver `result`."""
        if session.is_clean or not session.is_connected:
            self._release_session()
            callback(result)
            return

        async def leave() -> None:
            try:
                if self._session is session:  # otherwise a rollback has abandoned it
                    await self._reset_and_release(session)
            finally:
                callback(result)

        self._release_task = asyncio.get_running_loop().create_task(leave())

    def _parse_vote(
        self, reply: PostgresReply, state: PrecommitState | None, server_info: PostgresServerInfo
    ) -> Vote:
        """Interpret the reply to PREPARE, which includes the check unless `state` is given."""
        response = classify_prepare(reply)
        if response is ResponseClass.REJECTED:
            if not reply.replication_unconfirmed:
                self.in_doubt = None
            elif state is None:
                self.in_doubt = VolatileXid.from_server(int(reply.rows[0][1] or 0), server_info)
            return votes.no_vote(self._name, self.xid, reply)
        if response is ResponseClass.UNEXPECTED:
            raise ProtocolError(f"{self._name} answered PREPARE of {self.xid}: {reply}")
        if response is not ResponseClass.DONE:
            raise DatabaseUnavailable(
                f"{self._name} was lost while it prepared branch {self.xid}: {reply}"
            )
        self.in_doubt = None
        marker, xid8 = reply.rows[0][:2] if state is None else (state.marker, state.xid8)
        if marker != statements.format_gid(self.xid):
            # The rollback that follows removes the prepared branch.
            votes.log_rejection(self._name, self.xid, votes.RAW_COMMIT)
            return Vote(VoteKind.ABORTED, reason=votes.raw_commit_reason(self._name))
        return Vote(VoteKind.PREPARED, votes.encode_token(int(xid8 or 0), server_info))

    async def commit(self) -> BranchOutcome:
        """Commit a read-only branch after the decision, which sends its notifications."""
        if self._is_unused:
            return FINISHED
        session = self._take_session()
        if session is None:
            reply = PostgresReply(connected=False)
            return votes.failed_read_only_outcome(
                self._name, self.xid, reply, has_cursors=self._has_cursors
            )
        try:
            reply = await session.execute(statements.COMMIT)
        finally:
            await self._reset_and_release(session)
        if classify_commit(reply) is ResponseClass.DONE:
            return FINISHED
        return votes.failed_read_only_outcome(
            self._name, self.xid, reply, has_cursors=self._has_cursors
        )

    async def commit_one_phase(self, completer: BranchCompleter) -> tuple[Verdict, str, bool]:
        """Commit without preparing. After a lost response, query the server for the outcome.

        Raises:
            DatabaseUnavailable: The outcome cannot be determined.
        """
        try:
            session = await self._take_committable_session()
            if self._is_unused:
                self._release_session()
                return Verdict.COMMIT, "", False
            state = await self._run_precommit_check(session, keeps_role=True)
        except votes.BranchRejected as rejection:
            votes.log_rejection(self._name, self.xid, rejection.log_reason)
            return Verdict.ABORT, rejection.vote.reason, rejection.vote.retryable
        pooled, server_info = session.is_pooled, session.server_info
        try:
            reply = await session.execute(statements.COMMIT_ONE_PHASE, self._commit_timeout)
        finally:
            await self._reset_and_release(session)
        match classify_commit(reply):
            case ResponseClass.DONE:
                if reply.replication_unconfirmed:
                    votes.log_unconfirmed(self._name, self.xid)
                    await confirm_commit(completer, self._name, self.xid, server_info)
                return Verdict.COMMIT, "", False
            case ResponseClass.IN_DOUBT:
                lost = f"{self._name} was lost at the commit ({reply})"
                return await resolve_lost_commit(
                    completer, self.xid, state, server_info, lost, pooled=pooled
                )
        vote = votes.no_vote(self._name, self.xid, reply)
        rejected_by_only_server = state.foreign_servers == 1 and is_foreign_rejection(reply)
        if state.has_foreign_writes and not (
            rejected_by_only_server or is_deferred_rejection(reply)
        ):
            raise DatabaseUnavailable(f"{vote.reason}, and {votes.FOREIGN_WRITES_WARNING}")
        return Verdict.ABORT, vote.reason, vote.retryable

    async def roll_back(self) -> None:
        """Send ROLLBACK if the session is idle; otherwise close it, which also rolls back."""
        session = self._take_session()
        if session is not None:
            await self._reset_and_release(session)

    def abandon(self, reason: str) -> None:
        """Close the session immediately; the server rolls back unprepared work."""
        self._ended = True
        if self.managed is not None:
            self.managed.abandon(reason)
        self._release_session()

    @property
    def _commit_timeout(self) -> float:
        """Seconds to wait for COMMIT or PREPARE. The deadline itself is enforced elsewhere."""
        return max(self._terms.deadline - self._terms.loop.time() + 1.0, RESPONSE_TIMEOUT)

    async def _take_committable_session(self) -> ServerConnection:
        """Invalidate the user's connection and return its session.

        Raises:
            BranchRejected: The branch cannot commit and has been rolled back.
        """
        managed = self.managed
        session = self._take_session()
        if session is None or managed is None:
            failure = managed.failure if managed is not None else self._begin_error
            raise votes.BranchRejected(
                failure or f"the connection to {self._name} was lost",
                retryable=not failure or managed is None or managed.failure_is_retryable,
            )
        status = session.pgconn.transaction_status
        rejection = None
        if managed.rollback_reason:
            log_reason = votes.RAW_COMMIT if managed.has_raw_end else votes.STATEMENT_FAILED
            rejection = votes.BranchRejected(
                managed.rollback_reason, log_reason, retryable=managed.failure_is_retryable
            )
        elif status == TransactionStatus.INERROR:
            rejection = votes.BranchRejected(
                f"a statement on {self._name} failed and the error was swallowed: "
                f"{managed.failure}",
                retryable=managed.failure_is_retryable,
            )
        if rejection is not None:
            await self._reset_and_release(session)
            raise rejection
        return session

    async def _run_precommit_check(
        self,
        session: ServerConnection,
        first: bytes = b"",
        *,
        expects_prepare: bool = False,
        keeps_role: bool = False,
    ) -> PrecommitState:
        """Run the SQL `first`, then check that the branch can commit and make it ready.

        Raises:
            BranchRejected: The branch cannot commit and has been rolled back.
        """
        try:
            state = await self._checker.check(
                session,
                self._terms,
                b"" if keeps_role else self._leave_role(session),
                is_called=self._is_called,
                timeout=self._commit_timeout,
                first=first,
                expects_prepare=expects_prepare,
            )
            self._session = session
        except BaseException:
            await self._reset_and_release(session)
            raise
        return state

    def _take_session(self) -> ServerConnection | None:
        """Invalidate the user's connection and return its session, or None if it is unusable.

        A session that is busy or lost is closed.
        """
        self._ended = True
        session, managed = self._session, self.managed
        if session is None or managed is None:
            return None
        if managed.end(TRANSACTION_OVER):
            return session
        if managed.is_lost:
            managed.abandon("the connection was lost")
        else:
            managed.failure = (
                f"a statement was still running on {self._name} when its transaction ended: wait "
                "for every task and thread that uses the connection before the function returns"
            )
            managed.abandon("a statement was still running on it when its transaction ended")
        self._release_session()
        return None

    async def _reset_and_release(self, session: ServerConnection) -> None:
        """End any transaction, reset the session and release it. It is closed if that fails."""
        self._session = session
        status = session.pgconn.transaction_status
        try:
            if session.is_connected and status != TransactionStatus.IDLE:
                session.statement_cache.forget(session.raw)
                end = statements.COMMIT if session.is_pinned else statements.ROLLBACK
                if status == TransactionStatus.INTRANS and not session.is_pinned:
                    end = statements.CHECK_AND_ROLLBACK
                reply = await session.execute(end, ROLLBACK_TIMEOUT)
                if reply.rows == (("",),) and self.managed is not None:  # the marker is gone
                    self.managed.report_early_end()
                if session.reset_plan is None and session.is_clean:
                    await session.deallocate_for_owner(ROLLBACK_TIMEOUT)
            elif session.is_connected and session.needs_reset:  # the server has already rolled back
                await session.execute(statements.EMPTY_TRANSACTION, ROLLBACK_TIMEOUT)
        finally:
            self._release_session()
