"""The connection of a branch, from BEGIN until it returns to its owner, on each kind of driver.

With libpq, BEGIN usually travels with the user's first statement. It is sent immediately behind a
pooler, and on a psycopg connection that the application enlists itself, whose cursors and libpq
object it may already hold. An enlisted connection must log in as the participant's role, which has
to own the prepared branch.

Only psycopg has the *fast path*, which sends a request without creating a task (see
`FastPathParticipant`). With SQLAlchemy, asyncpg still checks and prepares a known writer in one
message.

An application may change its connection between branches, so each branch asks whether it can record
the decision. If it is expected to, that query travels with COMMIT.
"""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

import psycopg
from psycopg.pq import TransactionStatus

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.coordinator.model import LogLocation
from syncpoint.coordinator.runtime.scheduling import Mutex
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ..connection import capacity
from ..connection.driver import ConnectionState
from ..connection.driver_session import AnySession, DriverSession
from ..connection.psycopg_compat import begin_statement
from ..connection.reset import SessionResetPlan
from ..connection.server_connection import RESPONSE_TIMEOUT, ServerConnection
from ..managed.base import BranchContext
from ..managed.external import AnyManagedConnection
from ..managed.sync_connection import ManagedSyncConnection
from ..sql import statements, time_limits
from ..sql.responses import DatabaseUnavailable, PostgresReply, is_pooler_exhausted
from ..sql.statements import BeginOptions
from .completion import PostgresBranchCompleter
from .votes import RAW_COMMIT, STATEMENT_FAILED, BranchRejected, reject_reply

TRANSACTION_OVER = "its transaction is over"
IDLE_GRACE_SECONDS = 5.0
"""The time after its deadline in which a branch is left for its owner to end."""
ROLLBACK_TIMEOUT = 1.0

_DEFAULT_OPTIONS = BeginOptions()
_LOST = "the connection to {} was lost"
_SWALLOWED = "a statement on {} failed and the error was swallowed"
_STILL_RUNNING = (
    "a statement was still running on {} when its transaction ended: wait for every task and "
    "thread that uses the connection before the function returns"
)
_KEEP_CONNECTION = " (return a connection to its pool only after the transaction has ended)"


class BranchConnection(Protocol):
    """The operations on its connection that a branch needs to vote, commit and roll back."""

    @property
    def session(self) -> AnySession | None:
        """The session that takes protocol statements; None before BEGIN and after the release."""

    @property
    def login_role(self) -> bytes:
        """SQL that makes the session's login role the current role again."""

    @property
    def has_probably_written(self) -> bool:
        """True if a statement was seen to change rows."""

    @property
    def may_record_unchecked(self) -> bool:
        """True if the branch can probably record the decision, which needs no pre-commit check."""

    @property
    def running_statement(self) -> str | None:
        """The statement that the server is running; may be empty for one of the protocol."""

    def end(self) -> bool:
        """Reject further use by the user; return True if the branch can still be queried."""

    def end_if_unchanged(self) -> bool:
        """Like `end`, but return False unless `verified_log` holds and the branch is intact."""

    def end_for_commit(self) -> AnySession:
        """Like `end`, but return the session, or raise `BranchRejected` if it cannot commit."""

    def explain(self, rejection: BranchRejected) -> BranchRejected:
        """Return the rejection by a pre-commit check, with any cause that the driver knows."""

    async def reject_late_writes(self, *, has_cursors: bool) -> None:
        """Keep a read-only branch from writing until the decision, or raise `BranchRejected`."""

    async def release(self) -> None:
        """Roll back what is open, and return the session clean or closed. Idempotent."""

    def abandon(self, reason: str) -> None:
        """Close and return the session immediately; the server rolls back unprepared work."""


class SessionOwner(Protocol):
    """The owner of a libpq session: a pool, or the caller who enlisted it."""

    login_role: bytes
    defers_begin: bool
    """True if BEGIN may wait for the first statement."""

    def release(self, session: ServerConnection, /) -> None:
        """Take the session back, in whatever state it is."""

    async def replace(self, session: ServerConnection, /) -> ServerConnection:
        """Replace a dead session. If this raises, the caller must still release the dead one."""


