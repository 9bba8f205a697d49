"""The history of transactions on real PostgreSQL servers can be read from log records alone.

No record, at any level, contains data from a statement, its result or its error.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

import psycopg
import pytest

from syncpoint import TransactionAborted
from syncpoint.coordinator.model import BranchId, LogId, MemberId, TransactionId, VoteKind, Xid
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.participants.postgres.sql.responses import PostgresReply
from syncpoint.participants.postgres.twophase import votes
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import FAST_SETTINGS, assert_atomic, crash_at
from syncpoint.testing import coordinator as make_coordinator
from tests.support.closed_port import CLOSED_PORT
from tests.support.coordinator.log_records import CapturedRecords, recording
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.bank import TAKE, TwoDatabases, is_sleeping
from tests.support.proxy import Fault, Proxy
from tests.support.servers.postgres import gids, query
from tests.support.waiting import until

CANARY = "canary-4711"
NOTE = "INSERT INTO entry (note) VALUES (%s)"


def password(url: str) -> str:
    secret = urlsplit(url).password
    assert secret, "these servers are to ask for a password"
    return secret


class TransferRunner(TwoDatabases):
    """Runs transfers that store notes. `id` identifies the last one in the log records."""

    def __init__(self, *urls: str) -> None:
        super().__init__(urls, log=f"memory:{uuid4()}", settings=FAST_SETTINGS, pool_size=3)
        self.id = ""

    async def transfer(self, *notes: str, timeout: float = 20) -> None:
        async with self.coordinator.transaction(timeout=timeout) as transaction:
            self.id = transaction.id
            await (await self.accounts.connection()).execute(TAKE.encode())
            connection = await self.ledger.connection()
            for note in notes:
                await connection.execute(NOTE, (note,))


@pytest.fixture
def records(database: str, second_database: str) -> Iterator[CapturedRecords]:
    with recording() as records:
        yield records
    for secret in (CANARY, password(database), password(second_database)):
        assert secret not in records.texts()


@pytest.fixture
async def bank(
    database: str, second_database: str, records: CapturedRecords
) -> AsyncIterator[TransferRunner]:
    bank = TransferRunner(database, second_database)
    yield bank
    await bank.coordinator.close()


async def test_logs_commit_and_deferred_constraint_abort(
    bank: TransferRunner, second_database: str, records: CapturedRecords
) -> None:
    async with bank.coordinator:
        await bank.transfer(CANARY)
        history = records.summarize(bank.id)
        assert history.took_part == {"accounts", "ledger"}
        assert history.votes == {"accounts": "prepared", "ledger": "prepared"}
        assert (history.decided, history.heard) == ([("commit", True)], ("committed", None))
        assert history.ended == {"accounts": "finished", "ledger": "finished"}

        with pytest.raises(TransactionAborted, match=CANARY):
            await bank.transfer(CANARY)
    assert query(second_database, "SELECT count(*) FROM entry") == [(1,)]
    history = records.summarize(bank.id)
    assert history.votes["ledger"] == "aborted" and history.heard == (
        "aborted",
        "TransactionAborted",
    )
    assert (history.decided, history.outcome) == ([], "aborted")
    rejection = records.one("refused", bank.id)
    assert (rejection.participant, rejection.reason) == ("ledger", "SQLSTATE 23505")


@pytest.mark.parametrize(
    ("statement", "kind"),
    [
        ("SELECT %s::int", "InvalidTextRepresentation (SQLSTATE 22P02)"),
        (f"DO $$BEGIN RAISE EXCEPTION '{CANARY}'; END$$", "RaiseException (SQLSTATE P0001)"),
    ],
)
@pytest.mark.parametrize("swallowed", [True, False])
async def test_logs_failed_statement(
    statement: Any, kind: str, swallowed: bool, bank: TransferRunner, records: CapturedRecords
) -> None:
    parameters = (CANARY,) if "%s" in statement else None
    async with bank.coordinator:
        with pytest.raises((TransactionAborted, psycopg.Error), match=CANARY):
            async with bank.coordinator.transaction(timeout=20):
                connection = await bank.ledger.connection()
                try:
                    await connection.execute(statement, parameters)
                except psycopg.Error:
                    if not swallowed:
                        raise
    (name,) = records.transactions()
    assert records.one("statement-failed", name).error == kind
    error = "TransactionAborted" if swallowed else kind
    assert records.summarize(name).heard == ("aborted", error)
    if swallowed:
        assert records.one("refused", name).reason.startswith("a statement failed")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (b"COMMIT", votes.RAW_COMMIT),
        (b"COMMIT; BEGIN; INSERT INTO entry (note) VALUES ('more')", votes.RAW_COMMIT),
        (b"SELECT 1 / 0", votes.STATEMENT_FAILED),
    ],
)
async def test_logs_no_vote_reason(
    text: bytes, reason: str, bank: TransferRunner, records: CapturedRecords
) -> None:
    async with bank.coordinator:
        with pytest.raises(TransactionAborted):
            async with bank.coordinator.transaction(timeout=20) as transaction:
                bank.id = transaction.id
                await (await bank.accounts.connection()).execute(TAKE.encode())
                with suppress(psycopg.Error, TransactionAborted):
                    await (await bank.ledger.connection()).execute(text)
    rejection = records.one("refused", bank.id)
    assert (rejection.participant, rejection.reason) == ("ledger", reason)
    assert records.summarize(bank.id).votes["ledger"] == "aborted"


async def test_logs_unreachable_database(
    bank: TransferRunner,
    postgres_servers: tuple[EmbeddedServer, EmbeddedServer],
    records: CapturedRecords,
) -> None:
    async with Proxy(postgres_servers[1].port) as proxy:
        url = proxy.url(postgres_servers[1].url("trial"))
        bank.ledger = PostgreSQL("ledger", url, pool_size=1)
        bank.coordinator = make_coordinator(bank.accounts, bank.ledger)
        await bank.coordinator.open(sweep=False)
    with pytest.raises(TransactionAborted, match="cannot be reached"):
        await bank.transfer("x")
    assert records.summarize(bank.id).heard == ("aborted", "TransactionAborted")
    unreachable = records.one("unreachable", bank.id)
    assert unreachable.participant == "ledger" and f"127.0.0.1:{proxy.port}" in unreachable.reason


async def test_logs_lost_prepare_and_commit_responses(
    bank: TransferRunner,
    postgres_servers: tuple[EmbeddedServer, EmbeddedServer],
    records: CapturedRecords,
) -> None:
    direct = postgres_servers[1].url("trial")
    async with Proxy(postgres_servers[1].port) as proxy:
        bank.ledger = PostgreSQL("ledger", proxy.url(direct), pool_size=3)
        bank.coordinator = make_coordinator(bank.accounts, bank.ledger)
        async with bank.coordinator:
            proxy.on(b"COMMIT PREPARED", Fault.LOSE_ANSWER)
            await bank.transfer(CANARY)
            committed = records.summarize(bank.id)
            assert committed.decided == [("commit", True)]
            assert committed.ended == {"accounts": "finished", "ledger": "finished"}

            proxy.on(b"PREPARE TRANSACTION", Fault.LOSE_ANSWER)
            with pytest.raises(TransactionAborted):
                await bank.transfer("another")
            await assert_atomic(bank.coordinator)
            silent = records.one("no-answer", bank.id)
            assert (silent.participant, silent.error) == ("ledger", "DatabaseUnavailable")
            aborted = records.summarize(bank.id)
            assert aborted.votes == {"accounts": "prepared", "ledger": "aborted"}
            assert aborted.ended == {"accounts": "finished", "ledger": "finished"}
    assert query(direct, "SELECT note FROM entry") == [(CANARY,)]


@pytest.mark.usefixtures("no_slow_transactions")
async def test_logs_lost_one_phase_commit_response(
    bank: TransferRunner,
    postgres_servers: tuple[EmbeddedServer, EmbeddedServer],
    records: CapturedRecords,
) -> None:
    async with Proxy(postgres_servers[0].port) as proxy:
        accounts = PostgreSQL("accounts", proxy.url(postgres_servers[0].url("trial")), pool_size=1)
        bank.coordinator = make_coordinator(accounts)
        await bank.coordinator.open(sweep=False)
        proxy.on(b"COMMIT", Fault.LOSE_ANSWER)

        async def take() -> None:
            async with bank.coordinator.transaction(timeout=20):
                await (await accounts.connection()).execute(TAKE.encode())
                proxy._server_port = CLOSED_PORT

        taking = asyncio.create_task(take())
        await until(lambda: "retry" in {vars(record)["what"] for record in records.all})
        proxy._server_port = postgres_servers[0].port
        await taking
        await bank.coordinator.close()
    (name,) = records.transactions()
    first = next(record for record in records.of(name) if record.what == "retry")
    assert (first.participant, first.attempt, first.levelname) == ("accounts", 1, "WARNING")
    assert records.one("answered", name).verdict == "commit"
    assert records.summarize(name).heard == ("committed", None)


async def test_logs_recovery_and_heuristic_outcome(
    bank: TransferRunner, second_database: str, records: CapturedRecords
) -> None:
    await bank.coordinator.open(sweep=False)
    async with crash_at(bank.coordinator, "commit:before"):
        await bank.transfer(CANARY)
    (gid,) = gids(second_database)
    query(second_database, f"ROLLBACK PREPARED '{gid}'")
    records.all.clear()
    await bank.coordinator.open(sweep=False)
    await bank.coordinator.recover()
    history = records.summarize(bank.id)
    assert records.one("seen", bank.id).participants == ["accounts"]
    assert history.decided == [("commit", False)]
    assert history.ended == {"accounts": "finished", "ledger": "heuristic rollback"}
    heuristic = records.one("heuristic", bank.id)
    assert heuristic.levelname == "ERROR" and "pg_xact_status" in heuristic.evidence
    assert records.one("recovered", bank.id).outcome == "committed"


async def test_logs_connection_revoked_at_deadline(
    bank: TransferRunner, database: str, records: CapturedRecords
) -> None:
    def sleep() -> None:
        # timing: the clock is held until the statement runs
        with (
            clock_held(until=lambda: is_sleeping(database)),
            bank.coordinator.blocking.transaction(timeout=0.2),
        ):
            bank.accounts.blocking.connection().execute(b"SELECT pg_sleep(600)")

    async with bank.coordinator:
        with pytest.raises(TransactionAborted, match="deadline"):
            await asyncio.to_thread(sleep)
    (name,) = records.transactions()
    lost = records.one("connection-lost", name)
    assert lost.participant == "accounts" and lost.branch == records.one("enlisted").branch
    assert "a statement was still running" in lost.reason
    outcome, error = records.summarize(name).heard or ("", None)
    assert outcome == "aborted" and str(error).startswith("TransactionAborted")


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (
            PostgresReply("PREPARE TRANSACTION", replication_unconfirmed=True),
            "no synchronous standby",
        ),
        (PostgresReply("ROLLBACK"), "had rolled the transaction back already"),
        (PostgresReply(sqlstate="23505", message=CANARY), "SQLSTATE 23505"),
    ],
)
def test_logs_no_vote_reason_for_each_response(reply: PostgresReply, reason: str) -> None:
    transaction = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")
    xid = Xid(LogId("c" * 16), MemberId("d" * 16), transaction, BranchId("a" * 16))
    with recording() as records:
        assert votes.no_vote("accounts", xid, reply).kind is VoteKind.ABORTED
    assert reason in records.one("refused", transaction).reason
    assert CANARY not in records.texts()
