"""The start of a branch: its session, the user's connection and BEGIN.

BEGIN is sent immediately behind a pooler, and on an enlisted connection, whose owner may already
hold its libpq object. An enlisted connection must log in as the participant's role, which has to
own the prepared branch.
"""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable
from typing import Any, Protocol

import psycopg

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.coordinator.model import (
    Xid,
)
from syncpoint.coordinator.runtime.mutex import Mutex

from ..connection import capacity
from ..connection.psycopg_objects import begin_statement
from ..connection.server_connection import RESPONSE_TIMEOUT, ServerConnection
from ..managed.async_connection import ManagedAsyncConnection
from ..managed.base import BranchContext
from ..managed.sync_connection import ManagedSyncConnection
from ..sql import statements
from ..sql.responses import DatabaseUnavailable, PostgresReply, is_pooler_exhausted, is_retryable

TRANSACTION_OVER = "its transaction is over"
# A read-only branch idles until the decision, which may come after the deadline.
IDLE_GRACE_SECONDS = 60.0
_DEFAULT_OPTIONS = statements.BeginOptions()

AnyManagedConnection = ManagedAsyncConnection[Any] | ManagedSyncConnection[Any]


class SessionOwner(Protocol):
    """The owner of a server session: a pool, or the caller who enlisted it."""

    login_role: bytes
    """SQL that makes the session's login role the current role again."""

    def release(self, session: ServerConnection, /) -> None:
        """Take the session back, in whatever state it is."""

    async def replace(self, session: ServerConnection, /) -> ServerConnection:
        """Replace a dead session. If this raises, the caller must still release the dead one."""


