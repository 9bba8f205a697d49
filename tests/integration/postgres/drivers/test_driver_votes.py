"""The shortened checks with which a branch on asyncpg or psycopg2 votes."""

from __future__ import annotations

import secrets

import pytest

from syncpoint import TransactionAborted
from syncpoint.participants.postgres.connection.driver_session import DriverSession
from tests.support.participants.postgres.bank import TAKE, Bank
from tests.support.participants.postgres.driver_fixtures import (
    assert_aborted_cleanly,
    bank,
    with_coordinator,
)
from tests.support.participants.postgres.drivers import Client, Ignored
from tests.support.servers.postgres import query

__all__ = ["bank"]


FULL_CHECK = "pg_cursor()"
RECORD_CHECK = "has_sequence_privilege"


@pytest.fixture(params=["asyncpg-engine", pytest.param("psycopg2-engine", marks=pytest.mark.long)])
async def client(request, database):
    client = Client(request.param, database)
    yield client
    await client.close()


@pytest.fixture
async def logging_bank(client, database, second_database):
    """A bank whose decision log is in the client's database."""
    bank = Bank((database, second_database), (client.target, second_database))
    async with with_coordinator(bank, f"{database}?schema=log_{secrets.token_hex(4)}"):
        yield bank


@pytest.fixture
def sent(monkeypatch):
    """The protocol statements that have succeeded on driver branches."""
    messages, execute = [], DriverSession.execute

    async def record(session, statement, *args, **options):
        reply = await execute(session, statement, *args, **options)
        if reply.succeeded:
            messages.append(statement.decode())
        return reply

    monkeypatch.setattr(DriverSession, "execute", record)
    return messages


def count(messages, part):
    return sum(part in message for message in messages)


async def test_known_writer_prepares_after_the_brief_check(bank, client, sent):
    await client.transfer(bank, TAKE)
    assert (count(sent, FULL_CHECK), count(sent, "PREPARE TRANSACTION")) == (0, 1)
    assert bank.balances() == (99, 101)


@pytest.mark.usefixtures("no_slow_transactions")
async def test_one_phase_commit_checks_foreign_tables_but_no_cursors(bank, client, sent):
    await client.transfer(bank, TAKE, give=False)
    assert (count(sent, "pg_foreign_table"), count(sent, FULL_CHECK)) == (1, 0)
    assert bank.balances() == (99, 100)


async def test_apparent_writer_without_an_xid_votes_read_only(bank, client, sent):
    query(
        bank.direct[0],
        "CREATE OR REPLACE FUNCTION discard() RETURNS trigger LANGUAGE plpgsql "
        "AS 'BEGIN RETURN NEW; END'; DROP VIEW IF EXISTS sink; CREATE VIEW sink AS SELECT 1 AS id; "
        "CREATE TRIGGER discard INSTEAD OF INSERT ON sink FOR EACH ROW EXECUTE FUNCTION discard()",
    )
    await client.transfer(bank, "INSERT INTO sink VALUES (1)")
    assert (count(sent, FULL_CHECK), count(sent, "PREPARE TRANSACTION")) == (1, 0)
    assert bank.balances() == (100, 101)


async def test_branch_records_the_decision_after_one_query(logging_bank, client, sent):
    await client.transfer(logging_bank, TAKE)
    assert (count(sent, "pg_current_xact_id"), count(sent, RECORD_CHECK)) == (0, 1)
    assert count(sent, "PREPARE TRANSACTION") == 0 and logging_bank.balances() == (99, 101)


async def test_branch_that_cannot_record_the_decision_is_asked_once(logging_bank, client, sent):
    await client.transfer(logging_bank, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", TAKE)
    assert (count(sent, RECORD_CHECK), count(sent, "PREPARE TRANSACTION")) == (1, 1)
    assert logging_bank.balances() == (99, 101)


async def test_branch_prepares_if_the_log_lacks_its_function(logging_bank, client, sent):
    schema = logging_bank.coordinator._require_engine().log.location.schema
    query(logging_bank.direct[0], f"DROP FUNCTION {schema}.record")
    await client.transfer(logging_bank, TAKE)
    assert count(sent, "PREPARE TRANSACTION") == 1 and logging_bank.balances() == (99, 101)


@pytest.mark.parametrize(
    ("step", "reason"),
    [(Ignored("SELECT 1 / 0"), "swallowed"), ("ROLLBACK AND CHAIN", "sent as text")],
    ids=["swallowed-error", "chain"],
)
async def test_broken_branch_does_not_record_the_decision(logging_bank, client, step, reason):
    with pytest.raises(TransactionAborted, match=reason):
        await client.transfer(logging_bank, TAKE, step)
    await assert_aborted_cleanly(logging_bank, client)