class LibpqConnection:
    """The `BranchConnection` on psycopg. The user receives `managed`, a `connection_class`."""

    begin_timeout = RESPONSE_TIMEOUT
    """Seconds after which a session that has not confirmed BEGIN counts as dead."""

    def __init__(
        self,
        owner: SessionOwner,
        context: BranchContext,
        connection_class: type[AnyManagedConnection],
    ) -> None:
        self.owner = owner
        self.session: ServerConnection | None = None
        self.managed: AnyManagedConnection | None = None
        self._name = context.participant
        self._context = context
        self._connection_class = connection_class
        self._options = _DEFAULT_OPTIONS
        self._began_with_default_modes = False
        self._begin_error = ""
        self._unreachable_error: Callable[[Exception], TransactionAborted]
        self._ended = False

    async def begin(
        self,
        lock: Mutex,
        session: ServerConnection,
        options: BeginOptions,
        unreachable_error: Callable[[Exception], TransactionAborted] | None,
        pooler_deadline: float | None,
    ) -> AnyManagedConnection:
        """Implement `PostgresBranch.begin`; `lock` is the branch's."""
        self.session = session
        self._options = options
        try:
            session.statement_cache.forget_if_outdated(session.raw)
            if unreachable_error is not None and not (
                self._ended
                or session.is_pooled  # the response to BEGIN shows whether it has a backend
                or session.statement_cache.needs_deallocation
                or _is_readable(session)  # an idle session that has input is probably dead
            ):
                managed = self._create_connection(session)
                self._unreachable_error = unreachable_error
                managed.deferred_begin = self
                managed.has_begun = False
                del managed.pgconn  # from now on, a user who reads it causes BEGIN
                self.managed = managed  # last, because other threads may use it immediately
                return managed
            async with lock:
                self._check_not_ended()
                timeout = self.begin_timeout
                if pooler_deadline is not None:
                    timeout = max(pooler_deadline - self._context.loop.time(), 0.0)
                reply = await self._send_begin(session, timeout)
                if session.is_pooled and session.is_unresponsive:
                    raise TimeoutError("the pooler had no connection")
                if not reply.connected:
                    session = await self._replace(session)
                    reply = await self._send_begin(session, self.begin_timeout)
                self._check_begun(session, reply)
                self.managed = self._create_connection(session)
                return self.managed
        except BaseException:
            self.release_nowait()
            raise

    def take_begin_commands(self, now: float) -> list[bytes]:
        """Return the commands of a deferred BEGIN, which the caller sends. Thread-safe."""
        session = self.session
        if session is None:
            raise TransactionError(f"{self._name}: {TRANSACTION_OVER}")
        if session.reset_plan is None and session.server_info.uses_limit_locks:
            # In a pipeline, the limit lock cannot be tied to one transaction. It must be released.
            seconds = time_limits.limit_seconds(_idle_limit_ms(self._context.deadline - now))
            if seconds <= time_limits.MAX_LOCK_SECONDS:
                unlock = time_limits.release_limit_lock(self._context.xid.log, seconds)
                session.reset_plan = SessionResetPlan.from_unlock(unlock)
        session.needs_reset = session.reset_plan is not None
        return self._begin_sql(session, now).split(b"; ")

    async def begin_on_new_session(self) -> None:
        """Replace a session that did not confirm a deferred BEGIN. If this fails, vote no.

        Raises:
            TransactionAborted: The server is unreachable or rejected BEGIN.
            TransactionError: The branch was ended in the meantime.
        """
        self._check_not_ended()
        session = self.session
        managed = self.managed
        assert session is not None and managed is not None
        try:
            try:
                async with asyncio.timeout_at(self._context.deadline):
                    session = await self._replace(session)
                    self._check_not_ended()
                    reply = await self._send_begin(session, self.begin_timeout)
            except (psycopg.Error, DatabaseUnavailable, TimeoutError) as error:
                raise self._unreachable_error(error) from error
            self._check_begun(session, reply)
            session.channel.detach()  # the user's thread may poll the socket from now on
            managed.move_to(session)
        except BaseException as error:
            if isinstance(error, TransactionAborted):
                managed.failure = str(error)
                managed.failure_is_retryable = error.retryable
            self.release_nowait()
            raise

    async def _send_begin(self, session: ServerConnection, seconds: float) -> PostgresReply:
        """Send BEGIN, after dropping the prepared statements that are no longer valid."""
        if session.statement_cache.needs_deallocation:
            reply = await session.deallocate(seconds)
            if not reply.succeeded:
                return reply
        return await session.execute(self._begin_sql(session, self._context.loop.time()), seconds)

    def _check_begun(self, session: ServerConnection, reply: PostgresReply) -> None:
        if not reply.succeeded:
            self._begin_error = f"{self._name} did not begin: {reply}"
            is_full = is_pooler_exhausted(reply.message)
            if is_full:
                self._begin_error += f". Fix: {capacity.exhaustion_hint(reply.message)}"
            raise TransactionAborted(self._begin_error, retryable=is_full or reply.is_transient)
        self._check_not_ended()  # it may have ended during BEGIN
        session.needs_reset = session.reset_plan is not None

    def _create_connection(self, session: ServerConnection) -> AnyManagedConnection:
        managed = self._connection_class(session, self._context)
        if isinstance(managed, ManagedSyncConnection):
            session.channel.detach()  # the user's thread polls the socket from now on
        return managed

    def _check_not_ended(self) -> None:
        if self._ended:
            raise TransactionError(f"{self._name}: {TRANSACTION_OVER}")

    async def _replace(self, dead: ServerConnection) -> ServerConnection:
        self.session = None
        try:
            self.session = fresh = await self.owner.replace(dead)
        except BaseException:
            self.owner.release(dead)
            raise
        return fresh

    def _begin_sql(self, session: ServerConnection, now: float) -> bytes:
        begin = begin_statement(session.raw) if session.is_customized else "BEGIN"
        self._began_with_default_modes = begin == "BEGIN"
        limit_ms = _idle_limit_ms(self._context.deadline - now)
        plan = session.reset_plan
        # A pooler may pass the backend on before the reset.
        will_reset = plan is not None and plan.releases_limit_locks and not session.is_pooled
        return self._options.statement(
            begin, self._context.xid, session.server_info, limit_ms, will_reset=will_reset
        )

    @property
    def is_unused(self) -> bool:
        """True if the user has had the connection, but BEGIN was never sent."""
        return self.managed is not None and not self.managed.has_begun

    @property
    def has_default_modes(self) -> bool:
        """True if the transaction is known to have the session's default modes."""
        managed = self.managed
        is_unchanged = managed is not None and not managed.has_changed_modes
        return is_unchanged and self._began_with_default_modes

    @property
    def login_role(self) -> bytes:
        return self.owner.login_role

    @property
    def has_probably_written(self) -> bool:
        return self.managed is not None and self.managed.has_written

    @property
    def may_record_unchecked(self) -> bool:
        return self.has_probably_written and self.has_default_modes

    @property
    def running_statement(self) -> str | None:
        session = self.session
        managed = self.managed
        if session is None or session.pgconn.transaction_status != TransactionStatus.ACTIVE:
            return None
        try:
            if _is_readable(session):  # the response has arrived but is still unread
                return None
        except psycopg.OperationalError:
            pass  # the user's thread has just lost the socket
        text = "" if managed is None else managed.statement
        return text or ("" if self._ended else "a statement")

    def end_if_unchanged(self) -> bool:
        session = self.session
        if session is None or not (self.has_default_modes and self.end_if_committable()):
            return False
        # A session with input is probably dead. A query proves an abort, unlike a lost COMMIT.
        return not (session.is_external and _is_readable(session))

    def end_if_committable(self) -> bool:
        """Like `end`, for the fast path: return False unless the branch is idle and intact."""
        session = self.session
        managed = self.managed
        if (
            session is None
            or managed is None
            or managed.rollback_reason
            or session.pgconn.transaction_status != TransactionStatus.INTRANS
            or not managed.end(TRANSACTION_OVER)
        ):
            return False
        self._ended = True
        return True

    def end(self) -> bool:
        self._ended = True
        session = self.session
        managed = self.managed
        if session is None or managed is None:
            return False
        if managed.end(TRANSACTION_OVER):
            return managed.has_begun and session.is_connected
        if managed.is_lost:
            self.abandon("the connection was lost")
        else:
            managed.failure = _STILL_RUNNING.format(self._name)
            self.abandon("a statement was still running on it when its transaction ended")
        return False

    def end_for_commit(self) -> ServerConnection:
        self.end()
        session = self.session
        managed = self.managed
        if session is None or managed is None:
            failure = self._begin_error if managed is None else managed.failure
            retryable = not failure or managed is None or managed.failure_is_retryable
            raise BranchRejected(failure or _LOST.format(self._name), retryable=retryable)
        if managed.rollback_reason:
            log_reason = RAW_COMMIT if managed.has_raw_end else STATEMENT_FAILED
            retryable = managed.failure_is_retryable
            raise BranchRejected(managed.rollback_reason, log_reason, retryable=retryable)
        if session.pgconn.transaction_status == TransactionStatus.INERROR:
            reason = f"{_SWALLOWED.format(self._name)}: {managed.failure}"
            raise BranchRejected(reason, retryable=managed.failure_is_retryable)
        return session

    def explain(self, rejection: BranchRejected) -> BranchRejected:
        return rejection

    async def reject_late_writes(self, *, has_cursors: bool) -> None:
        """Do nothing: `managed` rejects every statement."""

    async def release(self) -> None:
        session = self.session
        if session is None or self.managed is None:  # a `begin` in progress releases it
            return
        status = session.pgconn.transaction_status
        try:
            if session.is_connected and status != TransactionStatus.IDLE:
                # Prepared statements may refer to objects that the rollback removes.
                session.statement_cache.forget(session.raw)
                end = statements.COMMIT if session.is_pinned else statements.ROLLBACK
                # The canary reveals a raw COMMIT, but a failed transaction cannot read it.
                if status == TransactionStatus.INTRANS and not session.is_pinned:
                    end = statements.CHECK_AND_ROLLBACK
                reply = await session.execute(end, ROLLBACK_TIMEOUT)
                if reply.rows == (("",),):  # the canary is gone
                    self.managed.report_early_end()
                if session.is_external and session.is_clean:
                    await session.deallocate_for_owner(ROLLBACK_TIMEOUT)
            elif session.is_connected and session.needs_reset:  # the server has already rolled back
                # The reset is sent only with a statement that ends a transaction.
                await session.execute(statements.EMPTY_TRANSACTION, ROLLBACK_TIMEOUT)
        finally:
            self.release_nowait()

    def release_nowait(self) -> None:
        """Return the session as it is. Its owner closes it unless it is clean."""
        session, self.session = self.session, None
        if session is not None:
            self.owner.release(session)

    def abandon(self, reason: str) -> None:
        self._ended = True
        if self.managed is not None:
            self.managed.abandon(reason)
        self.release_nowait()


