"""Response table rows for PREPARE TRANSACTION and for the one-phase COMMIT.

Each row makes a live server send a response and asserts how the participant handles it. Errors that
need a broken machine, such as a full disk, are raised by a deferred trigger: the protocol sees the
same response, an error on a live connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import psycopg
import pytest

from syncpoint.coordinator.errors import ProtocolError, TransactionAborted
from syncpoint.coordinator.model import FINISHED, Branch, Verdict, VoteKind
from syncpoint.participants.postgres.sql.responses import ResponseClass
from syncpoint.participants.postgres.twophase import branch as work
from syncpoint.postgres import DatabaseUnavailable, PostgreSQL
from tests.support.coordinator.log_records import recording
from tests.support.participants.postgres.branches import (
    UPDATE,
    interrupt_standby_wait,
    missing_standby,
    open_branch,
    retry_until_completed,
    sessions_waiting_for_standby,
    vote_after,
)
from tests.support.participants.postgres.branches import run_in_branch as begun
from tests.support.participants.postgres.confirmations import confirming
from tests.support.participants.postgres.reply_harness import SLOTS, ReplyHarness, ReplyTable
from tests.support.servers.postgres import query
from tests.support.servers.signals import kill_backend
from tests.support.waiting import until

PREPARE = ReplyTable()

INSERT = "INSERT INTO entry DEFAULT VALUES"
SERIALIZABLE = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"


async def assert_votes_no(
    harness: ReplyHarness, part: str, *statements: str, retryable: bool, **options: float
) -> None:
    """Assert that the participant votes no with `part` in the reason and leaves no changes."""
    async with harness.participant(**options) as participant:
        branch, vote = await vote_after(participant, *statements)
        assert vote.kind is VoteKind.ABORTED, vote
        assert part in vote.reason and vote.retryable is retryable, vote
        assert not harness.is_prepared(branch)
        assert await participant.rollback(branch) == FINISHED
        again, vote = await vote_after(participant, UPDATE)  # the session is clean for the next
        assert vote.kind is VoteKind.PREPARED, vote
        assert await participant.rollback(again) == FINISHED
    assert harness.balance() == 100


@PREPARE.row("success tag: yes")
async def success(harness: ReplyHarness) -> None:
    async with harness.participant() as participant:
        branch, vote = await vote_after(participant, UPDATE)
        assert vote.kind is VoteKind.PREPARED, vote
        assert harness.is_prepared(branch) and harness.balance() == 100


@PREPARE.row("success tag with warning 01000: no")
async def warning(harness: ReplyHarness) -> None:
    async with harness.participant() as participant:
        # The user's weaker settings are overridden.
        weaker = "SET LOCAL synchronous_commit = off; SET LOCAL client_min_messages = error"
        branch = await begun(participant, weaker, UPDATE)
        async with missing_standby(harness.url):
            voting = asyncio.create_task(participant.prepare(branch.xid))
            await interrupt_standby_wait(harness.url)
            vote = await voting
            assert vote.kind is VoteKind.ABORTED, vote
            assert vote.retryable and "standby" in vote.reason
            assert harness.is_prepared(branch)  # here, and nowhere else
            completion = asyncio.create_task(participant.rollback(branch))
            await interrupt_standby_wait(harness.url)
            assert await completion == FINISHED
        assert not harness.is_prepared(branch)


# A deferred trigger raises one warning itself and one through a server function.
WARNS = """
CREATE OR REPLACE FUNCTION warn() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    RAISE WARNING 'mine';
    PERFORM pg_cancel_backend(2147483647);
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER warns AFTER INSERT ON entry DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION warn()
"""


@PREPARE.row("success tag with other warnings 01000: yes")
async def other_warnings(harness: ReplyHarness) -> None:
    query(harness.url, WARNS)
    async with harness.participant() as participant:
        branch, vote = await vote_after(participant, INSERT)
        assert vote.kind is VoteKind.PREPARED, vote
        assert await participant.rollback(branch) == FINISHED


@PREPARE.row("tag ROLLBACK in a failed transaction: no")
async def failed_transaction(harness: ReplyHarness) -> None:
    reply = await harness.ask("BEGIN", UPDATE, "SELECT 1/0", "PREPARE TRANSACTION 'failed'")
    assert reply.tag == "ROLLBACK" and not reply.sqlstate
    assert work.classify_prepare(reply) is ResponseClass.REJECTED


@PREPARE.row("tag ROLLBACK outside a transaction: no")
async def no_transaction(harness: ReplyHarness) -> None:
    reply = await harness.ask("PREPARE TRANSACTION 'nothing'")
    assert reply.tag == "ROLLBACK" and not reply.sqlstate
    assert work.classify_prepare(reply) is ResponseClass.REJECTED


@PREPARE.row("42710 duplicate gid: a bug")
async def duplicate(harness: ReplyHarness) -> None:
    async with harness.participant() as participant:
        branch = await begun(participant)
        query(
            harness.url, f"BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION '{branch.xid}'"
        )
        with pytest.raises(ProtocolError, match="42710"):
            await participant.prepare(branch.xid)


@PREPARE.row("40001 at PREPARE: no")
async def serialization(harness: ReplyHarness) -> None:
    read = "SELECT sum(balance) FROM account"
    async with harness.participant() as participant:
        async with open_branch(participant) as (first, one):
            await one.execute(SERIALIZABLE.encode())
            await one.execute(read.encode())
        async with open_branch(participant) as (second, other):
            await other.execute(SERIALIZABLE.encode())
            await other.execute(read.encode())
            await other.execute("UPDATE account SET balance = 1 WHERE id = 'bob'")
        await one.execute("UPDATE account SET balance = 1 WHERE id = 'alice'")
        votes = [
            await participant.prepare(transaction.branch.xid) for transaction in (first, second)
        ]
        no = [vote for vote in votes if vote.kind is VoteKind.ABORTED]
        assert len(no) == 1 and no[0].retryable and "40001" in no[0].reason, votes


@PREPARE.row("55P03 lock not had at PREPARE: no")
async def lock_at_prepare(harness: ReplyHarness) -> None:
    """The deferred check of a foreign key waits for the row that it refers to."""
    query(
        harness.url,
        "ALTER TABLE entry ADD COLUMN owner text REFERENCES account DEFERRABLE INITIALLY DEFERRED",
    )
    async with harness.session() as session, session.transaction():
        await session.execute("SELECT 1 FROM account WHERE id = 'bob' FOR UPDATE")
        await assert_votes_no(
            harness, "55P03", "INSERT INTO entry (owner) VALUES ('bob')",
            retryable=True, lock_timeout=0.05,
        )  # fmt: skip


@PREPARE.row("23xxx deferred constraint: no, with the reason")
async def deferred(harness: ReplyHarness) -> None:
    twice = "INSERT INTO entry (note) VALUES ('x'), ('x')"
    await assert_votes_no(harness, "23505", twice, retryable=False)


def unsupported(name: str, hint: str, *statements: str) -> None:
    @PREPARE.row(f"0A000 {name}: no, with the reason and the way out")
    async def refused(harness: ReplyHarness) -> None:
        await assert_votes_no(harness, hint, *statements, retryable=False)


STAGED = """DO $$ BEGIN
    CREATE TEMPORARY TABLE staged ON COMMIT DROP AS SELECT 'alice' AS id, 1 AS balance;
    INSERT INTO account SELECT * FROM staged ON CONFLICT (id) DO UPDATE SET balance = 1;
