"""One open branch of a global transaction, from BEGIN to its vote or completion.

`begin` is called once. It is followed by `prepare` (and then perhaps `commit` or `roll_back`), by
`commit_one_phase`, or by `roll_back`. The first of these invalidates the user's connection
permanently. In every case the session either returns to its owner clean or is closed.
"""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from psycopg.pq import TransactionStatus

from syncpoint.coordinator.errors import ProtocolError, TransactionAborted, TransactionError
from syncpoint.coordinator.model import FINISHED, Ending, Home, Verdict, Vote, VoteKind, Write, Xid
from syncpoint.coordinator.participant import Send
from syncpoint.coordinator.runtime.mutex import Mutex
from syncpoint.participants.postgres import poolers, statements, votes
from syncpoint.participants.postgres.blocking_lease import BlockingLease
from syncpoint.participants.postgres.connection import ANSWER_SECONDS_MAX, ServerConnection
from syncpoint.participants.postgres.examining import Examiner
from syncpoint.participants.postgres.finishing import Finisher
from syncpoint.participants.postgres.lease import Lease
from syncpoint.participants.postgres.leased import Terms
from syncpoint.participants.postgres.lost_commits import confirm_commit, learn_commit
from syncpoint.participants.postgres.psycopg_objects import begin_statement
from syncpoint.participants.postgres.replies import (
    DatabaseUnavailable,
    Meaning,
    Reply,
    is_full_pooler,
    is_refusal_elsewhere,
    is_retryable,
    read_commit,
    read_prepare,
)
from syncpoint.participants.postgres.slots import Slots
from syncpoint.participants.postgres.statements import Examination, Greeting, InDoubt, VolatileXid

OVER = "its transaction is over"
# A read-only branch idles until the decision, which may come after the deadline.
IDLE_GRACE_SECONDS = 60.0
ROLLBACK_SECONDS_MAX = 1.0


AnyLease = Lease[Any] | BlockingLease[Any]
Voted = Callable[[Vote | Exception], None]


class SessionOwner(Protocol):
    """The owner of a server session: a pool, or the caller who enlisted it."""

    login_role: bytes
    """SQL that makes the session's login role the current role again."""

    def release(self, session: ServerConnection, /) -> None:
        """Take the session back, in whatever state it is."""

    async def replace(self, session: ServerConnection, /) -> ServerConnection:
        """Replace a dead session. If this raises, the caller must still release the dead one."""


