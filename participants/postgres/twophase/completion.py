"""Phase two: commit or roll back prepared branches of this or any other process.

Transactions can hold every connection of the user pool, and completion must never wait for them. It
borrows an idle connection from that pool if there is one, and otherwise uses a small pool of its
own.

A pooler may give all of its connections to transactions that wait for a branch's locks. Behind one,
the branch therefore pins the connection on which it was prepared, and the own pool is preferred.

To pin it, BEGIN follows PREPARE in the same message, and that empty transaction's COMMIT is sent
together with COMMIT PREPARED. A pooler reclaims a connection only between messages.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager, nullcontext
from functools import partial

import psycopg

from syncpoint.coordinator.errors import ConfigurationError, OutcomeUnknown, ProtocolError, one_line
from syncpoint.coordinator.model import (
    FINISHED,
    Branch,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    LogId,
    Verdict,
    Xid,
)
from syncpoint.coordinator.participant import SendRequest
from syncpoint.coordinator.runtime.log_setup import log_branch, retry_level
from syncpoint.coordinator.runtime.retry import Backoff
from syncpoint.coordinator.runtime.scheduling import get_deadline_timer

from ..connection.driver_session import AnySession
from ..connection.pool import PostgresPool
from ..connection.server_connection import RESPONSE_TIMEOUT, ServerConnection
from ..sql import statements, time_limits
from ..sql.incarnations import IncarnationTracker
from ..sql.responses import (
    INSUFFICIENT_PRIVILEGE,
    XID_IN_FUTURE,
    DatabaseUnavailable,
    PostgresReply,
    ResponseClass,
    XactStatus,
    classify_completion,
    is_configuration_error,
    is_login_rejected,
    parse_xact_status,
)
from ..sql.statements import (
    InDoubtPrepare,
    LastResourceToken,
    PostgresBranchToken,
    PostgresServerInfo,
    PrecommitState,
    VolatileXid,
)
from . import votes

logger = logging.getLogger("syncpoint.postgres")

COMPLETION_CONNECTIONS = 4
MAX_BACKOFF = 2.0
PIN_TIMEOUT = 10.0
"""Seconds after which a branch that still has no decision releases its pinned connection."""
_hazard = partial(BranchOutcome, BranchOutcomeKind.HEURISTIC_HAZARD)
_LOST_BATCH = 10_000
_LOST = (
    "SELECT x FROM unnest('{{{}}}'::xid8[]) AS x WHERE CASE "
    "WHEN x >= pg_snapshot_xmax(pg_current_snapshot()) THEN true "
    "ELSE pg_xact_status(x) = 'aborted' END"
)
RESTORED_EVIDENCE = (
    "the branch is not in the database any more: since it voted the server was replaced by an "
    "older copy of itself, such as a backup or a disk snapshot, which had not yet assigned xid "
    "{}. Anything committed after the copy was made is missing"
)
UNPROVEN_EVIDENCE = (
    "the branch is gone and pg_xact_status('{}') is committed, which proves nothing if the server "
    "was restored from a backup: it was started again since the vote, and was first reached after "
    "a later checkpoint. If it was only restarted, the branch is committed"
)


class PostgresBranchCompleter:
    """Completion and recovery of prepared branches in one database. Safe for concurrent tasks.

    Methods raise `DatabaseUnavailable` if the call should be retried soon, and `ConfigurationError`
    if an operator must act first. `accept_server` raises the same errors for a connection to the
    wrong server.
    """

    def __init__(
        self,
        name: str,
        user_pool: PostgresPool,
        own_pool: PostgresPool,
        system_identifier: int,
        on_complete: Callable[[BranchId], None],
        accept_server: Callable[[AnySession], None] = lambda connection: None,
    ) -> None:
        self._name = name
        self._user_pool = user_pool
        self._own_pool = own_pool
        self._pinned: dict[BranchId, ServerConnection] = {}
        self._in_flight: set[ServerConnection] = set()
        self._system_identifier = system_identifier
        self._on_complete = on_complete
        self._accept_server = accept_server
        self._hides_warnings = False
        """True once a session was seen in which COMMIT PREPARED needs a separate confirmation."""
        self._needs_login_role = False
        """True if the last branch belonged to the login role, and the sessions have another."""
        self._suspects_overdue = False
        self.incarnations = IncarnationTracker()
        self.slot_usage: tuple[int, int] | None = None
        """The server's used and total prepared-transaction slots at the last `recover`."""

    def close(self) -> None:
        self._own_pool.close()
        for branch in list(self._pinned):
            self._unpin(branch)
        for connection in self._in_flight:
            connection.close()  # its response is no longer awaited

    async def wait_closed(self) -> None:
        """Wait, after `close`, until the own pool has no task left on the event loop."""
        await self._own_pool.wait_closed()

    @property
    def pinned_count(self) -> int:
        """Number of connections pinned for prepared branches."""
        return len(self._pinned)

    def pin(self, branch: BranchId, connection: ServerConnection) -> None:
        """Reserve a connection of the user pool to complete a branch, up to `PIN_TIMEOUT`."""
        self._pinned[branch] = connection
        loop = asyncio.get_running_loop()
        deadline = loop.time() + PIN_TIMEOUT
        get_deadline_timer(loop).set(connection, deadline, partial(self._unpin, branch))

    def _unpin(self, branch: BranchId) -> None:
        if (connection := self._pinned.pop(branch, None)) is not None:
            self._user_pool.release(connection)

    async def commit(self, branch: Branch) -> BranchOutcome:
        """Send COMMIT PREPARED. If the branch is missing, look up the status of its xid."""
        token = PostgresBranchToken.decode(branch.token)
        if token is not None and not token.xid8:
            return FINISHED  # it wrote nothing, and its session is gone
        async with self._checkout(branch.id) as connection:
            self._check_cluster(connection, token)
            if token is not None:
                self.incarnations.record_prepared(token)
            statement = statements.commit_prepared(branch.xid)
            reply = await self._execute_as_owner(
                connection, branch.xid, statement, checks_settings=True
            )
            response = classify_completion(reply, "COMMIT PREPARED")
            if response is ResponseClass.GONE:
                # An earlier attempt may have committed it, but it may also have been rolled back by
                # hand, or lost in a restore or a promotion.
                await self.identify(connection)
                return await self._resolve_missing_on_commit(connection, token)
            self._raise_unless_done(response, reply, branch.xid)
            if reply.replication_unconfirmed:
                votes.log_unconfirmed(self._name, branch.xid)
            # The log purges finished decisions, and a standby may still have the branch prepared.
            if reply.replication_unconfirmed or not connection.reports_cancelled_wait:
                await self.confirm_replication(connection)
        return FINISHED

    async def _execute_as_owner(
        self,
        connection: ServerConnection,
        xid: Xid,
        statement: bytes,
        *,
        checks_settings: bool = False,
    ) -> PostgresReply:
        """Complete a branch, which only the role that prepared it may do.

        That is the login role even if `configure` has set another, unless the server assigns the
        other at login, or a deferred trigger has set a role within PREPARE.
        """
        preferred = self._needs_login_role
        attempts = (preferred, not preferred) if connection.set_role else (False,)
        for as_login_role in attempts:
            async with connection.use_login_role() if as_login_role else nullcontext():
                connection.checks_settings = checks_settings
                reply = await connection.execute(statement)
            if reply.sqlstate != INSUFFICIENT_PRIVILEGE:
                self._needs_login_role = as_login_role
                return reply
        if not connection.is_pooled:  # a pooler would pass the role on to other clients
            async with connection.use_login_role():
                if (await connection.execute(statements.become_owner(xid))).succeeded:
                    connection.checks_settings = checks_settings
                    reply = await connection.execute(statement)
        return reply

    async def identify(self, connection: AnySession) -> None:
        """Refresh the server info of a pooled connection, whose server can change at any time."""
        if connection.is_pooled:
            await connection.refresh_server_info()
            self._accept_server(connection)

    async def confirm_replication(self, connection: ServerConnection) -> None:
        """Wait until the synchronous standbys have all that is visible on the identified server."""
        reply = await connection.execute(
            statements.confirm(statements.same_server(connection.server_info))
        )
        if is_configuration_error(reply.sqlstate):
            raise ConfigurationError(
                f"{self._name} cannot confirm replication: {reply}. Fix: grant the role that right"
            )
        if not reply.succeeded:
            raise DatabaseUnavailable(f"{self._name}: {statements.UNCONFIRMED}: {reply}")
        if not reply.rows:  # a pooler has changed servers, which the next attempt must know
            await self.identify(connection)
        if reply.replication_unconfirmed or not reply.rows:
            raise DatabaseUnavailable(f"{self._name}: {statements.UNCONFIRMED}")

    def commit_nowait(self, branch: Branch) -> SendRequest | None:
        """Return a function that sends COMMIT PREPARED on an idle connection, or None.

        Its callback receives the outcome, or None if `commit` must investigate. On success this
        process's state for the branch is released.
        """
        token = PostgresBranchToken.decode(branch.token)
        if token is None or not token.xid8:
            return None
        # Only `commit` can use a pinned connection, wait for one, confirm replication separately,
        # report a wrong cluster or change the role.
        if self._user_pool.is_behind_pooler or not self._user_pool.has_idle or self._hides_warnings:
            return None
        if token.system_identifier != self._system_identifier or self._needs_login_role:
            return None
        self.incarnations.record_prepared(token)
        return partial(self._send_commit, branch)

    def _send_commit(
        self, branch: Branch, on_outcome: Callable[[BranchOutcome | None], None]
    ) -> None:
        connection = self._user_pool.acquire_idle()
        assert connection is not None, "commit_nowait has just seen an idle connection"
        self._in_flight.add(connection)

        def on_reply(reply: PostgresReply) -> None:
            self._in_flight.remove(connection)
            self._user_pool.release(connection)
            if reply.replication_unconfirmed:
                votes.log_unconfirmed(self._name, branch.xid)
            self._hides_warnings |= not connection.reports_cancelled_wait
            confirmed = connection.reports_cancelled_wait and not reply.replication_unconfirmed
            if confirmed and classify_completion(reply, "COMMIT PREPARED") is ResponseClass.DONE:
                self._on_complete(branch.xid.branch)
                on_outcome(FINISHED)
            else:
                on_outcome(None)

        connection.checks_settings = True
        connection.send(statements.commit_prepared(branch.xid), on_reply, RESPONSE_TIMEOUT)

    async def roll_back(self, branch: Branch, in_doubt: InDoubtPrepare | None) -> BranchOutcome:
        """Send ROLLBACK PREPARED. `in_doubt` is set if PREPARE or COMMIT got no response."""
        token = PostgresBranchToken.decode(branch.token)
        if token is None and isinstance(in_doubt, PostgresBranchToken):
            token = in_doubt
        # Without an xid it voted READ_ONLY or READY, which prepares nothing.
        if token is not None and not token.xid8:
            if isinstance(in_doubt, PostgresServerInfo) and in_doubt.backend_start_us:
                # Its COMMIT with the decision can only fail now, but the backend may hold locks.
                async with self._checkout(branch.id) as connection:
                    await self._terminate_session(connection, branch, in_doubt)
            return FINISHED
        async with self._checkout(branch.id) as connection:
            self._check_cluster(connection, token)
            # First, or the backend could still prepare the branch after it was found missing.
            if isinstance(in_doubt, PostgresServerInfo):
                await self._terminate_session(connection, branch, in_doubt)
            reply = await self._execute_as_owner(
                connection, branch.xid, statements.rollback_prepared(branch.xid)
            )
            response = classify_completion(reply, "ROLLBACK PREPARED")
            if response is ResponseClass.GONE:
                await self.identify(connection)
                if token is None:  # there is no xid whose status could show a commit
                    return FINISHED
                return await self._resolve_missing_on_rollback(connection, branch, token)
            self._raise_unless_done(response, reply, branch.xid)
        return FINISHED

    async def persist_xids(self, server: PostgresServerInfo, timeout: float) -> bool:
        """Make the xids that a server has assigned as durable as prepared ones; return success."""
        try:
            async with asyncio.timeout(timeout):
                reply = await self.execute(statements.persist_xids(statements.same_server(server)))
        except TimeoutError, DatabaseUnavailable, ConfigurationError:
            return False
        return (
            reply.succeeded
            and bool(reply.rows)
            and not reply.replication_unconfirmed
            and self.incarnations.current == server.incarnation
        )

    async def resolve_last_resource(self, branch: Branch, *, aborts: bool) -> Verdict:
        """Return how a last resource ended. With `aborts`, terminate it if it is still running.

        Raises:
            OutcomeUnknown: The server can no longer tell, so an operator must.
        """
        token = LastResourceToken.decode(branch.token)
        if token is None:
            raise ProtocolError(f"branch {branch.xid} has not voted as a last resource")
        async with self._checkout() as connection:
            await self.identify(connection)
            server = connection.server_info
            if server.system_identifier != token.system_identifier:
                raise _build_unknown_outcome(branch, "its url leads to another cluster now")
            status = await self.fetch_xact_status(connection, token.for_lookup())
            is_same_timeline = server.timeline == token.timeline
            if status is XactStatus.IN_PROGRESS:
                if aborts and is_same_timeline and server.incarnation == token.incarnation:
                    await connection.execute(statements.terminate_by_xid(token.xid8, server))
                raise DatabaseUnavailable(f"{self._name}: xid {token.xid8} is still in progress")
            if status is XactStatus.ABORTED:
                if token.has_foreign_servers:
                    raise _build_unknown_outcome(branch, votes.FOREIGN_WRITES_WARNING)
                return Verdict.ABORT
            may_be_reused = not is_same_timeline or self.incarnations.may_have_lost(token, server)
            if status is XactStatus.COMMITTED and not may_be_reused:
                await self.confirm_replication(connection)
                return Verdict.COMMIT
        cause = f"xid {token.xid8} proves nothing after a crash, promotion or restore"
        raise _build_unknown_outcome(branch, cause)

    async def query_until_known[T](
        self,
        token: PostgresBranchToken,
        xid: Xid,
        query: Callable[[ServerConnection], Awaitable[T | None]],
    ) -> T:
        """Retry `query` on the token's server, with backoff, until it returns a value."""
        backoff = Backoff(0.02, MAX_BACKOFF)
        attempt = 0
        while True:
            attempt += 1
            try:
                async with self._checkout() as connection:
                    await self.identify(connection)
                    self._check_cluster(connection, token)
                    result = await query(connection)
                    if result is not None:
                        return result
            except (DatabaseUnavailable, ConfigurationError) as error:
                message = (
                    "could not query {participant} for the outcome of its commit, attempt "
                    "{attempt}: {error}"
                )
                fields = {"attempt": attempt, "error": str(error)}
                log_branch(
                    logger, retry_level(attempt), self._name, xid, "retry", message, **fields
                )
            await asyncio.sleep(backoff.advance())

    async def find_lost(self, branches: Sequence[Branch]) -> Sequence[Branch]:
        """Return the committed branches of earlier timelines whose xid is unassigned or aborted.

        A lost xid that another transaction has reused and committed is not found.
        """
        async with self._checkout() as connection:
            await self.identify(connection)
            server = connection.server_info
            by_xid = {
                token.xid8: branch
                for branch in branches
                if (token := PostgresBranchToken.decode(branch.token)) is not None
                and token.xid8
                and token.system_identifier == server.system_identifier
                and token.timeline < server.timeline
            }
            xids = sorted(by_xid)
            lost = []
            for start in range(0, len(xids), _LOST_BATCH):
                batch = ",".join(map(str, xids[start : start + _LOST_BATCH]))
                reply = await connection.execute(_LOST.format(batch).encode())
                if not reply.succeeded:
                    raise DatabaseUnavailable(
                        f"could not look up transactions after a promotion: {reply}"
                    )
                lost += [by_xid[int(xid)] for (xid,) in reply.rows if xid]
            return lost

    async def recover(self, log: LogId) -> Collection[Branch]:
        """List a decision log's prepared branches in this database."""
        async with self._checkout() as connection:
            return await self.list_prepared(connection, log, checks_overdue=True)

    async def end_overdue_sessions(self, log: LogId) -> int:
        """Terminate the sessions of overdue branches, if `recover` suspects any, and count them."""
        if not self._suspects_overdue:
            return 0
        self._suspects_overdue = False
        reply = await self.execute(time_limits.find_overdue(log))
        if reply.succeeded and reply.rows:  # only then is the right to terminate needed
            reply = await self.execute(time_limits.terminate_overdue(log))
        if reply.sqlstate == INSUFFICIENT_PRIVILEGE:
            raise ConfigurationError(f"{reply}. Fix: grant the role that right")
        if not reply.succeeded:
            raise DatabaseUnavailable(str(reply))
        return reply.rows.count(("t",))

    async def list_prepared(
        self, connection: ServerConnection, log: LogId, *, checks_overdue: bool = False
    ) -> Collection[Branch]:
        """Like `recover`, on the given connection."""
        await self.identify(connection)
        checks_age = checks_overdue and connection.server_info.allows_limit_locks
        queries = [statements.recover(log)]
        if self.slot_usage and not self.slot_usage[0]:  # the server is probably still idle
            queries.insert(0, statements.COUNT_PREPARED)
        for query in queries:
            message = time_limits.with_age_check(query) if checks_age else query
            reply = await connection.execute(message)
            if not reply.succeeded or reply.rows[0][:2] == ("f", "0"):
                break
        if not reply.succeeded:
            raise DatabaseUnavailable(
                f"could not list the prepared branches of {self._name}: {reply}"
            )
        (in_recovery, used, total), *rows = reply.rows
        # A standby's list is always empty, which would suggest that every branch is complete.
        if in_recovery == "t":
            raise DatabaseUnavailable(
                f"{self._name} is currently a standby: only its primary knows the prepared branches"
            )
        self.slot_usage = int(used or 0), int(total or 0)
        self._suspects_overdue |= (None, None, None) in rows
        xids = (Xid.parse(gid or "") for _, gid, _ in rows)
        return [Branch(xid, self._name) for xid in xids if xid is not None and xid.log == log]

    async def execute(self, statement: bytes) -> PostgresReply:
        """Run an idempotent statement in its own transaction, outside any branch."""
        for _ in range(3):  # a dead connection empties its pool, and there are two pools
            async with self._checkout() as connection:
                reply = await connection.execute(statement)
                if not connection.found_dead:
                    break
        return reply

    async def execute_once(self, statement: bytes) -> PostgresReply:
        """Like `execute`, for a statement that must not be repeated."""
        async with self._checkout() as connection:
            return await connection.execute(statement)

    async def _resolve_missing_on_commit(
        self, connection: ServerConnection, token: PostgresBranchToken | None
    ) -> BranchOutcome:
        if token is None:
            return _hazard(
                "the branch is gone and its xid was never recorded: another client may have "
                "committed it or rolled it back",
            )
        status = await self.fetch_xact_status(connection, token)
        evidence = f"pg_xact_status('{token.xid8}') is {status}"
        server = connection.server_info
        if server.timeline != token.timeline:
            return _hazard(
                f"the branch is gone; {evidence}, which proves nothing: the server was "
                f"promoted from timeline {token.timeline} to {server.timeline} since it voted"
            )
        match status:
            case XactStatus.LOST:
                return _hazard(RESTORED_EVIDENCE.format(token.xid8))
            case XactStatus.COMMITTED if self.incarnations.may_have_lost(token, server):
                return _hazard(UNPROVEN_EVIDENCE.format(token.xid8))
            case XactStatus.COMMITTED:
                # The session that committed it may have ended before a standby had the commit.
                await self.confirm_replication(connection)
                return FINISHED
            case XactStatus.ABORTED:
                return BranchOutcome(
                    BranchOutcomeKind.HEURISTIC_ROLLBACK,
                    f"the branch is gone and {evidence}: another client rolled it back",
                )
            case XactStatus.IN_PROGRESS:
                raise DatabaseUnavailable(f"{self._name}: {evidence}, though its branch is gone")
        return _hazard(
            f"the branch is gone and {evidence}: the server no longer knows how it ended"
        )

    async def _resolve_missing_on_rollback(
        self, connection: ServerConnection, branch: Branch, token: PostgresBranchToken
    ) -> BranchOutcome:
        status = await self.fetch_xact_status(connection, token)
        if connection.server_info.timeline != token.timeline:
            return FINISHED  # a promotion dropped it, and the xid may have been reused
        match status:
            case XactStatus.COMMITTED:
                return BranchOutcome(
                    BranchOutcomeKind.HEURISTIC_COMMIT,
                    f"the branch is gone and pg_xact_status('{token.xid8}') is committed: another "
                    "client committed it",
                )
            case XactStatus.IN_PROGRESS:
                # The backend is alive and its PREPARE may be in flight. Terminate it; the next
                # attempt finds the branch either prepared or gone.
                await connection.execute(
                    statements.terminate_by_xid(token.xid8, connection.server_info)
                )
                raise DatabaseUnavailable(
                    f"{self._name}: branch {branch.xid} is not prepared yet, and not ended either"
                )
        return FINISHED

    async def _terminate_session(
        self, connection: ServerConnection, branch: Branch, session: PostgresServerInfo
    ) -> None:
        """Terminate the backend of an unanswered PREPARE or COMMIT, which could still run it.

        Raises:
            DatabaseUnavailable: The backend still existed. The next attempt finds it gone.
        """
        statement = statements.terminate_process(session.process_id, session.backend_start_us)
        reply = await connection.execute(statement)
        if not reply.succeeded:
            raise DatabaseUnavailable(f"{self._name} was lost: {reply}")
        if reply.rows:
            raise DatabaseUnavailable(
                f"{self._name}: branch {branch.xid} is not prepared yet, and not ended either"
            )

    async def fetch_xact_status(
        self, connection: ServerConnection, token: PostgresBranchToken
    ) -> XactStatus:
        """Look up an xid on the server of the connection, which the caller has identified."""
        server = connection.server_info
        reply = await connection.execute(statements.xact_status(token.xid8, server))
        if not reply.connected:
            raise DatabaseUnavailable(f"{self._name} was lost: {reply}")
        if reply.succeeded and not reply.rows:
            raise DatabaseUnavailable(f"the pooler of {self._name} has changed servers")
        # A restored server assigns xids again, so its answer may concern another transaction.
        status = (
            XactStatus.LOST
            if self.incarnations.has_lost(token, server)
            else parse_xact_status(reply)
        )
        # A prepared xid is on disk and survives a crash. Any other may have been assigned again.
        if not isinstance(token, VolatileXid) or token.is_valid_on(server):
            return status
        # A commit that survived the crash is never reported as aborted or unassigned.
        if status is XactStatus.ABORTED:
            return status
        if (
            token.incarnation
            and token.incarnation == server.incarnation
            and reply.sqlstate == XID_IN_FUTURE
        ):
            return XactStatus.ABORTED
        if status is XactStatus.IN_PROGRESS and token.incarnation == server.incarnation:
            # It may be ours or another client's, so it is neither terminated nor ignored.
            raise DatabaseUnavailable(f"{self._name}: xid {token.xid8} is still in progress")
        return XactStatus.UNPROVEN

    def _raise_unless_done(self, response: ResponseClass, reply: PostgresReply, xid: Xid) -> None:
        if response is ResponseClass.DONE:
            return
        text = f"{self._name}, branch {xid}: {reply}"
        if response is ResponseClass.MISCONFIGURED:
            raise ConfigurationError(
                f"{text}. Connect to the branch's own database, as the user who prepared it or as "
                "a superuser"
            )
        if response is ResponseClass.UNEXPECTED:
            raise ProtocolError(f"{text}: unexpected response")
        raise DatabaseUnavailable(text)

    def _check_cluster(
        self, connection: ServerConnection, token: PostgresBranchToken | None
    ) -> None:
        """Reject another cluster, where the branch would seem gone and its xid mean nothing."""
        actual = connection.server_info.system_identifier
        if token is not None and token.system_identifier != actual:
            raise ConfigurationError(
                f"{self._name} is another PostgreSQL cluster (system identifier {actual}) than the "
                f"one that holds the branch ({token.system_identifier}): point its url there"
            )

    @asynccontextmanager
    async def _checkout(self, branch: BranchId | None = None) -> AsyncIterator[ServerConnection]:
        """Check out the branch's pinned connection, an idle one, or one from the own pool."""
        pool, connection = await self._acquire(branch)
        try:
            yield connection
        finally:
            pool.release(connection)

    async def _acquire(self, branch: BranchId | None) -> tuple[PostgresPool, ServerConnection]:
        loop = asyncio.get_running_loop()
        if branch is not None and (pinned := self._pinned.pop(branch, None)) is not None:
            get_deadline_timer(loop).clear(pinned)
            return self._user_pool, pinned
        pools = [self._user_pool, self._own_pool]
        if self._user_pool.is_behind_pooler:
            pools.reverse()  # keeps one own connection in use, so that it stays open
        for pool in pools:
            if (idle := pool.acquire_idle()) is not None:
                return pool, idle
        try:
            return self._own_pool, await self._own_pool.acquire(loop.time() + RESPONSE_TIMEOUT)
        except TimeoutError as error:
            raise DatabaseUnavailable(f"{self._name} does not respond") from error
        except psycopg.Error as error:
            text = f"{self._name} cannot be reached: {one_line(error)}"
            if is_login_rejected(str(error)):
                raise ConfigurationError(
                    f"{text}. Fix the role, the url or pg_hba.conf; the call will be retried"
                ) from error
            raise DatabaseUnavailable(text) from error