END $$"""

unsupported("temporary table", "unnest", "CREATE TEMPORARY TABLE t (n int)")
unsupported("upsert through a temporary table", "UNLOGGED", STAGED)
unsupported("LISTEN", "LISTEN on a connection of its own", INSERT, "LISTEN news")
unsupported("NOTIFY", "DISABLE TRIGGER", INSERT, "NOTIFY news")
unsupported("hold cursor", "WITHOUT HOLD", INSERT, "DECLARE c CURSOR WITH HOLD FOR SELECT 1")
unsupported("exported snapshot", "takes no part", INSERT, "SELECT pg_export_snapshot()")
unsupported(
    "an advisory lock of both kinds", "pg_advisory_xact_lock alone",
    INSERT, "SELECT pg_advisory_lock(1)", "SELECT pg_advisory_xact_lock(1)",
)  # fmt: skip
unsupported("system catalog", "without other participants", INSERT, "REINDEX TABLE pg_class")


@PREPARE.row("22023 gid too long: no")
async def too_long(harness: ReplyHarness) -> None:
    async def prepare(bytes_: int) -> ResponseClass:
        gid = "x" * bytes_
        reply = await harness.ask("BEGIN", UPDATE, f"PREPARE TRANSACTION '{gid}'")
        assert reply.sqlstate == ("22023" if bytes_ > 199 else "")
        return work.classify_prepare(reply)

    assert await prepare(200) is ResponseClass.REJECTED
    assert await prepare(199) is ResponseClass.DONE


@PREPARE.row("25P02 in a failed transaction: no, with the error that was swallowed")
async def swallowed(harness: ReplyHarness) -> None:
    async with harness.participant() as participant:
        async with open_branch(participant) as (transaction, connection):
            for error in ("23514", "25P02"):
                with pytest.raises(psycopg.Error) as raised:
                    await connection.execute("UPDATE account SET balance = -1 WHERE id = 'bob'")
                assert raised.value.sqlstate == error, raised.value
        vote = await participant.prepare(transaction.branch.xid)
        assert vote.kind is VoteKind.ABORTED and not vote.retryable
        assert "swallowed" in vote.reason and "account_balance_check" in vote.reason
    assert harness.balance() == 100


def raised_at_prepare(sqlstate: str, description: str, *, retryable: bool) -> None:
    @PREPARE.row(f"{sqlstate} {description}, connection alive: no")
    async def refused(harness: ReplyHarness) -> None:
        fails = f"INSERT INTO failing VALUES ('{sqlstate}')"
        await assert_votes_no(harness, sqlstate, UPDATE, fails, retryable=retryable)


raised_at_prepare("55000", "busy", retryable=True)
raised_at_prepare("55P03", "lock", retryable=True)
raised_at_prepare("40P01", "deadlock", retryable=True)
raised_at_prepare("53200", "out of memory", retryable=True)
raised_at_prepare("53300", "too many connections", retryable=True)
raised_at_prepare("53100", "disk full", retryable=True)
raised_at_prepare("58030", "I/O error", retryable=True)
raised_at_prepare("08006", "connection failure", retryable=True)
raised_at_prepare("57014", "cancelled", retryable=True)
raised_at_prepare("42501", "privilege", retryable=False)
raised_at_prepare("0A000", "not supported", retryable=False)
raised_at_prepare("28000", "authorization", retryable=False)
raised_at_prepare("3D000", "no such database", retryable=False)


@PREPARE.row("53200 no slot left: no")
async def no_slot(harness: ReplyHarness) -> None:
    for number in range(SLOTS):
        query(harness.url, f"BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 's{number}'")
    async with harness.participant() as participant:
        branch, vote = await vote_after(participant, UPDATE)
        assert vote.kind is VoteKind.ABORTED and vote.retryable and "53200" in vote.reason
        query(harness.url, "ROLLBACK PREPARED 's0'")
        branch, vote = await vote_after(participant, UPDATE)
        assert vote.kind is VoteKind.PREPARED, vote
        assert await participant.rollback(branch) == FINISHED


@PREPARE.row("53300 no connection left: nothing began")
async def no_connection(harness: ReplyHarness) -> None:
    with harness.role() as url:
        async with harness.participant(url) as participant:
            query(harness.url, "ALTER ROLE app CONNECTION LIMIT 0")
            await harness.end_sessions()
            with pytest.raises(TransactionAborted, match="too many connections") as raised:
                await begun(participant)
            assert raised.value.retryable


@asynccontextmanager
async def in_doubt(harness: ReplyHarness) -> AsyncIterator[tuple[PostgreSQL, Branch]]:
    """Start a PREPARE that waits for a standby. The block must make its response get lost."""
    async with harness.participant() as participant:
        branch = await begun(participant)
        async with missing_standby(harness.url):
            voting = asyncio.create_task(participant.prepare(branch.xid))
            await until(lambda: sessions_waiting_for_standby(harness.url))
            yield participant, branch
            with pytest.raises(DatabaseUnavailable, match="lost while it prepared"):
                await voting
        assert harness.is_prepared(branch)
        assert await retry_until_completed(lambda: participant.rollback(branch)) == FINISHED
        assert not harness.is_prepared(branch) and harness.balance() == 100


@PREPARE.row("57P01 during PREPARE: in doubt, the branch is prepared")
async def terminated(harness: ReplyHarness) -> None:
    async with in_doubt(harness):
        await interrupt_standby_wait(harness.url, "pg_terminate_backend")


@PREPARE.row("57P02 another backend crashed during PREPARE: in doubt, the branch is prepared")
async def server_crashed(harness: ReplyHarness) -> None:
    async with in_doubt(harness):
        with psycopg.connect(harness.url) as victim:
            await asyncio.to_thread(kill_backend, harness.server, victim.info.backend_pid)
            with pytest.raises(psycopg.OperationalError):
                victim.execute("SELECT pg_sleep(10)")


@PREPARE.row("57P01 raised on a connection that lives: in doubt all the same")
async def terminated_but_alive(harness: ReplyHarness) -> None:
    async with harness.participant() as participant:
        branch = await begun(participant, UPDATE, "INSERT INTO failing VALUES ('57P01')")
        with pytest.raises(DatabaseUnavailable, match="57P01"):
            await participant.prepare(branch.xid)
        assert await retry_until_completed(lambda: participant.rollback(branch)) == FINISHED


@PREPARE.row("55000 prepared transactions are disabled: a final no, without sending PREPARE")
async def disabled(harness: ReplyHarness) -> None:
    await restart_with(harness, 0)
    try:
        async with harness.participant() as participant:
            vote = await participant.prepare((await begun(participant)).xid)
        assert vote.kind is VoteKind.ABORTED and not vote.retryable
        assert "max_prepared_transactions is 0" in vote.reason
        reply = await harness.ask("BEGIN", UPDATE, "PREPARE TRANSACTION 'disabled'")
        assert reply.sqlstate == "55000" and work.classify_prepare(reply) is ResponseClass.REJECTED
    finally:
        await restart_with(harness, SLOTS)


async def restart_with(harness: ReplyHarness, slots: int) -> None:
    query(harness.url, f"ALTER SYSTEM SET max_prepared_transactions = {slots}")
    await asyncio.to_thread(harness.server.stop)
    await asyncio.to_thread(harness.server.start)


@PREPARE.row("one phase, success tag: committed")
async def one_phase(harness: ReplyHarness) -> None:
    async with harness.participant() as participant:
        branch = await begun(participant)
        assert (await participant.commit_one_phase(branch))[0] is Verdict.COMMIT
    assert harness.balance() == 99


@PREPARE.row("one phase, success tag with warning 01000: committed once replication is confirmed")
async def one_phase_warning(harness: ReplyHarness) -> None:
    query(harness.url, WARNS)
    async with harness.participant() as participant:
        with recording() as records:
            branch = await begun(participant, INSERT)
            assert (await participant.commit_one_phase(branch))[0] is Verdict.COMMIT
            branch = await begun(participant, INSERT)
            async with missing_standby(harness.url):
                completion = asyncio.create_task(participant.commit_one_phase(branch))
                await interrupt_standby_wait(harness.url)
                await until(lambda: completion.done() or confirming(harness.url))
                assert not completion.done()
            assert (await completion)[0] is Verdict.COMMIT
            assert "no synchronous standby" in records.one("unconfirmed").evidence


@PREPARE.row("one phase, 23xxx: aborted")
async def one_phase_refused(harness: ReplyHarness) -> None:
    async with harness.participant() as participant:
        branch = await begun(participant, UPDATE, "INSERT INTO entry (note) VALUES ('x'), ('x')")
        verdict, reason, retryable = await participant.commit_one_phase(branch)
        assert verdict is Verdict.ABORT and "23505" in reason and not retryable
    assert harness.balance() == 100


@PREPARE.row("one phase, 57P01 during COMMIT: the server is asked how it ended")
async def one_phase_lost(harness: ReplyHarness) -> None:
    async with harness.participant() as participant:
        branch = await begun(participant)
        async with missing_standby(harness.url):
            completion = asyncio.create_task(participant.commit_one_phase(branch))
            await interrupt_standby_wait(harness.url, "pg_terminate_backend")
            await until(lambda: completion.done() or confirming(harness.url))
            assert not completion.done()
        verdict, _, _ = await completion
        assert verdict is Verdict.COMMIT
    assert harness.balance() == 99