class BranchOpener:
    """The part of `PostgresBranch` that holds its session and sends BEGIN."""

    begin_timeout = RESPONSE_TIMEOUT
    """Seconds after which a session that has not confirmed BEGIN counts as dead."""

    def __init__(
        self,
        owner: SessionOwner,
        xid: Xid,
        terms: BranchContext,
        connection_class: type[AnyManagedConnection],
    ) -> None:
        self.xid = xid
        self.lock = Mutex()
        self.managed: AnyManagedConnection | None = None
        self.owner = owner
        self._name = terms.participant
        self._terms = terms
        self._connection_class = connection_class
        self._is_called = False
        self._has_default_modes = False
        """True if the branch began with the session's default transaction modes."""
        self._session: ServerConnection | None = None
        self._begin_options = _DEFAULT_OPTIONS
        self._begin_error = ""
        self._unreachable_error: Callable[[Exception], TransactionAborted]
        self._ended = False

    async def begin(
        self,
        session: ServerConnection,
        begin: statements.BeginOptions,
        unreachable_error: Callable[[Exception], TransactionAborted] | None = None,
        *,
        pooler_deadline: float | None = None,
    ) -> AnyManagedConnection:
        """Return the user's connection, after BEGIN unless that can be deferred.

        A dead session is replaced once. BEGIN is deferred only with `unreachable_error`, which
        explains a later failure to do that.

        Takes ownership of the session, even on failure. Connection errors propagate.

        Raises:
            TransactionAborted: The server rejected BEGIN.
            TransactionError: The branch was ended in the meantime.
            TimeoutError: A pooler had no server connection before `pooler_deadline`.
        """
        self._session, self._begin_options, self._is_called = session, begin, begin.is_called
        try:
            session.statement_cache.forget_if_outdated(session.raw)
            if unreachable_error is not None and not (
                self._ended
                or session.is_pooled  # the response to BEGIN shows whether it has a backend
                or session.statement_cache.needs_deallocation
                or is_readable(session)  # an idle session that has input is probably dead
            ):
                managed = self._create_connection(session)
                self._unreachable_error = unreachable_error
                managed.deferred_begin, managed.has_begun = self, False
                del managed.pgconn  # from now on, a user who reads it causes BEGIN
                return managed
            async with self.lock:
                self._check_not_ended()
                timeout = self.begin_timeout
                if pooler_deadline is not None:
                    timeout = max(pooler_deadline - self._terms.loop.time(), 0.0)
                reply = await self._send_begin(session, timeout)
                if session.is_pooled and session.is_unresponsive:
                    raise TimeoutError("the pooler had no connection")
                if not reply.connected:
                    session = await self._replace(session)
                    reply = await self._send_begin(session, self.begin_timeout)
                self._check_begun(session, reply)
                return self._create_connection(session)
        except BaseException:
            self._release_session()
            raise

    def take_begin_commands(self, now: float) -> list[bytes]:
        """Return the commands of a deferred BEGIN, which the caller sends. Thread-safe."""
        session = self._session
        if session is None:
            raise TransactionError(f"{self._name}: {TRANSACTION_OVER}")
        session.needs_reset = session.reset_plan is not None
        return self._begin_sql(session, now).split(b"; ")

    async def begin_on_new_session(self) -> None:
        """Replace a session that did not confirm a deferred BEGIN. If this fails, vote no.

        Raises:
            TransactionAborted: The server is unreachable or rejected BEGIN.
            TransactionError: The branch was ended in the meantime.
        """
        self._check_not_ended()
        session, managed = self._session, self.managed
        assert session is not None and managed is not None
        try:
            try:
                async with asyncio.timeout_at(self._terms.deadline):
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
                managed.failure, managed.failure_is_retryable = str(error), error.retryable
            self._release_session()
            raise

    async def _send_begin(self, session: ServerConnection, seconds: float) -> PostgresReply:
        """Send BEGIN, after dropping the prepared statements that are no longer valid."""
        if session.statement_cache.needs_deallocation:
            reply = await session.deallocate(seconds)
            if not reply.succeeded:
                return reply
        return await session.execute(self._begin_sql(session, self._terms.loop.time()), seconds)

    def _check_begun(self, session: ServerConnection, reply: PostgresReply) -> None:
        if not reply.succeeded:
            self._begin_error = f"{self._name} did not begin: {reply}"
            is_full = is_pooler_exhausted(reply.message)
            if is_full:
                self._begin_error += f". Fix: {capacity.exhaustion_hint(reply.message)}"
            raise TransactionAborted(
                self._begin_error,
                retryable=is_full or not reply.connected or is_retryable(reply.sqlstate),
            )
        self._check_not_ended()  # it may have ended during BEGIN
        session.needs_reset = session.reset_plan is not None

    def _create_connection(self, session: ServerConnection) -> AnyManagedConnection:
        self.managed = self._connection_class(session, self._terms)
        if isinstance(self.managed, ManagedSyncConnection):
            session.channel.detach()  # the user's thread polls the socket from now on
        return self.managed

    def _check_not_ended(self) -> None:
        if self._ended:
            raise TransactionError(f"{self._name}: {TRANSACTION_OVER}")

    async def _replace(self, dead: ServerConnection) -> ServerConnection:
        self._session = None
        try:
            self._session = fresh = await self.owner.replace(dead)
        except BaseException:
            self.owner.release(dead)
            raise
        return fresh

    def _begin_sql(self, session: ServerConnection, now: float) -> bytes:
        idle_limit_ms = int((max(self._terms.deadline - now, 0.0) + IDLE_GRACE_SECONDS) * 1000)
        with_modes = begin_statement(session.raw) if session.is_customized else "BEGIN"
        self._has_default_modes = with_modes == "BEGIN"
        return self._begin_options.statement(
            with_modes, self.xid, session.server_info, idle_limit_ms
        )

    @property
    def _is_unused(self) -> bool:
        """True if the user has had the connection, but BEGIN was never sent."""
        return self.managed is not None and not self.managed.has_begun

    def _release_session(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            self.owner.release(session)


def is_readable(session: ServerConnection) -> bool:
    """Return True if the session's socket has unread input."""
    poller = select.poll()
    poller.register(session.pgconn.socket, select.POLLIN)
    return bool(poller.poll(0))
