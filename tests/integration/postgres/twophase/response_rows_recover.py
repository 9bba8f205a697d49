"""Response table rows for recovery, which handles only branches of its own log and server."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import FINISHED, Branch, VoteKind
from syncpoint.participants.postgres.connection.pool import PostgresPool
from syncpoint.participants.postgres.connection.server_connection import ServerConnection
from syncpoint.participants.postgres.sql.statements import PostgresBranchToken
from syncpoint.participants.postgres.twophase.completion import PostgresBranchCompleter
from syncpoint.postgres import DatabaseUnavailable
from tests.support.participants.postgres.branches import UPDATE, retry_until_completed, vote_after
from tests.support.participants.postgres.reply_harness import ReplyHarness, ReplyTable
from tests.support.waiting import until

RECOVER = ReplyTable()


@RECOVER.row("the list: branches of our log, and of no other")
async def other_logs(harness: ReplyHarness) -> None:
    """The other branches belong to another log but use the same database and role."""
    async with harness.participant() as participant, harness.participant() as other:
        branch, vote = await vote_after(participant, UPDATE)
        assert vote.kind is VoteKind.PREPARED, vote
        assert list(await participant.recover()) == [Branch(branch.xid, "accounts")]
        assert list(await other.recover()) == []
        assert await participant.commit(branch) == FINISHED
        assert list(await participant.recover()) == []


@asynccontextmanager
async def turned_into_a_standby(harness: ReplyHarness) -> AsyncIterator[None]:
    """Run the server in recovery during the block, like a demoted primary."""
    server = harness.server
    signal_file = server._data / "standby.signal"
    server.stop()
    signal_file.touch(0o644)
    try:
        server.start()
        yield
    finally:
        server.stop()
        signal_file.unlink()
        server.start()


async def get_standby_error(recover: Callable[[], Awaitable[object]]) -> str:
    """Return the standby error, retrying until all connections from before the restart are gone."""

    async def attempt() -> str:
        try:
            return f"it is listed: {await recover()}"
        except DatabaseUnavailable as error:
            return str(error) if "is currently a standby" in str(error) else ""

    return str(await until(attempt))


@asynccontextmanager
async def completer_behind_pooler(harness: ReplyHarness) -> AsyncIterator[PostgresBranchCompleter]:
    """Yield a completer that skips the connection check, as if its pool predated the failover."""
    pool = PostgresPool(lambda: ServerConnection.open(harness.url), 1)
    try:
        yield PostgresBranchCompleter("accounts", pool, pool, 0, lambda branch: None)
    finally:
        pool.close()


@RECOVER.row("the list of a standby, which is empty whatever is prepared: an outage")
async def standby(harness: ReplyHarness) -> None:
    async with harness.participant() as participant:
        branch, vote = await vote_after(participant, UPDATE)
        assert vote.kind is VoteKind.PREPARED, vote
        async with turned_into_a_standby(harness), completer_behind_pooler(harness) as completer:
            assert "waiting for a primary" in await get_standby_error(participant.recover)
            message = await get_standby_error(lambda: completer.recover(branch.xid.log))
            assert "only its primary knows the prepared branches" in message
        assert await retry_until_completed(lambda: participant.commit(branch)) == FINISHED


@RECOVER.row("a branch of another server: slowly, and the fix is named")
async def other_server(harness: ReplyHarness) -> None:
    """Two servers may have branches of one name, after a restored backup for instance."""
    async with harness.participant() as participant:
        branch, _ = await vote_after(participant, UPDATE)
        token = PostgresBranchToken.decode(branch.token)
        assert token is not None
        elsewhere = PostgresBranchToken(
            token.xid8, token.system_identifier + 1, token.timeline
        ).encode()
        for end in (participant.commit, participant.rollback):
            with pytest.raises(ConfigurationError, match="another PostgreSQL cluster"):
                await end(Branch(branch.xid, "accounts", elsewhere))
            assert harness.is_prepared(branch)
        assert await participant.commit(branch) == FINISHED