def _build_unknown_outcome(branch: Branch, cause: str) -> OutcomeUnknown:
    transaction = branch.xid.transaction
    return OutcomeUnknown(
        f"{branch.participant} cannot tell how its commit ended: {cause}. Check the data, then run "
        f"`syncpoint resolve {transaction}` with `--branch {branch.id}` and commit or rollback",
        transaction_id=transaction,
        recorded=False,
    )


async def resolve_lost_commit(
    completer: PostgresBranchCompleter,
    xid: Xid,
    state: PrecommitState,
    session: PostgresServerInfo,
    loss_message: str,
    *,
    pooled: bool,
) -> tuple[Verdict, str, bool]:
    """Return the result of `commit_one_phase`, retrying until the server responds.

    The status of the branch's xid decides, if it had one. Two effects need care: a notification is
    assigned an xid only at commit, and foreign servers commit before the local one.

    The function is retried only if it certainly had no effect. After a notification or work in a
    foreign table the caller gets `OutcomeUnknown`, and also after mere reads if other sessions
    wrote to the server in the meantime.

    Without an xid, the abort is definite only if the session is gone and no xid has finished since.
    With foreign tables, any result other than a known commit is unknown.

    A crash, even of one backend, can reassign an xid that was not prepared. So `committed` counts
    only if the server's start time and its statistics reset time, which crash recovery changes, are
    the same as before. `aborted` counts regardless, because a commit that survived is not reported
    as aborted. A pooler can switch servers between transactions, so the lookup checks the server in
    its own.

    `loss_message` begins each error message, and `pooled` is True behind a pooler.

    Raises:
        DatabaseUnavailable: The outcome cannot be determined.
    """
    token = VolatileXid.from_server(state.xid8 or 0, session)
    if token.xid8 and await has_committed(completer, token, xid, loss_message):
        return Verdict.COMMIT, "", False
    if state.foreign_servers:
        raise DatabaseUnavailable(f"{loss_message}, and {votes.FOREIGN_WRITES_WARNING}")
    if token.xid8:
        return Verdict.ABORT, f"{loss_message} and rolled back", True
    # A pooler's backend finishes the statement and then serves other clients.
    if pooled or not await _had_no_effect(completer, token, xid, state, session):
        raise DatabaseUnavailable(f"{loss_message}, and may have sent a notification")
    return Verdict.ABORT, f"{loss_message}; nothing had been written", True


