"""Pre-commit checks of a branch, and the contents of its gid and token.

The response table has its own test module.
"""

from __future__ import annotations

import asyncio

import psycopg
import pytest

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import FINISHED, Branch, Verdict, VoteKind
from syncpoint.coordinator.participant import ParticipantBinding
from syncpoint.participants.conformance import binding
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.participants.postgres.sql.responses import is_retryable
from syncpoint.participants.postgres.sql.statements import PostgresBranchToken
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.branches import BALANCE, UPDATE, open_branch, vote_after
from tests.support.servers.postgres import gids, new_database, query

PREPARED = VoteKind.PREPARED
ABORTED = VoteKind.ABORTED


def test_retryable_sqlstates() -> None:
    assert all(map(is_retryable, ("40001", "40P01", "53200", "55P03", "08006", "57P01")))
    assert not any(map(is_retryable, ("23505", "42P01", "0A000", "25P02", "")))


async def test_token_contains_xid_cluster_and_timeline(accounts: PostgreSQL, database: str) -> None:
    branch, vote = await vote_after(accounts, UPDATE)
    ((xid, system),) = query(
        database,
        "SELECT transaction::text::int, system_identifier FROM pg_prepared_xacts, "
        f"pg_control_system() WHERE gid = '{branch.xid}'",
    )
    token = PostgresBranchToken.decode(vote.token)
    assert token is not None and token.incarnation != 0
    assert token == PostgresBranchToken(int(str(xid)), int(str(system)), 1, token.incarnation)
    assert len(vote.token) <= 20
    await accounts.rollback(branch)


async def test_swallowed_error_votes_no_with_reason(accounts: PostgreSQL, database: str) -> None:
    async with open_branch(accounts) as (transaction, connection):
        await connection.execute(UPDATE.encode())
        with pytest.raises(psycopg.errors.CheckViolation):
            await connection.execute("UPDATE account SET balance = -1")
    vote = await accounts.prepare(transaction.branch.xid)
    assert vote.kind is ABORTED and not vote.retryable
    assert "swallowed" in vote.reason and "account_balance_check" in vote.reason
    assert gids(database) == [] and query(database, BALANCE) == [(100,)]


async def test_error_in_savepoint_allows_commit(accounts: PostgreSQL, database: str) -> None:
    async with open_branch(accounts) as (transaction, connection):
        await connection.execute(UPDATE.encode())
        with pytest.raises(psycopg.errors.CheckViolation):
            async with connection.transaction():
                await connection.execute("UPDATE account SET balance = -1")
    vote = await accounts.prepare(transaction.branch.xid)
    assert vote.kind is PREPARED
    await accounts.commit(Branch(transaction.branch.xid, "accounts", vote.token))
    assert query(database, BALANCE) == [(99,)]


@pytest.mark.parametrize(
    "raw",
    ["COMMIT", "ROLLBACK", "COMMIT; BEGIN", "COMMIT AND CHAIN", "ROLLBACK; BEGIN", "RESET ALL"],
)
async def test_raw_commit_votes_no(accounts: PostgreSQL, database: str, raw: str) -> None:
    async with open_branch(accounts) as (transaction, connection):
        await connection.execute(UPDATE.encode())
        connection.pgconn.exec_(raw.encode())  # `execute` would reject it
    vote = await accounts.prepare(transaction.branch.xid)
    assert vote.kind is ABORTED and "sent as text" in vote.reason and raw[:6] in vote.reason
    assert gids(database) == []


async def test_raw_commit_votes_no_in_one_phase_too(accounts: PostgreSQL, database: str) -> None:
    async with open_branch(accounts) as (transaction, connection):
        connection.pgconn.exec_(b"COMMIT; BEGIN")
        await connection.execute(UPDATE.encode())
    verdict, reason, _ = await accounts.commit_one_phase(transaction.branch)
    assert verdict is Verdict.ABORT and "sent as text" in reason
    assert query(database, BALANCE) == [(100,)]


