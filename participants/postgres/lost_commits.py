"""Determine the outcome of a one-phase COMMIT whose response was lost.

The status of the branch's xid decides, if it had one. Two effects need care: a notification is
assigned an xid only at commit, and foreign servers commit before the local one.
"""

from __future__ import annotations

from syncpoint.coordinator.model import Verdict, Xid
from syncpoint.participants.postgres import statements, votes
from syncpoint.participants.postgres.connection import ServerConnection
from syncpoint.participants.postgres.finishing import Finisher
from syncpoint.participants.postgres.replication import UNCONFIRMED
from syncpoint.participants.postgres.replies import DatabaseUnavailable, Fate
from syncpoint.participants.postgres.statements import Examination, Greeting, VolatileXid


async def learn_commit(
    completer: Finisher,
    xid: Xid,
    state: Examination,
    session: Greeting,
    loss_message: str,
    *,
    pooled: bool,
) -> tuple[Verdict, str, bool]:
    """Return the result of `commit_one_phase`, retrying until the server responds.

    `loss_message` begins each error message, and `pooled` is True behind a pooler.

    Raises:
        DatabaseUnavailable: The outcome cannot be determined.
    """
    token = VolatileXid.of(state.xid8 or 0, session)
    if token.xid8:
        status = await _fate(completer, token, xid)
        if status is Fate.COMMITTED:
            return Verdict.COMMIT, "", False
        if status is Fate.UNPROVEN:
            raise DatabaseUnavailable(
                f"{loss_message}, and the server may have crashed or been replaced since, so xid "
                f"{token.xid8} may now belong to another transaction"
            )
        if status is not Fate.ABORTED:
            raise DatabaseUnavailable(
                f"{loss_message}, and the server no longer knows how transaction {token.xid8} ended"
            )
    if state.foreign_servers:
        raise DatabaseUnavailable(f"{loss_message}, and {votes.ELSEWHERE}")
    if token.xid8:
        return Verdict.ABORT, f"{loss_message} and rolled back", True
    # A pooler's backend finishes the statement and then serves other clients.
    if pooled or not await _is_without_effect(completer, token, xid, state, session):
        raise DatabaseUnavailable(f"{loss_message}, and may have sent a notification")
    return Verdict.ABORT, f"{loss_message}; nothing had been written", True


async def confirm_commit(completer: Finisher, name: str, xid: Xid, server: Greeting) -> None:
    """Wait until the synchronous standbys have a commit whose own wait was cancelled.

    Raises:
        DatabaseUnavailable: The server crashed or was replaced first; the outcome is unknown.
    """
    token = VolatileXid.of(0, server)

    async def ask(connection: ServerConnection) -> bool:
        if not token.is_valid_on(connection.greeting):
            return False
        await completer.confirm_replication(connection)
        return True

    if not await completer.insist(token, xid, ask):
        raise DatabaseUnavailable(
            f"{name}: {UNCONFIRMED}, and the server may have crashed or been replaced since"
        )


async def _fate(completer: Finisher, token: VolatileXid, xid: Xid) -> Fate:
    """Return the final status of an xid, or UNKNOWN, for example after a promotion.

    A backend that is still in the transaction is terminated: it may never notice that its client is
    gone.
    """

    async def ask(connection: ServerConnection) -> Fate | None:
        if connection.greeting.timeline != token.timeline:
            return Fate.UNKNOWN
        status = await completer.fate(connection, token)
        if status is Fate.COMMITTED:
            await completer.confirm_replication(connection)
        if status is not Fate.IN_PROGRESS:
            return status
        await connection.ask(statements.terminate_session_of(token.xid8, connection.greeting))
        return None

    return await completer.insist(token, xid, ask)


async def _is_without_effect(
    completer: Finisher, token: VolatileXid, xid: Xid, state: Examination, session: Greeting
) -> bool:
    """Terminate the backend, then return True if its COMMIT provably had no effect.

    Returns False if any transaction with a new xid has completed since, even another client's.
    """

    async def ask(connection: ServerConnection) -> bool | None:
        if not token.is_valid_on(connection.greeting):
            return False
        terminate = statements.terminate_process(session.process_id, session.process_began_us)
        reply = await connection.ask(terminate)
        if not reply.succeeded or reply.rows:
            return None
        reply = await connection.ask(statements.NUMBERS_END)
        return reply.rows == ((str(state.numbers_end),),) if reply.succeeded else None

    return await completer.insist(token, xid, ask)