async def has_committed(
    completer: PostgresBranchCompleter, token: VolatileXid, xid: Xid, failure_message: str
) -> bool:
    """Wait until a transaction has ended; return True if it committed, and False if it aborted.

    Raises:
        DatabaseUnavailable: The server cannot tell. The text begins with `failure_message`.
    """
    status = await _await_xact_status(completer, token, xid)
    if status is XactStatus.UNPROVEN:
        raise DatabaseUnavailable(
            f"{failure_message}, and the server may have crashed or been replaced since, so xid "
            f"{token.xid8} may now belong to another transaction"
        )
    if status not in (XactStatus.COMMITTED, XactStatus.ABORTED):
        raise DatabaseUnavailable(
            f"{failure_message}, and the server no longer knows how transaction {token.xid8} ended"
        )
    return status is XactStatus.COMMITTED


async def confirm_commit(
    completer: PostgresBranchCompleter, name: str, xid: Xid, server: PostgresServerInfo
) -> None:
    """Wait until the synchronous standbys have a commit whose own wait was cancelled.

    Raises:
        DatabaseUnavailable: The server crashed or was replaced first; the outcome is unknown.
    """
    token = VolatileXid.from_server(0, server)

    async def ask(connection: ServerConnection) -> bool:
        if not token.is_valid_on(connection.server_info):
            return False
        await completer.confirm_replication(connection)
        return True

    if not await completer.query_until_known(token, xid, ask):
        raise DatabaseUnavailable(
            f"{name}: {statements.UNCONFIRMED}, and the server may have crashed or been "
            "replaced since"
        )