async def test_serializable_reader_is_prepared(accounts: PostgreSQL, database: str) -> None:
    branch, vote = await vote_after(
        accounts, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE READ ONLY", "SELECT * FROM account"
    )
    assert vote.kind is PREPARED and gids(database) == [str(branch.xid)]
    assert await accounts.commit(branch) == FINISHED
    assert gids(database) == []


async def test_read_only_branch_defers_notification_until_decision(
    accounts: PostgreSQL, database: str
) -> None:
    async with await psycopg.AsyncConnection.connect(database, autocommit=True) as listener:
        await listener.execute("LISTEN news")
        rolled_back, vote = await vote_after(accounts, "SELECT pg_notify('news', 'never')")
        assert vote.kind is VoteKind.READ_ONLY
        await accounts.rollback(rolled_back)
        branch, vote = await vote_after(accounts, "SELECT pg_notify('news', 'now')")
        assert vote.kind is VoteKind.READ_ONLY
        await listener.execute("SELECT 1")
        assert [notify async for notify in listener.notifies(timeout=0)] == []
        assert await accounts.commit(branch) == FINISHED
        payloads = [notify.payload async for notify in listener.notifies(timeout=5, stop_after=1)]
        assert payloads == ["now"]


async def test_completion_rejects_different_cluster(
    accounts: PostgreSQL, second_database: str
) -> None:
    branch, _ = await vote_after(accounts, UPDATE)
    manager = accounts._manager
    assert manager is not None
    elsewhere = PostgreSQL("accounts", second_database)
    await elsewhere.open(manager.binding)
    try:
        for end in (elsewhere.commit, elsewhere.rollback):
            with pytest.raises(ConfigurationError, match="another PostgreSQL cluster"):
                await end(branch)
    finally:
        await elsewhere.close()
    assert await accounts.commit(branch) == FINISHED


async def test_concurrent_commit_prepared_succeeds_once(
    accounts: PostgreSQL, database: str
) -> None:
    branch, _ = await vote_after(accounts, UPDATE)

    async def attempt() -> str:
        session = await psycopg.AsyncConnection.connect(database, autocommit=True)
        async with session:
            barrier.release()
            await go.wait()
            try:
                await session.execute(f"COMMIT PREPARED '{branch.xid}'".encode())
            except psycopg.Error as error:
                return str(error.sqlstate)
            return "done"

    go, barrier = asyncio.Event(), asyncio.Semaphore(0)
    tasks = [asyncio.create_task(attempt()) for _ in range(6)]
    for _ in tasks:
        await barrier.acquire()
    go.set()
    results = await asyncio.gather(*tasks)
    assert results.count("done") == 1
    assert set(results) <= {"done", "42704", "55000"}
    assert await accounts.commit(branch) == FINISHED
    assert query(database, BALANCE) == [(99,)]


async def test_recover_lists_only_the_branches_of_our_log_and_database(
    accounts: PostgreSQL, database: str
) -> None:
    branch, _ = await vote_after(accounts, UPDATE)
    query(database, "BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'somebody else'")
    other = PostgreSQL("accounts", database)
    await other.open(ParticipantBinding(branch.xid.log, branch.xid.member, "same log"))
    try:
        assert list(await other.recover()) == [Branch(branch.xid, "accounts")]
    finally:
        await other.close()
    query(database, "ROLLBACK PREPARED 'somebody else'")
    assert await accounts.rollback(branch) == FINISHED
    assert list(await accounts.recover()) == []


async def test_synchronous_commit_overrides_role_setting(
    postgres_server: EmbeddedServer,
) -> None:
    database = new_database(postgres_server)
    name = database.rpartition("/")[2]
    query(database, f"ALTER ROLE postgres IN DATABASE {name} SET synchronous_commit = off")
    participant = PostgreSQL("other", database)
    await participant.open(binding())
    try:
        async with open_branch(participant) as (transaction, connection):
            cursor = await connection.execute("SHOW synchronous_commit")
            assert await cursor.fetchone() == ("on",)
        await participant.rollback(transaction.branch)
    finally:
        await participant.close()
