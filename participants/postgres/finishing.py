"""Phase two: commit or roll back prepared branches of this or any other process.

Transactions can hold every connection of the user pool, and completion must never wait for them. It
borrows an idle connection from that pool if there is one, and otherwise uses a small pool of its
own.

A pooler may give all of its connections to transactions that wait for a branch's locks. Behind one,
the branch therefore pins the connection on which it was prepared, and the own pool is preferred.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import TypeVar

import psycopg

from syncpoint.coordinator.errors import ConfigurationError, ProtocolError, one_line
from syncpoint.coordinator.model import FINISHED, Branch, BranchId, Ending, EndingKind, LogId, Xid
from syncpoint.coordinator.participant import Send
from syncpoint.coordinator.runtime.alarm import alarm_of
from syncpoint.coordinator.runtime.logs import log_branch, retry_level
from syncpoint.participants.postgres import promotion, replication, statements, votes
from syncpoint.participants.postgres.connection import ANSWER_SECONDS_MAX, ServerConnection
from syncpoint.participants.postgres.lives import Lives
from syncpoint.participants.postgres.pool import Pool
from syncpoint.participants.postgres.replies import (
    XID_IN_FUTURE,
    DatabaseUnavailable,
    Fate,
    Meaning,
    Reply,
    is_configuration,
    is_refusal,
    read_fate,
    read_finish,
)
from syncpoint.participants.postgres.statements import BranchToken, Greeting, InDoubt, VolatileXid

logger = logging.getLogger("syncpoint.postgres")

ASK_AGAIN_SECONDS_MAX = 2.0
PLACE_SECONDS_MAX = 10.0
"""Seconds after which a branch that still has no decision releases its pinned connection."""
_T = TypeVar("_T")
OLDER_COPY = (
    "the branch is not in the database any more: since it voted the server was replaced by an "
    "older copy of itself, such as a backup or a disk snapshot, which had not yet assigned xid "
    "{}. Anything committed after the copy was made is missing"
)
UNPROVEN = (
    "the branch is gone and pg_xact_status('{}') is committed, which proves nothing if the server "
    "was restored from a backup: it was started again since the vote, and was first reached after "
    "a later checkpoint. If it was only restarted, the branch is committed"
)


class Finisher:
    """Completion and recovery of prepared branches in one database. Safe for concurrent tasks.

    Methods raise `DatabaseUnavailable` if the call should be retried soon, and `ConfigurationError`
    if an operator must act first. `accept_server` raises the same errors for a connection to the
    wrong server.
    """

    def __init__(
        self,
        name: str,
        user_pool: Pool,
        own_pool: Pool,
        system_identifier: int,
        on_complete: Callable[[BranchId], None],
        accept_server: Callable[[ServerConnection], None] = lambda connection: None,
    ) -> None:
        self._name = name
        self._borrowed = user_pool
        self._own = own_pool
        self._places: dict[BranchId, ServerConnection] = {}
        self._sent_to: set[ServerConnection] = set()
        self._system_identifier = system_identifier
        self._forget = on_complete
        self._accept_server = accept_server
        self._hides_warnings = False
        """True once a session was seen in which COMMIT PREPARED needs a separate confirmation."""
        self.lives = Lives()
        self.slots_seen: tuple[int, int] | None = None
        """The server's used and total prepared-transaction slots at the last `recover`."""

    def close(self) -> None:
        self._own.close()
        for branch in list(self._places):
            self._leave_place(branch)
        for connection in self._sent_to:
            connection.close()  # its response is no longer awaited

    async def wait_closed(self) -> None:
        """Wait, after `close`, until the own pool has no task left on the event loop."""
        await self._own.wait_closed()

    @property
    def places(self) -> int:
        """Number of connections pinned for prepared branches."""
        return len(self._places)

    def keep_place(self, branch: BranchId, connection: ServerConnection) -> None:
        """Reserve a connection of the user pool to complete a branch, up to `PIN_TIMEOUT`."""
        self._places[branch] = connection
        loop = asyncio.get_running_loop()
        deadline = loop.time() + PLACE_SECONDS_MAX
        alarm_of(loop).set(connection, deadline, partial(self._leave_place, branch))

    def _leave_place(self, branch: BranchId) -> None:
        if (connection := self._places.pop(branch, None)) is not None:
            self._borrowed.release(connection)

    async def commit(self, branch: Branch) -> Ending:
        """Send COMMIT PREPARED. If the branch is missing, look up the status of its xid."""
        token = BranchToken.decode(branch.token)
        if token is not None and not token.xid8:
            return FINISHED  # it wrote nothing, and its session is gone
        async with self._connection(branch.id) as connection:
            self._check_cluster(connection, token)
            if token is not None:
                self.lives.promised(token)
            reply = await connection.commit_prepared(statements.commit_prepared(branch.xid))
            response = read_finish(reply, "COMMIT PREPARED")
            if response is Meaning.GONE:
                await self.identify(connection)
                return await self._gone_after_commit(connection, branch, token)
            self._raise_unless_done(response, reply, branch.xid)
            if reply.replication_unconfirmed:
                votes.unconfirmed(self._name, branch.xid)
            # The log forgets finished decisions, and a standby may still have the branch prepared.
            if reply.replication_unconfirmed or not connection.reports_cancelled_wait:
                await self.confirm_replication(connection)
        return FINISHED

    async def identify(self, connection: ServerConnection) -> None:
        """Refresh the server info of a pooled connection, whose server can change at any time."""
        if connection.is_pooled:
            await connection.refresh_greeting()
            self._accept_server(connection)

    async def confirm_replication(self, connection: ServerConnection) -> None:
        """Wait until the synchronous standbys have all that is visible on the identified server."""
        reply = await connection.ask(
            replication.confirm(statements.same_server(connection.greeting))
        )
        if is_configuration(reply.sqlstate):
            raise ConfigurationError(
                f"{self._name} cannot confirm replication: {reply}. Fix: grant the role that right"
            )
        if not reply.succeeded:
            raise DatabaseUnavailable(f"{self._name}: {replication.UNCONFIRMED}: {reply}")
        if not reply.rows:
            await self.identify(connection)
        if reply.replication_unconfirmed or not reply.rows:
            raise DatabaseUnavailable(f"{self._name}: {replication.UNCONFIRMED}")

    def commit_at_once(self, branch: Branch) -> Send | None:
        """Return a function that sends COMMIT PREPARED on an idle connection, or None.

        Its callback receives the outcome, or None if `commit` must investigate. On success this
        process's state for the branch is released.
        """
        token = BranchToken.decode(branch.token)
        if token is None or not token.xid8:
            return None
        if self._borrowed.is_lent or not self._borrowed.has_idle or self._hides_warnings:
            return None
        if token.system_identifier != self._system_identifier:
            return None
        self.lives.promised(token)
        return partial(self._send_commit, branch)

    def _send_commit(self, branch: Branch, on_outcome: Callable[[Ending | None], None]) -> None:
        connection = self._borrowed.acquire_idle()
        assert connection is not None, "commit_nowait has just seen an idle connection"
        self._sent_to.add(connection)

        def on_reply(reply: Reply) -> None:
            self._sent_to.remove(connection)
            self._borrowed.release(connection)
            if reply.replication_unconfirmed:
                votes.unconfirmed(self._name, branch.xid)
            self._hides_warnings |= not connection.reports_cancelled_wait
            confirmed = connection.reports_cancelled_wait and not reply.replication_unconfirmed
            if confirmed and read_finish(reply, "COMMIT PREPARED") is Meaning.DONE:
                self._forget(branch.id)
                on_outcome(FINISHED)
            else:
                on_outcome(None)

        connection.check_settings_after_next()
        connection.send(statements.commit_prepared(branch.xid), on_reply, ANSWER_SECONDS_MAX)

    async def roll_back(self, branch: Branch, in_doubt: InDoubt | None) -> Ending:
        """Send ROLLBACK PREPARED. `in_doubt` is set if the response to PREPARE was lost."""
        token = BranchToken.decode(branch.token)
        if token is None and isinstance(in_doubt, BranchToken):
            token = in_doubt
        if token is not None and not token.xid8:
            return FINISHED
        async with self._connection(branch.id) as connection:
            self._check_cluster(connection, token)
            if isinstance(in_doubt, Greeting):
                await self._end_session(connection, branch, in_doubt)
            reply = await connection.ask(statements.rollback_prepared(branch.xid))
            response = read_finish(reply, "ROLLBACK PREPARED")
            if response is Meaning.GONE:
                await self.identify(connection)
                if token is None:
                    return FINISHED
                return await self._gone_after_rollback(connection, branch, token)
            self._raise_unless_done(response, reply, branch.xid)
        return FINISHED

    async def insist(
        self,
        token: BranchToken,
        xid: Xid,
        query: Callable[[ServerConnection], Awaitable[_T | None]],
    ) -> _T:
        """Retry `query` on the token's server, with backoff, until it returns a value."""
        backoff, attempt = 0.02, 0
        while True:
            attempt += 1
            try:
                async with self._connection() as connection:
                    await self.identify(connection)
                    self._check_cluster(connection, token)
                    result = await query(connection)
                    if result is not None:
                        return result
            except (DatabaseUnavailable, ConfigurationError) as error:
                message = "could not query %s for the outcome of its commit, attempt %d: %s"
                fields = {"attempt": attempt, "error": str(error)}
                log_branch(
                    logger, retry_level(attempt), self._name, xid, "retry", message, **fields
                )
            await asyncio.sleep(backoff)
            backoff = min(backoff * 2, ASK_AGAIN_SECONDS_MAX)

    async def find_lost(self, branches: Sequence[Branch]) -> Sequence[Branch]:
        """Return the committed branches that the server's current timeline lacks."""
        async with self._connection() as connection:
            await self.identify(connection)
            return await promotion.find_lost(connection, branches)

    async def recover(self, log: LogId) -> Collection[Branch]:
        """List a decision log's prepared branches in this database."""
        async with self._connection() as connection:
            await self.identify(connection)
            reply = await connection.ask(statements.recover(log))
            if not reply.succeeded:
                raise DatabaseUnavailable(
                    f"could not list the prepared branches of {self._name}: {reply}"
                )
        (in_recovery, used, total), *rows = reply.rows
        if in_recovery == "t":
            raise DatabaseUnavailable(
                f"{self._name} is currently a standby: only its primary knows the prepared branches"
            )
        self.slots_seen = int(used or 0), int(total or 0)
        xids = (Xid.parse(gid or "") for _, gid, _ in rows)
        return [Branch(xid, self._name) for xid in xids if xid is not None and xid.log == log]

    async def ask(self, statement: bytes) -> Reply:
        """Run a statement in its own transaction, outside any branch."""
        async with self._connection() as connection:
            return await connection.ask(statement)

    async def _gone_after_commit(
        self, connection: ServerConnection, branch: Branch, token: BranchToken | None
    ) -> Ending:
        if token is None:
            return Ending(
                EndingKind.HEURISTIC_HAZARD,
                "the branch is gone and its xid was never recorded: another client may have "
                "committed it or rolled it back",
            )
        status = await self.fate(connection, token)
        evidence = f"pg_xact_status('{token.xid8}') is {status}"
        if connection.greeting.timeline != token.timeline:
            return Ending(
                EndingKind.HEURISTIC_HAZARD,
                f"the branch is gone; {evidence}, which proves nothing: the server was "
                "promoted from "
                f"timeline {token.timeline} to {connection.greeting.timeline} since it voted",
            )
        match status:
            case Fate.LOST:
                return Ending(EndingKind.HEURISTIC_HAZARD, OLDER_COPY.format(token.xid8))
            case Fate.COMMITTED if self.lives.may_have_lost(token, connection.greeting):
                return Ending(EndingKind.HEURISTIC_HAZARD, UNPROVEN.format(token.xid8))
            case Fate.COMMITTED:
                await self.confirm_replication(connection)
                return FINISHED
            case Fate.ABORTED:
                return Ending(
                    EndingKind.HEURISTIC_ROLLBACK,
                    f"the branch is gone and {evidence}: another client rolled it back",
                )
            case Fate.IN_PROGRESS:
                raise DatabaseUnavailable(f"{self._name}: {evidence}, though its branch is gone")
        return Ending(
            EndingKind.HEURISTIC_HAZARD,
            f"the branch is gone and {evidence}: the server no longer knows how it ended",
        )

    async def _gone_after_rollback(
        self, connection: ServerConnection, branch: Branch, token: BranchToken
    ) -> Ending:
        status = await self.fate(connection, token)
        if connection.greeting.timeline != token.timeline:
            return FINISHED  # a promotion dropped it, and the xid may have been reused
        match status:
            case Fate.COMMITTED:
                return Ending(
                    EndingKind.HEURISTIC_COMMIT,
                    f"the branch is gone and pg_xact_status('{token.xid8}') is committed: another "
                    "client committed it",
                )
            case Fate.IN_PROGRESS:
                # The backend is alive and its PREPARE may be in flight. Terminate it; the next
                # attempt finds the branch either prepared or gone.
                await connection.ask(
                    statements.terminate_session_of(token.xid8, connection.greeting)
                )
                raise DatabaseUnavailable(
                    f"{self._name}: branch {branch.xid} is not prepared yet, and not ended either"
                )
        return FINISHED

    async def _end_session(
        self, connection: ServerConnection, branch: Branch, session: Greeting
    ) -> None:
        """Terminate the backend that was sent PREPARE, which could otherwise still prepare.

        Raises:
            DatabaseUnavailable: The backend still existed. The next attempt finds it gone.
        """
        statement = statements.terminate_process(session.process_id, session.process_began_us)
        reply = await connection.ask(statement)
        if not reply.succeeded:
            raise DatabaseUnavailable(f"{self._name} was lost: {reply}")
        if reply.rows:
            raise DatabaseUnavailable(
                f"{self._name}: branch {branch.xid} is not prepared yet, and not ended either"
            )

    async def fate(self, connection: ServerConnection, token: BranchToken) -> Fate:
        """Look up an xid on the server of the connection, which the caller has identified."""
        server = connection.greeting
        reply = await connection.ask(statements.fate(token.xid8, server))
        if not reply.connected:
            raise DatabaseUnavailable(f"{self._name} was lost: {reply}")
        if reply.succeeded and not reply.rows:
            raise DatabaseUnavailable(f"the pooler of {self._name} has changed servers")
        status = Fate.LOST if self.lives.has_lost(token, server) else read_fate(reply)
        if not isinstance(token, VolatileXid) or token.is_valid_on(server):
            return status
        # A commit that survived the crash is never reported as aborted or unassigned.
        if status is Fate.ABORTED:
            return status
        if token.life and token.life == server.life and reply.sqlstate == XID_IN_FUTURE:
            return Fate.ABORTED
        if status is Fate.IN_PROGRESS and token.life == server.life:
            # It may be ours or another client's, so it is neither terminated nor ignored.
            raise DatabaseUnavailable(f"{self._name}: xid {token.xid8} is still in progress")
        return Fate.UNPROVEN

    def _raise_unless_done(self, response: Meaning, reply: Reply, xid: Xid) -> None:
        if response is Meaning.DONE:
            return
        text = f"{self._name}, branch {xid}: {reply}"
        if response is Meaning.SLOWLY:
            raise ConfigurationError(
                f"{text}. Connect to the branch's own database, as the user who prepared it or as "
                "a superuser"
            )
        if response is Meaning.BUG:
            raise ProtocolError(f"{text}: unexpected response")
        raise DatabaseUnavailable(text)

    def _check_cluster(self, connection: ServerConnection, token: BranchToken | None) -> None:
        actual = connection.greeting.system_identifier
        if token is not None and token.system_identifier != actual:
            raise ConfigurationError(
                f"{self._name} is another PostgreSQL cluster (system identifier {actual}) than the "
                f"one that holds the branch ({token.system_identifier}): point its url there"
            )

    def _connection(self, branch: BranchId | None = None) -> _Lent:
        """Check out the branch's pinned connection, an idle one, or one from the own pool."""
        pinned = self._places.pop(branch, None) if branch is not None else None
        if pinned is not None:
            alarm_of(asyncio.get_running_loop()).clear(pinned)
        return _Lent(self._name, self._borrowed, self._own, pinned)


