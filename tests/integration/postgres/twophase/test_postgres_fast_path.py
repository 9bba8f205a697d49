"""The fast path votes in one round trip: eligible branches and their votes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from importlib.metadata import version
from typing import Any

import psycopg
import pytest
from packaging.version import Version
from psycopg import AsyncConnection, Connection
from sqlalchemy import text

from syncpoint.coordinator.errors import TransactionAborted
from syncpoint.coordinator.model import FINISHED, Branch, VoteKind
from syncpoint.participants.conformance import binding
from syncpoint.participants.postgres.managed.base import BaseManagedConnection
from syncpoint.participants.postgres.sql.statements import PostgresBranchToken
from syncpoint.participants.postgres.twophase.slots import PreparedSlots
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.bank import BALANCES, GIVE, TAKE, Bank, blocking_bank
from tests.support.participants.postgres.branches import (
    UPDATE,
    interrupt_standby_wait,
    missing_standby,
    open_branch,
    run_in_branch,
)
from tests.support.participants.postgres.fast_path import (
    SET_LOCK_TIMEOUT,
    assert_participant_idle,
    other_role,
    record_fast_path_use,
    send_and_wait,
    vote_on_fast_path,
)
from tests.support.participants.postgres.pooler import pooled
from tests.support.servers.postgres import gids, query
from tests.support.waiting import until, until_blocking

NOTHING = "UPDATE account SET balance = 1 WHERE id = 'nobody'"
EXTRA = f"""
{SET_LOCK_TIMEOUT} DROP SCHEMA IF EXISTS extra CASCADE;
CREATE SCHEMA extra;
CREATE FUNCTION extra.write() RETURNS void LANGUAGE sql AS
    $$ UPDATE account SET balance = 1 WHERE id = 'bob' $$;
CREATE VIEW extra.shelf AS SELECT 1 AS n;
CREATE FUNCTION extra.ignore() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NEW; END $$;
CREATE TRIGGER ignore INSTEAD OF INSERT ON extra.shelf
    FOR EACH ROW EXECUTE FUNCTION extra.ignore();
