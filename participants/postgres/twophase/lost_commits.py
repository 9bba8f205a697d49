"""Determine the outcome of a one-phase COMMIT whose response was lost.

The status of the branch's xid decides, if it had one. Two effects need care: a notification is
assigned an xid only at commit, and foreign servers commit before the local one.

The function is retried only if it certainly had no effect. After a notification or work in a
foreign table the caller gets `OutcomeUnknown`, and also after mere reads if other sessions wrote to
the server in the meantime.

Without an xid, the abort is definite only if the session is gone and no xid has finished since.
With foreign tables, any result other than a known commit is unknown.

A crash, even of one backend, can reassign an xid that was not prepared. So `committed` counts only
if the server's start time and its statistics reset time, which crash recovery changes, are the same
as before. `aborted` counts regardless, because a commit that survived is not reported as aborted. A
pooler can switch servers between transactions, so the lookup checks the server in its own.
"""

from __future__ import annotations

from syncpoint.coordinator.model import Verdict, Xid

from ..connection.server_connection import ServerConnection
from ..sql import statements
from ..sql.replication import UNCONFIRMED
from ..sql.responses import DatabaseUnavailable, XactStatus
from ..sql.statements import PostgresServerInfo, PrecommitState, VolatileXid
from . import votes
from .completion import BranchCompleter


async def resolve_lost_commit(
    completer: BranchCompleter,
    xid: Xid,
    state: PrecommitState,
    session: PostgresServerInfo,
    loss_message: str,
    *,
    pooled: bool,
) -> tuple[Verdict, str, bool]:
    """Return the result of `commit_one_phase`, retrying until the server responds.

    `loss_message` begins each error message, and `pooled` is True behind a pooler.

    Raises:
        DatabaseUnavailable: The outcome cannot be determined.
    """
    token = VolatileXid.from_server(state.xid8 or 0, session)
    if token.xid8:
        status = await _await_xact_status(completer, token, xid)
        if status is XactStatus.COMMITTED:
            return Verdict.COMMIT, "", False
        if status is XactStatus.UNPROVEN:
            raise DatabaseUnavailable(
                f"{loss_message}, and the server may have crashed or been replaced since, so xid "
                f"{token.xid8} may now belong to another transaction"
            )
        if status is not XactStatus.ABORTED:
            raise DatabaseUnavailable(
                f"{loss_message}, and the server no longer knows how transaction {token.xid8} ended"
            )
    if state.foreign_servers:
        raise DatabaseUnavailable(f"{loss_message}, and {votes.FOREIGN_WRITES_WARNING}")
    if token.xid8:
        return Verdict.ABORT, f"{loss_message} and rolled back", True
    # A pooler's backend finishes the statement and then serves other clients.
    if pooled or not await _had_no_effect(completer, token, xid, state, session):
        raise DatabaseUnavailable(f"{loss_message}, and may have sent a notification")
    return Verdict.ABORT, f"{loss_message}; nothing had been written", True


async def confirm_commit(
    completer: BranchCompleter, name: str, xid: Xid, server: PostgresServerInfo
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
            f"{name}: {UNCONFIRMED}, and the server may have crashed or been replaced since"
        )


async def _await_xact_status(
    completer: BranchCompleter, token: VolatileXid, xid: Xid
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
    completer: BranchCompleter,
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
        if not reply.succeeded or reply.rows:
            return None
        reply = await connection.execute(statements.SNAPSHOT_XMAX)
        return reply.rows == ((str(state.snapshot_xmax),),) if reply.succeeded else None

    return await completer.query_until_known(token, xid, ask)