class _Lent:
    """Async context manager that checks out a connection for completion."""

    __slots__ = ("_borrowed", "_connection", "_name", "_pool")

    def __init__(
        self, name: str, user_pool: Pool, own_pool: Pool, pinned: ServerConnection | None
    ) -> None:
        self._name = name
        self._borrowed = user_pool
        self._pool = own_pool if pinned is None else user_pool
        self._connection = pinned

    async def __aenter__(self) -> ServerConnection:
        if self._connection is None:
            pools = [self._borrowed, self._pool]
            if self._borrowed.is_lent:
                pools.reverse()  # keeps one own connection in use, so that it stays open
            for pool in pools:
                if (idle := pool.acquire_idle()) is not None:
                    self._pool, self._connection = pool, idle
                    return idle
            self._connection = await self._acquire()
        return self._connection

    async def __aexit__(self, *_: object) -> None:
        if self._connection is not None:
            self._pool.release(self._connection)

    async def _acquire(self) -> ServerConnection:
        deadline = asyncio.get_running_loop().time() + ANSWER_SECONDS_MAX
        try:
            return await self._pool.acquire(deadline)
        except TimeoutError as error:
            raise DatabaseUnavailable(f"{self._name} does not respond") from error
        except psycopg.Error as error:
            text = f"{self._name} cannot be reached: {one_line(error)}"
            if is_refusal(str(error)):
                raise ConfigurationError(
                    f"{text}. Fix the role, the url or pg_hba.conf; the call will be retried"
                ) from error
            raise DatabaseUnavailable(text) from error