"""


@pytest.fixture
def extra(database: str) -> Iterator[str]:
    """The database, with a function that writes and a view that swallows writes."""
    query(database, EXTRA)
    yield database
    query(database, f"{SET_LOCK_TIMEOUT} DROP SCHEMA extra CASCADE")


@pytest.fixture
def bank(database: str, second_database: str) -> Bank:
    return Bank((database, second_database))


def _idle_pids(participant: PostgreSQL) -> list[int]:
    assert participant._manager is not None
    return [connection.pgconn.backend_pid for connection in participant._manager.pool._idle]


# Eligible branches.


@pytest.mark.parametrize(
    ("statements", "goes", "kind"),
    [
        ([UPDATE], True, VoteKind.PREPARED),
        (["DELETE FROM account WHERE id = 'bob'", "SELECT 1"], True, VoteKind.PREPARED),
        (["INSERT INTO entry DEFAULT VALUES", NOTHING], True, VoteKind.PREPARED),
        (["SAVEPOINT a", UPDATE, "ROLLBACK TO SAVEPOINT a"], True, VoteKind.PREPARED),
        (["INSERT INTO extra.shelf VALUES (2)"], True, VoteKind.PREPARED),
        ([NOTHING], False, VoteKind.READ_ONLY),
        (["SELECT * FROM account FOR SHARE"], False, VoteKind.PREPARED),
        (["SELECT extra.write()"], False, VoteKind.PREPARED),
        (["CREATE TABLE extra.fresh (n int)"], False, VoteKind.PREPARED),
    ],
)
async def test_fast_path_requires_changed_rows(
    accounts: PostgreSQL, extra: str, statements: list[str], goes: bool, kind: VoteKind
) -> None:
    branch = await run_in_branch(accounts, *statements)
    vote = await vote_on_fast_path(accounts, branch)
    assert (vote is not None) == goes
    vote = vote or await accounts.prepare(branch.xid)
    assert vote.kind is kind, vote
    assert gids(extra) == ([str(branch.xid)] if kind is VoteKind.PREPARED else [])
    branch = Branch(branch.xid, "accounts", vote.token)
    send = accounts.commit_at_once(branch)
    assert (send is not None) == (kind is VoteKind.PREPARED)
    assert (
        await accounts.commit(branch) if send is None else await send_and_wait(send)
    ) == FINISHED
    assert gids(extra) == []
    assert_participant_idle(accounts)


async def _copy(connection: AsyncConnection[Any]) -> None:
    async with connection.cursor().copy("COPY entry (note) FROM STDIN") as copy:
        await copy.write("a\nb\n")


async def _pipeline(connection: AsyncConnection[Any]) -> None:
    async with connection.pipeline():
        await connection.execute(UPDATE.encode())
        await connection.execute("SELECT 1")
    await connection.execute(UPDATE.encode())


async def _server_cursor(connection: AsyncConnection[Any]) -> None:
    async with connection.cursor("named") as cursor:
        await cursor.execute("SELECT * FROM account")
        await cursor.fetchall()


async def _many(connection: AsyncConnection[Any]) -> None:
    await connection.cursor().executemany("UPDATE account SET balance = %s", [(1,), (2,)])


EXECUTEMANY_HAS_TAG = Version(version("psycopg")) >= Version("3.3.4")
"""Without a command tag, the server is asked whether the branch has written, as after COPY."""

WRITES: dict[str, tuple[bool, Callable[[AsyncConnection[Any]], Awaitable[None]]]] = {
    "copy": (False, _copy),
    "pipeline": (True, _pipeline),
    "cursor on the server": (False, _server_cursor),
    "executemany": (EXECUTEMANY_HAS_TAG, _many),
}


@pytest.mark.parametrize("how", WRITES)
async def test_fast_path_detects_writes_of_every_api(bank: Bank, how: str) -> None:
    is_fast, write = WRITES[how]
    async with bank.coordinator:
        with record_fast_path_use(bank.accounts) as fast_paths:
            async with bank.coordinator.transaction():
                connection = await bank.accounts.connection()
                await write(connection)
                assert (
                    isinstance(connection, BaseManagedConnection)
                    and connection.has_written == is_fast
                )
                await (await bank.ledger.connection()).execute(GIVE)
    assert fast_paths == [is_fast] and bank.nothing_is_prepared()


def _copy_blocking(connection: Connection[Any]) -> None:
    with connection.cursor().copy("COPY entry (note) FROM STDIN") as copy:
        copy.write("a\nb\n")


def _pipeline_blocking(connection: Connection[Any]) -> None:
    with connection.pipeline():
        connection.execute(UPDATE.encode())
        connection.execute("SELECT 1")
    connection.execute(UPDATE.encode())


def _server_cursor_blocking(connection: Connection[Any]) -> None:
    with connection.cursor("named") as cursor:
        cursor.execute("SELECT * FROM account").fetchall()


def _many_blocking(connection: Connection[Any]) -> None:
    connection.cursor().executemany("UPDATE account SET balance = %s", [(1,), (2,)])


def test_fast_path_detects_writes_of_every_sync_api(database: str, second_database: str) -> None:
    cases = (
        (False, _copy_blocking),
        (True, _pipeline_blocking),
        (False, _server_cursor_blocking),
        (EXECUTEMANY_HAS_TAG, _many_blocking),
    )
    with blocking_bank((database, second_database)) as bank:
        for is_fast, write in cases:
            with (
                record_fast_path_use(bank.accounts) as fast_paths,
                bank.coordinator.blocking.transaction(),
            ):
                connection = bank.accounts.blocking.connection()
                write(connection)
                assert (
                    isinstance(connection, BaseManagedConnection)
                    and connection.has_written == is_fast
                ), write
                bank.ledger.blocking.connection().execute(GIVE)
            assert fast_paths == [is_fast], write
        with (
            record_fast_path_use(bank.accounts) as fast_paths,
            bank.coordinator.blocking.transaction(),
        ):
            bank.accounts.blocking.session().execute(text(TAKE))
            bank.ledger.blocking.connection().execute(GIVE)
        assert fast_paths == [True]
        until_blocking(bank.nothing_is_prepared)


async def test_fast_path_supports_sqlalchemy_session(bank: Bank) -> None:
    async with bank.coordinator:
        with record_fast_path_use(bank.accounts) as fast_paths:
            async with bank.coordinator.transaction():
                await (await bank.accounts.session()).execute(text(TAKE))
                await (await bank.ledger.session()).execute(text(GIVE))
        assert fast_paths == [True] and bank.balances() == (99, 101)


@pytest.mark.usefixtures("no_periodic_sweeps")
async def test_reader_skips_fast_path_while_writer_uses_it(bank: Bank) -> None:
    """The reader uses the regular path, and its transaction ends with the decision."""
    async with bank.coordinator:
        with (
            record_fast_path_use(bank.accounts) as writer,
            record_fast_path_use(bank.ledger) as reader,
        ):
            async with bank.coordinator.transaction():
                await (await bank.accounts.connection()).execute(TAKE)
                await (await bank.ledger.connection()).execute(BALANCES)
        assert (writer, reader) == ([True], [False])
        assert bank.balances() == (99, 100) and bank.nothing_is_prepared()
        assert_participant_idle(bank.ledger)


async def test_fast_path_is_skipped_without_free_slot(accounts: PostgreSQL, database: str) -> None:
    assert accounts._manager is not None
    total = accounts._manager.slots.total
    accounts._manager.slots = PreparedSlots(total, sharers=lambda: total)  # a share of one slot
    first, second = (
        await run_in_branch(accounts, UPDATE),
        await run_in_branch(accounts, "DELETE FROM entry", GIVE),
    )
    vote = await vote_on_fast_path(accounts, first)
    assert vote is not None and vote.kind is VoteKind.PREPARED
    assert await vote_on_fast_path(accounts, second) is None
    waiting = asyncio.create_task(accounts.prepare(second.xid))
    await accounts.rollback(Branch(first.xid, "accounts", vote.token))
    assert (await waiting).kind is VoteKind.PREPARED
    assert gids(database) == [str(second.xid)]
    await accounts.rollback(second)
    assert_participant_idle(accounts)


async def assert_fast_path_is_skipped(url: str) -> None:
    """Assert that a branch at `url` is prepared by the regular path, after the pre-commit check."""
    participant = PostgreSQL("accounts", url, pool_size=1)
    await participant.open(binding())
    try:
        branch = await run_in_branch(participant, UPDATE)
        assert await vote_on_fast_path(participant, branch) is None
        assert (await participant.prepare(branch.xid)).kind is VoteKind.PREPARED
        assert await participant.rollback(branch) == FINISHED
    finally:
        await participant.close()


async def test_fast_path_is_skipped_behind_pooler(database: str) -> None:
    """A pooled backend must not be terminated: by then it may serve other clients."""
    async with pooled(database, "session") as url:
        await assert_fast_path_is_skipped(url)
    assert gids(database) == []


async def test_fast_path_is_skipped_when_backend_start_is_hidden(database: str) -> None:
    """Without the start time, the end of the preparing session cannot be verified."""
    with other_role(database) as url:
        query(database, "ALTER ROLE app SET role = 'tenant'")
        await assert_fast_path_is_skipped(url)


async def test_fast_commit_is_skipped_on_different_cluster(
    accounts: PostgreSQL, second_database: str
) -> None:
    branch = await run_in_branch(accounts, UPDATE)
    vote = await vote_on_fast_path(accounts, branch)
    assert accounts._manager is not None and vote is not None
    elsewhere = PostgreSQL("accounts", second_database)
    await elsewhere.open(accounts._manager.binding)
    try:
        assert elsewhere.commit_at_once(Branch(branch.xid, "accounts", vote.token)) is None
    finally:
        await elsewhere.close()
    assert await accounts.rollback(Branch(branch.xid, "accounts", vote.token)) == FINISHED


# Votes.


@pytest.mark.parametrize("statement", ["COMMIT; BEGIN", "COMMIT AND CHAIN", "ROLLBACK AND CHAIN"])
async def test_fast_path_detects_raw_transaction_end(
    accounts: PostgreSQL, database: str, statement: str
) -> None:
    async with open_branch(accounts) as (transaction, connection):
        await connection.execute(UPDATE.encode())
        connection.pgconn.exec_(statement.encode())  # `execute` would reject it
        await connection.execute(UPDATE.encode())
    branch = transaction.branch
    vote = await vote_on_fast_path(accounts, branch)
    assert vote is not None and vote.kind is VoteKind.ABORTED and "sent as text" in vote.reason
    assert await accounts.rollback(branch) == FINISHED
    assert gids(database) == []
    before = 100 if statement.startswith("ROLLBACK") else 99
    assert query(database, BALANCES)[0] == (before,)
    assert_participant_idle(accounts)


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("INSERT INTO entry (note) VALUES ('same'), ('same')", "duplicate key"),
        ("SELECT pg_notify('news', 'x')", "NOTIFY"),
    ],
)
async def test_fast_path_no_vote_has_reason_and_keeps_connection(
    accounts: PostgreSQL, database: str, statement: str, reason: str
) -> None:
    before = _idle_pids(accounts)
    branch = await run_in_branch(accounts, UPDATE, statement)
    vote = await vote_on_fast_path(accounts, branch)
    assert vote is not None and vote.kind is VoteKind.ABORTED and reason in vote.reason, vote
    assert gids(database) == [] and _idle_pids(accounts) == before
    assert await accounts.rollback(branch) == FINISHED
    assert_participant_idle(accounts)
    branch = await run_in_branch(accounts, UPDATE)
    assert await vote_on_fast_path(accounts, branch)
    assert await accounts.rollback(branch) == FINISHED


async def test_swallowed_error_skips_fast_path(accounts: PostgreSQL) -> None:
    branch = await _with_error(accounts)
    assert await vote_on_fast_path(accounts, branch) is None
    vote = await accounts.prepare(branch.xid)
    assert vote.kind is VoteKind.ABORTED and "division by zero" in vote.reason


async def _with_error(accounts: PostgreSQL) -> Branch:
    with pytest.raises(psycopg.errors.DivisionByZero):
        await run_in_branch(accounts, UPDATE, "SELECT 1 / 0")
    assert accounts._manager is not None
    (running,) = accounts._manager.branches.values()
    return Branch(running.xid, "accounts")


async def test_rollback_only_branch_skips_fast_path(accounts: PostgreSQL, database: str) -> None:
    """The server would prepare it."""
    async with open_branch(accounts) as (transaction, connection):
        await connection.execute(UPDATE.encode())
        assert isinstance(connection, BaseManagedConnection)
        connection.mark_rollback_only("half of it was forgotten")
    assert await vote_on_fast_path(accounts, transaction.branch) is None
    vote = await accounts.prepare(transaction.branch.xid)
    assert vote.kind is VoteKind.ABORTED and vote.reason == "half of it was forgotten"
    assert gids(database) == []


@pytest.mark.parametrize("how", ["SET", "SET LOCAL"])
async def test_fast_path_waits_for_standby_despite_user_settings(
    accounts: PostgreSQL, database: str, how: str
) -> None:
    quiet = f"{how} client_min_messages = error"
    branch = await run_in_branch(accounts, f"{how} synchronous_commit = local", quiet, UPDATE)
    async with missing_standby(database):
        voting = asyncio.create_task(vote_on_fast_path(accounts, branch))
        await interrupt_standby_wait(database)
        vote = await voting
        assert vote is not None and vote.kind is VoteKind.ABORTED and "standby" in vote.reason
        assert gids(database) == [str(branch.xid)]  # here, and nowhere else
        assert accounts._manager is not None
        in_doubt = accounts._manager.in_doubt[branch.id]
        assert isinstance(in_doubt, PostgresBranchToken)  # and no session, which serves others
    assert await accounts.rollback(branch) == FINISHED
    assert gids(database) == []
    assert_participant_idle(accounts)


@pytest.mark.usefixtures("no_periodic_sweeps")
async def test_no_vote_rolls_back_other_prepared_branch(bank: Bank) -> None:
    async with bank.coordinator:
        for _ in range(3):
            with pytest.raises(TransactionAborted, match="duplicate key"):
                async with bank.coordinator.transaction():
                    await (await bank.accounts.connection()).execute(TAKE)
                    ledger = await bank.ledger.connection()
                    await ledger.execute("INSERT INTO entry (note) VALUES ('x'), ('x')")
        assert bank.nothing_is_prepared() and bank.balances() == (100, 100)
        await until(lambda: not bank.coordinator._require_engine().drivers)
        for participant in (bank.accounts, bank.ledger):
            assert_participant_idle(participant)