class Work:
    """An open branch, bound to one event loop. `lock` serializes its state changes.

    The user receives the session wrapped in a `connection_class`, which is limited by `terms`.
    """

    def __init__(
        self,
        owner: SessionOwner,
        xid: Xid,
        terms: Terms,
        connection_class: type[AnyLease],
        checker: Examiner,
    ) -> None:
        self.xid = xid
        self.lock = Mutex()
        self.lease: AnyLease | None = None
        self.is_read_only = False
        self.in_doubt: InDoubt | None = None
        """Set while a PREPARE has no response; identifies what may still prepare the branch."""
        self.place: ServerConnection | None = None
        """A pooler connection reserved for completing the prepared branch, if one is needed. It
        must be returned to `owner` afterwards.
        """
        self.home = owner
        self._name = terms.participant
        self._terms = terms
        self._kind = connection_class
        self._examiner = checker
        self._is_called = False
        self._log_table = ""
        self._is_plain = False
        """True if the branch began with the session's default transaction modes."""
        self._session: ServerConnection | None = None
        self._begin_failed = ""
        self._has_cursors = False
        """True if WITH HOLD cursors are open; they may call writing functions at COMMIT."""
        self._ended = False
        self._leaving: asyncio.Task[None] | None = None

    async def begin(
        self, session: ServerConnection, begin: statements.Begin, deadline: float
    ) -> AnyLease:
        """Send BEGIN and return the user's connection. A dead session is replaced once.

        Takes ownership of the session, even on failure. Connection errors propagate.

        Raises:
            TransactionAborted: The server rejected BEGIN.
            TransactionError: The branch was ended in the meantime.
            TimeoutError: A pooler had no server connection before `deadline`.
        """
        self._session, self._is_called = session, begin.is_called
        try:
            if not self.lock.take():
                await self.lock.turn()
            try:
                self._refuse_if_ended()
                timeout = ANSWER_SECONDS_MAX
                if session.is_pooled:
                    timeout = max(deadline - self._terms.loop.time(), 0.0)
                reply = await self._send_begin(session, begin, timeout)
                if session.is_pooled and session.is_silent:
                    raise TimeoutError("the pooler had no connection")
                if not reply.connected:
                    session = await self._replace(session)
                    reply = await self._send_begin(session, begin, ANSWER_SECONDS_MAX)
                return self._begun(session, reply)
            finally:
                self.lock.give()
        except BaseException:
            self._give_back()
            raise

    async def _send_begin(
        self, session: ServerConnection, begin: statements.Begin, seconds: float
    ) -> Reply:
        """Send BEGIN, after dropping the prepared statements that are no longer valid."""
        session.statement_cache.forget_if_outdated(session.raw)
        if session.statement_cache.needs_deallocation:
            reply = await session.deallocate(seconds)
            if not reply.succeeded:
                return reply
        return await session.ask(self._beginning(session, begin), seconds)

    def _begun(self, session: ServerConnection, reply: Reply) -> AnyLease:
        if not reply.succeeded:
            self._begin_failed = f"{self._name} did not begin: {reply}"
            is_full = is_full_pooler(reply.message)
            if is_full:
                self._begin_failed += f". Fix: {poolers.more_room(reply.message)}"
            raise TransactionAborted(
                self._begin_failed,
                retryable=is_full or not reply.connected or is_retryable(reply.sqlstate),
            )
        self._refuse_if_ended()  # it may have ended during BEGIN
        self.lease = self._kind(session, self._terms)
        session.is_untidy = session.tidying is not None
        if isinstance(self.lease, BlockingLease):
            session.channel.detach()  # the user's thread polls the socket from now on
        return self.lease

    def _refuse_if_ended(self) -> None:
        if self._ended:
            raise TransactionError(f"{self._name}: {OVER}")

    async def _replace(self, dead: ServerConnection) -> ServerConnection:
        self._session = None
        try:
            self._session = fresh = await self.home.replace(dead)
        except BaseException:
            self.home.release(dead)
            raise
        return fresh

    @property
    def process_id(self) -> int:
        """The backend's process id, or 0 if there is no session or a pooler hides it."""
        session = self._session
        return 0 if session is None or session.is_pooled else session.greeting.process_id

    @property
    def at_work(self) -> tuple[ServerConnection, str] | None:
        """The session and the text of the statement that the server is running, if any."""
        session, managed = self._session, self.lease
        if session is None or session.pgconn.transaction_status != TransactionStatus.ACTIVE:
            return None
        poller = select.poll()
        poller.register(session.pgconn.socket, select.POLLIN)
        if poller.poll(0):  # the response has arrived but is still unread
            return None
        fallback_text = "COMMIT" if self._ended else "a statement"
        if self.in_doubt is not None:
            fallback_text = "PREPARE TRANSACTION"
        return session, (managed.statement if managed is not None else "") or fallback_text

    async def prepare(self, slots: Slots, log_location: Home | None = None) -> Vote:
        """Prepare the branch and return its vote.

        The branch stays open after a READ_ONLY vote, and after READY, which means that its commit
        can record the decision at `log_location`. Preparing takes a slot, which is released when
        the branch completes.

        Raises:
            DatabaseUnavailable: The response was lost; see `in_doubt`.
        """
        try:
            session = await self._take_sound()
            state = await self._examine(session)
            if state.xid8 is None and state.has_cursors and session.tidying is not None:
                # Only the owner of an enlisted session could still read these cursors later.
                state = await self._examine(session, first=statements.WORK_OFF_CURSORS)
        except votes.Refused as rejection:
            votes.refused(self._name, self.xid, rejection.logged)
            return rejection.vote
        if log_location is not None and await self._can_carry(session, log_location):
            self._log_table = log_location.table
            return Vote(VoteKind.READY, votes.token(0, session.greeting))
        if state.xid8 is None:
            self.is_read_only, self._has_cursors = True, state.has_cursors
            return Vote(VoteKind.READ_ONLY, votes.token(0, session.greeting))
        try:
            await slots.take(self.xid.branch, self._terms.waits_end)
        except TimeoutError as error:
            await self._leave(session)
            votes.refused(self._name, self.xid, str(error))
            return Vote(VoteKind.ABORTED, reason=f"{self._name}: {error}", retryable=True)
        except BaseException:
            await self._leave(session)
            raise
        self.in_doubt = VolatileXid.of(state.xid8, session.greeting)
        # Transactions that wait for this branch's locks may hold all other pooler connections.
        pin = session.is_pooled and session.tidying is not None and not self._is_called
        vote = None
        try:
            reply = await session.ask(statements.prepare(self.xid), self._patience, keeps_place=pin)
            vote = self._read_vote(reply, state, session.greeting)
            return vote
        finally:
            if session.has_place and vote is not None and vote.kind is VoteKind.PREPARED:
                self.place, self._session = session, None
            else:
                await self._leave(session)

    async def _can_carry(self, session: ServerConnection, log_location: Home) -> bool:
        server_info = session.greeting
        is_log_database = (
            server_info.life == log_location.life and server_info.identity == log_location.identity
        )
        if session.is_pooled or not log_location.life or not is_log_database:
            return False
        reply = await session.ask(statements.can_carry(log_location.may_write))
        can_record = reply.succeeded and set(reply.rows[0]) == {"t"}
        managed = self.lease
        if can_record and self._is_plain and managed is not None and not managed.has_set:
            session.carries = log_location
        return can_record

    def stay_at_once(self, home: Home) -> Vote | None:
        """Vote READY without a round trip if the branch is idle and its session was checked."""
        session, managed = self._session, self.lease
        if (
            session is None
            or managed is None
            or session.carries != home
            or not self._is_plain
            or managed.has_set
            or managed.condemned
            or self.lock.is_taken
            or session.pgconn.transaction_status != TransactionStatus.INTRANS
            or not managed.end(OVER)
        ):
            return None
        self._ended, self._log_table = True, home.table
        return Vote(VoteKind.READY, votes.token(0, session.greeting))

    async def commit_carrying(self, write: Write) -> Ending | Vote:
        """Commit and record the decision atomically; raise if the outcome is unknown."""
        session = self._take()
        if session is None:
            return Vote(VoteKind.ABORTED, reason=f"the connection to {self._name} was lost")
        self.in_doubt = session.greeting
        try:
            statement = statements.commit_carrying(self.xid, self.home.login_role, write)
            reply = await session.ask(statement, self._patience)
        finally:
            await self._leave(session)
        response = read_commit(reply)
        if response is Meaning.DONE and not reply.replication_unconfirmed:
            self.in_doubt = None
            return FINISHED
        if response is Meaning.NO:
            self.in_doubt, session.carries = None, None
            if reply.table == self._log_table:
                return Vote(VoteKind.ABORTED, reason=votes.changed(self._name), retryable=True)
            return votes.no(self._name, self.xid, reply)
        raise DatabaseUnavailable(f"{self._name} was lost at the commit ({reply})")

    def prepare_at_once(self, slots: Slots) -> Send | None:
        """Return a function that checks and prepares the branch in one round trip.

        Returns None unless the branch is idle, is known to have written and gets a slot; the user's
        connection may have been invalidated by then. A raw COMMIT is detected only after the
        PREPARE. The branch then votes no, and its rollback removes the prepared transaction.
        """
        session, managed = self._session, self.lease
        if (
            session is None
            or managed is None
            or self.lock.is_taken
            or not managed.has_written
            or managed.condemned
            or session.is_pooled
            or not session.greeting.process_began_us
            or session.pgconn.transaction_status != TransactionStatus.INTRANS
            or not managed.end(OVER)
            or not slots.try_take(self.xid.branch)
        ):
            return None
        self._ended = True
        return partial(self._send_prepare, session)

    def _send_prepare(self, session: ServerConnection, on_vote: Voted) -> None:
        self.in_doubt = session.greeting
        role, unlock = self.home.login_role, session.will_tidy_briefly()
        statement = statements.examine_and_prepare(self.xid, role, unlock=unlock)
        session.send(statement, partial(self._prepared, session, on_vote), self._patience)

    def _prepared(self, session: ServerConnection, on_vote: Voted, reply: Reply) -> None:
        result: Vote | Exception
        try:
            result = self._read_vote(reply, None, session.greeting)
        except TransactionError as error:
            result = error
        if not isinstance(result, Vote) or result.kind is not VoteKind.PREPARED:
            session.is_untidy = session.tidying is not None  # e.g. state left by a raw COMMIT
        if isinstance(self.in_doubt, Greeting):
            session.close()  # the rollback will terminate its backend, so it must not be reused
        if session.is_clean or not session.is_connected:
            self._give_back()
            on_vote(result)
            return

        async def leave() -> None:
            try:
                await self._leave(session)
            finally:
                on_vote(result)

        self._leaving = asyncio.get_running_loop().create_task(leave())

    def _read_vote(self, reply: Reply, state: Examination | None, server_info: Greeting) -> Vote:
        response = read_prepare(reply)
        if response is Meaning.NO:
            if not reply.replication_unconfirmed:
                self.in_doubt = None
            elif state is None:
                self.in_doubt = VolatileXid.of(
                    Examination.read_writer(reply).xid8 or 0, server_info
                )
            return votes.no(self._name, self.xid, reply)
        if response is Meaning.BUG:
            raise ProtocolError(f"{self._name} answered PREPARE of {self.xid}: {reply}")
        if response is not Meaning.DONE:
            raise DatabaseUnavailable(
                f"{self._name} was lost while it prepared branch {self.xid}: {reply}"
            )
        self.in_doubt = None
        state = state or Examination.read_writer(reply)
        if state.marker != str(self.xid):  # the rollback that follows removes the prepared branch
            votes.refused(self._name, self.xid, votes.RAW_COMMIT)
            return Vote(VoteKind.ABORTED, reason=votes.raw_commit(self._name))
        return Vote(VoteKind.PREPARED, votes.token(state.xid8 or 0, server_info))

    async def commit(self) -> Ending:
        """Commit a read-only branch after the decision, which sends its notifications."""
        session = self._take()
        if session is None:
            reply = Reply(connected=False)
            return votes.ended_unseen(self._name, self.xid, reply, has_cursors=self._has_cursors)
        try:
            reply = await session.ask(statements.COMMIT)
        finally:
            await self._leave(session)
        if read_commit(reply) is Meaning.DONE:
            return FINISHED
        return votes.ended_unseen(self._name, self.xid, reply, has_cursors=self._has_cursors)

    async def commit_one_phase(self, completer: Finisher) -> tuple[Verdict, str, bool]:
        """Commit without preparing. After a lost response, query the server for the outcome.

        Raises:
            DatabaseUnavailable: The outcome cannot be determined.
        """
        try:
            session = await self._take_sound()
            state = await self._examine(session)
        except votes.Refused as rejection:
            votes.refused(self._name, self.xid, rejection.logged)
            return Verdict.ABORT, rejection.vote.reason, rejection.vote.retryable
        pooled, server_info = session.is_pooled, session.greeting
        try:
            reply = await session.ask(statements.COMMIT_ONE_PHASE, self._patience)
        finally:
            await self._leave(session)
        match read_commit(reply):
            case Meaning.DONE:
                if reply.replication_unconfirmed:
                    votes.unconfirmed(self._name, self.xid)
                    await confirm_commit(completer, self._name, self.xid, server_info)
                return Verdict.COMMIT, "", False
            case Meaning.IN_DOUBT:
                lost = f"{self._name} was lost at the commit ({reply})"
                return await learn_commit(
                    completer, self.xid, state, server_info, lost, pooled=pooled
                )
        vote = votes.no(self._name, self.xid, reply)
        rejected_by_only_server = state.foreign_servers == 1 and is_refusal_elsewhere(reply)
        if state.writes_elsewhere and not rejected_by_only_server:
            raise DatabaseUnavailable(f"{vote.reason}, and {votes.ELSEWHERE}")
        return Verdict.ABORT, vote.reason, vote.retryable

    async def roll_back(self) -> None:
        """Send ROLLBACK if the session is idle; otherwise close it, which also rolls back."""
        session = self._take()
        if session is not None:
            await self._leave(session)

    def lose(self, reason: str) -> None:
        """Close the session immediately; the server rolls back unprepared work."""
        self._ended = True
        if self.lease is not None:
            self.lease.lose(reason)
        self._give_back()

    @property
    def _patience(self) -> float:
        """Seconds to wait for COMMIT or PREPARE. The deadline itself is enforced elsewhere."""
        return max(self._terms.seconds_left + 1.0, ANSWER_SECONDS_MAX)

    def _beginning(self, session: ServerConnection, begin: statements.Begin) -> bytes:
        idle_limit_ms = int((max(self._terms.seconds_left, 0.0) + IDLE_GRACE_SECONDS) * 1000)
        with_modes = begin_statement(session.raw)
        self._is_plain = with_modes == "BEGIN"
        return begin.statement(with_modes, self.xid, session.greeting, idle_limit_ms)

    async def _take_sound(self) -> ServerConnection:
        """Invalidate the user's connection and return its session.

        Raises:
            BranchRejected: The branch cannot commit and has been rolled back.
        """
        managed = self.lease
        session = self._take()
        if session is None or managed is None:
            failure = managed.failure if managed is not None else self._begin_failed
            raise votes.Refused(
                failure or f"the connection to {self._name} was lost",
                retryable=not failure or managed is None or managed.failure_is_retryable,
            )
        status = session.pgconn.transaction_status
        rejection = None
        if managed.condemned:
            rejection = votes.Refused(managed.condemned, retryable=managed.failure_is_retryable)
        elif status == TransactionStatus.INERROR:
            rejection = votes.Refused(
                f"a statement on {self._name} failed and the error was swallowed: "
                f"{managed.failure}",
                retryable=managed.failure_is_retryable,
            )
        elif status == TransactionStatus.IDLE:
            rejection = votes.Refused(votes.raw_commit(self._name), votes.RAW_COMMIT)
        if rejection is not None:
            await self._leave(session)
            raise rejection
        return session

    async def _examine(self, session: ServerConnection, first: bytes = b"") -> Examination:
        """Run the SQL `first`, then check that the branch can commit and make it ready.

        Raises:
            BranchRejected: The branch cannot commit and has been rolled back.
        """
        try:
            state = await self._examiner.examine(
                session,
                self._terms,
                self.home.login_role,
                is_called=self._is_called,
                patience=self._patience,
                first=first,
            )
            self._session = session
        except BaseException:
            await self._leave(session)
            raise
        return state

    def _take(self) -> ServerConnection | None:
        """Invalidate the user's connection and return its session, or None if it is unusable.

        A session that is busy or lost is closed.
        """
        self._ended = True
        session, managed = self._session, self.lease
        if session is None or managed is None:
            return None
        if managed.end(OVER):
            return session
        if managed.is_lost:
            managed.lose("the connection was lost")
        else:
            managed.failure = (
                f"a statement was still running on {self._name} when its transaction ended: wait "
                "for every task and thread that uses the connection before the function returns"
            )
            managed.lose("a statement was still running on it when its transaction ended")
        self._give_back()
        return None

    async def _leave(self, session: ServerConnection) -> None:
        """End any transaction, reset the session and release it. It is closed if that fails."""
        self._session = session
        status = session.pgconn.transaction_status
        try:
            if session.is_connected and status != TransactionStatus.IDLE:
                session.statement_cache.forget(session.raw)
                end = statements.COMMIT if session.has_place else statements.ROLLBACK
                await session.ask(end, ROLLBACK_SECONDS_MAX)
                if session.tidying is None and session.is_clean:
                    await session.deallocate_for_owner(ROLLBACK_SECONDS_MAX)
            elif session.is_connected and session.is_untidy:  # the server has already rolled back
                await session.ask(statements.NOTHING, ROLLBACK_SECONDS_MAX)
        finally:
            self._give_back()

    def _give_back(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            self.home.release(session)