async def _await_xact_status(
    completer: PostgresBranchCompleter, token: VolatileXid, xid: Xid
) -> XactStatus:
    """Return the final status of an xid, or UNKNOWN, for example after a promotion.

    A backend that is still in the transaction is terminated: it may never notice that its client is
    gone.
    """

    async def ask(connection: ServerConnection) -> XactStatus | None:
        if connection.server_info.timeline != token.timeline:
            return XactStatus.UNKNOWN
        status = await completer.fetch_xact_status(connection, token)
        if status is XactStatus.COMMITTED:
            await completer.confirm_replication(connection)
        if status is not XactStatus.IN_PROGRESS:
            return status
        await connection.execute(statements.terminate_by_xid(token.xid8, connection.server_info))
        return None

    return await completer.query_until_known(token, xid, ask)


async def _had_no_effect(
    completer: PostgresBranchCompleter,
    token: VolatileXid,
    xid: Xid,
    state: PrecommitState,
    session: PostgresServerInfo,
) -> bool:
    """Terminate the backend, then return True if its COMMIT provably had no effect.

    Returns False if any transaction with a new xid has completed since, even another client's.
    """

    async def ask(connection: ServerConnection) -> bool | None:
        if not token.is_valid_on(connection.server_info):
            return False
        terminate = statements.terminate_process(session.process_id, session.backend_start_us)
        reply = await connection.execute(terminate)
        # Termination only sends a signal. The backend can still commit until its row is gone.
        if not reply.succeeded or reply.rows:
            return None
        reply = await connection.execute(statements.SNAPSHOT_XMAX)
        return reply.rows == ((str(state.snapshot_xmax),),) if reply.succeeded else None

    return await completer.query_until_known(token, xid, ask)