class DriverConnection:
    """The `BranchConnection` on asyncpg or psycopg2. `completer` terminates a busy backend."""

    login_role = b"SET LOCAL ROLE NONE"
    may_record_unchecked = True  # the driver does not reveal the modes; the default ones allow it

    def __init__(
        self,
        session: DriverSession,
        transaction: RunningTransaction,
        completer: PostgresBranchCompleter,
    ) -> None:
        self.session: DriverSession | None = None
        self._session = session
        self._name = session.participant
        self._transaction = transaction
        self._completer = completer

    async def begin(
        self, lock: Mutex, context: BranchContext, options: BeginOptions, log: LogLocation | None
    ) -> None:
        """Implement `PostgresBranch.begin_on_driver`; `lock` is the branch's."""
        session = self._session

        def build(opening: str) -> bytes:
            limit_ms = _idle_limit_ms(context.seconds_left)
            return options.statement(opening, context.xid, session.server_info, limit_ms)

        async with lock:
            self._check_not_ended()
            self.session = session
            reply = await session.begin(build, log)
        if not reply.succeeded:
            reason = f"{self._name} did not begin: {reply}"
            session.found_dead = not reply.connected and not session.end_reason
            session.mark_rollback_only(reason, retryable=reply.is_transient)
            if session.found_dead:
                self._release_nowait()
            raise TransactionAborted(reason, retryable=reply.is_transient)
        self._check_not_ended()  # it may have ended during BEGIN

    def _check_not_ended(self) -> None:
        if self._session.end_reason:
            raise TransactionError(f"{self._name}: {TRANSACTION_OVER}")

    @property
    def has_probably_written(self) -> bool:
        return self._session.has_sent_write

    @property
    def running_statement(self) -> str | None:
        session = self.session
        if session is None:
            return None
        is_busy = session.driver.state is ConnectionState.BUSY
        return session.statement or ("a statement" if is_busy else None)

    def end(self) -> bool:
        session = self._session
        session.end_reason = session.end_reason or TRANSACTION_OVER
        return self.session is not None and session.driver.state is ConnectionState.IN_TRANSACTION

    def end_if_unchanged(self) -> bool:
        return not (self._session.rollback_reason or self._session.statement) and self.end()

    def end_for_commit(self) -> DriverSession:
        self.end()
        session = self.session
        if session is None:
            raise BranchRejected(_LOST.format(self._name), retryable=True)
        if session.rollback_reason:
            raise BranchRejected(session.rollback_reason, retryable=session.is_retryable)
        if session.closed:
            hint = _KEEP_CONNECTION if session.driver.is_async and not session.defers_guard else ""
            raise BranchRejected(_LOST.format(self._name) + hint, retryable=True)
        if session.driver.is_busy or session.is_running_own_statement:
            raise BranchRejected(_STILL_RUNNING.format(self._name))
        if session.driver.state is ConnectionState.IDLE:
            raise self._reject_early_end()
        return session

    def explain(self, rejection: BranchRejected) -> BranchRejected:
        if "another operation is in progress" in str(rejection):  # asyncpg has no state for that
            return BranchRejected(_STILL_RUNNING.format(self._name))
        if self._session.is_aborted:
            return BranchRejected(_SWALLOWED.format(self._name), rejection.log_reason)
        return self._reject_early_end() if rejection.log_reason == RAW_COMMIT else rejection

    def _reject_early_end(self) -> BranchRejected:
        """Explain that the user ended the branch, and whether writes may have escaped it."""
        session = self._session
        reason = f"{RAW_COMMIT} or by {session.driver.name} to {self._name}"
        if not session.guard:
            reason += ", where work that bypassed SQLAlchemy may have been committed"
        elif session.driver.was_reset:
            reason += ", and after its reset() any later statements may have been committed"
        elif session.is_pooled and not session.defers_guard:
            reason += ", and behind its pooler any later statements may have been committed"
        reason += ": leave the end to the transactional function"
        hint = "" if session.defers_guard else _KEEP_CONNECTION
        return BranchRejected(reason + hint, RAW_COMMIT)

    async def reject_late_writes(self, *, has_cursors: bool) -> None:
        # The guard is closed too, since it would hold back vacuum until the decision.
        read_only = b"" if has_cursors else statements.set_read_only(True)
        statement = self._session.without_guard(read_only)
        if statement and not (reply := await self._session.execute(statement)).succeeded:
            raise reject_reply(self._name, reply)

    async def release(self) -> None:
        session = self.session
        transaction = self._transaction
        if session is None:
            return
        # After a ROLLBACK, the statements of a function that still runs would escape the branch.
        may_continue = (transaction.blocking or session.is_pooled) and not transaction.is_left
        if transaction.is_callee and not session.defers_guard:
            # A call returns the connection to its owner even if the endpoint still runs.
            may_continue = transaction.is_interrupted or not transaction.is_left
        try:
            if may_continue or session.driver.state is ConnectionState.BUSY:
                session.close()
            elif session.driver.state is ConnectionState.IN_TRANSACTION:
                await session.execute(statements.ROLLBACK, ROLLBACK_TIMEOUT)
        finally:
            self._release_nowait()  # before the termination, for which the owner need not wait
        if session.needs_termination:  # a busy backend keeps its locks after its client is gone
            session.needs_termination = False
            info = session.server_info
            with suppress(TimeoutError, TransactionError, psycopg.Error):
                async with asyncio.timeout(ROLLBACK_TIMEOUT):
                    await self._completer.execute(
                        statements.terminate_process(info.process_id, info.backend_start_us)
                    )

    def _release_nowait(self) -> None:
        self.session = None
        self._session.release()

    def abandon(self, reason: str) -> None:
        self._session.end_reason = reason
        if self.session is not None:
            self.session.close()
            self._release_nowait()


def _idle_limit_ms(seconds_left: float) -> int:
    return int((max(seconds_left, 0.0) + IDLE_GRACE_SECONDS) * 1000)


def _is_readable(session: ServerConnection) -> bool:
    """Return True if the session's socket has unread input."""
    poller = select.poll()
    poller.register(session.pgconn.socket, select.POLLIN)
    return bool(poller.poll(0))
