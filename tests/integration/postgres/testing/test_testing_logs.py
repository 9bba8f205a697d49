"""The test kit on real logs: crash points, temporary schemas and mocked database steps."""

from __future__ import annotations

import asyncio

import psycopg
import pytest

from syncpoint import (
    AlreadyDecided,
    ConfigurationError,
    Coordinator,
    SagaCompensated,
    Sagas,
    TransactionAborted,
)
from syncpoint.participants.postgres.sql import barrier_table
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import (
    FAST_SETTINGS,
    Memory,
    RetryLimitExceeded,
    assert_atomic,
    clean_log,
    crash_at,
    mock_compensation,
    mock_step,
    rolled_back,
)
from tests.support.coordinator.restricted_role import RestrictedDatabase
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.clusters import CLUSTERS, shared_log
from tests.support.servers.postgres import gids, new_database, query

BEFORE_DECISION = [("prepare:before", 1), ("prepare:after", 2), ("decide:before", 1)]
AFTER_DECISION = [
    ("decide:after", 1),
    ("commit:before", 1),
    ("commit:before", 2),
    ("commit:after", 1),
    ("commit:after", 2),
    ("forget:before", 1),
    ("forget:after", 1),
]
ROLLBACK = [("rollback:before", 1), ("rollback:after", 1)]
COLOCATED = "participant's database"


def crash_cases():
    for log in ("memory", "sqlite", COLOCATED, "postgresql", *CLUSTERS):
        for point, occurrence in BEFORE_DECISION + AFTER_DECISION + ROLLBACK:
            is_quick = log not in CLUSTERS and point == "decide:after"
            is_quick |= log == COLOCATED and point in ("decide:before", "commit:before")
            yield pytest.param(log, point, occurrence, marks=() if is_quick else pytest.mark.long)


class KeyedDepositService:
    """A keyed deposit in one database and, if `ledger` is given, in that participant too."""

    def __init__(self, log, database, ledger=None):
        self.database, self.accounts = database, PostgreSQL("accounts", database)
        participants = [self.accounts, *([ledger] if ledger else [])]
        self.coordinator = Coordinator(
            log, cluster="bank", participants=participants, settings=FAST_SETTINGS
        )

        @self.coordinator.transactional(idempotency_key=lambda note, fails=False: note)
        async def deposit(note: str, fails: bool = False) -> None:
            await self.insert(note)
            if ledger:
                await ledger.put(note, 1)
            if fails:
                raise LookupError(note)

        self.deposit = deposit

    async def insert(self, note):
        connection = await self.accounts.connection()
        await connection.execute("INSERT INTO entry (note) VALUES (%s)", (note,))

    @property
    def notes(self):
        return [note for (note,) in query(self.database, "SELECT note FROM entry ORDER BY note")]


@pytest.fixture
def log_url(log, request, database, tmp_path):
    local = {
        "memory": f"memory:{tmp_path.name}",
        "sqlite": f"sqlite:///{tmp_path}/log.db",
    }
    if log == COLOCATED:
        yield f"{database}?schema=colocated"
        query(database, "DROP SCHEMA colocated CASCADE")
    else:
        yield local.get(log) or shared_log(log, request)


@pytest.mark.parametrize(("log", "point", "occurrence"), list(crash_cases()))
async def test_crash_at_reaches_point_on_every_log(log_url, point, occurrence, database):
    ledger = Memory("ledger")
    bank = KeyedDepositService(log_url, database, ledger)
    async with bank.coordinator, crash_at(bank.coordinator, point, occurrence=occurrence) as crash:
        await bank.deposit("a", (point, occurrence) in ROLLBACK)
    assert crash.happened
    await assert_atomic(bank.coordinator)
    expected = ["a"] if (point, occurrence) in AFTER_DECISION else []
    assert (bank.notes, list(ledger.committed), gids(database)) == (expected, expected, [])


@pytest.mark.parametrize("log", [COLOCATED])
async def test_crash_at_commit_ignores_failed_commit_of_decision(log_url, database, monkeypatch):
    monkeypatch.setattr("syncpoint.coordinator.testing.crash.REACH_TIMEOUT_SECONDS", 0.05)
    bank = KeyedDepositService(log_url, database)
    query(database, "INSERT INTO entry (note) VALUES ('a')")
    async with bank.coordinator:
        with pytest.raises(AssertionError, match="commit:after was not reached"):
            async with crash_at(bank.coordinator, "commit:after"):
                with pytest.raises(TransactionAborted):
                    await bank.deposit("a")


@pytest.fixture(scope="module")
def stock_server():
    with PrivateServer(max_prepared_transactions=0) as server:
        yield server


async def test_clean_log_works_on_stock_server_that_holds_log(stock_server):
    database = new_database(stock_server)
    bank = KeyedDepositService(f"{database}?schema=configured&application_name=a%20b", database)
    sagas = Sagas(bank.coordinator)

    @sagas.step(transactional=True, pivot=True)
    async def book(note: str) -> None:
        await bank.insert(note)

    @sagas.saga
    async def order(note: str) -> None:
        await book(note)

    async with bank.coordinator:
        await bank.deposit("key")
    stored = query(database, "SELECT * FROM configured.log ORDER BY key")
    for note in ("x", "y"):
        query(database, "TRUNCATE entry")
        with clean_log(bank.coordinator):
            async with bank.coordinator:
                async with rolled_back(bank.coordinator):
                    await bank.deposit("key")
                await order.with_id("id")(note)
                async with crash_at(bank.coordinator, "decide:after"):
                    await bank.deposit("key")
            async with bank.coordinator:
                with pytest.raises(AlreadyDecided):
                    await bank.deposit("key")
        assert bank.notes == ["key", note]
    assert query(database, "SELECT * FROM configured.log ORDER BY key") == stored
    assert query(database, "SELECT 1 FROM pg_namespace WHERE nspname LIKE 'syncpoint%'") == []


async def test_clean_log_in_memory_completes_prepared_branches(database):
    bank = KeyedDepositService(database, database, Memory("ledger"))
    with clean_log(bank.coordinator, in_memory=True):
        async with bank.coordinator, crash_at(bank.coordinator, "decide:after"):
            await bank.deposit("a")
        assert gids(database)
    assert (bank.notes, gids(database)) == (["a"], [])


async def test_mock_step_replaces_barrier_step(database):
    query(database, barrier_table.CREATE)
    bank = KeyedDepositService("memory:", database)
    sagas = Sagas(bank.coordinator)

    @sagas.step(barrier=bank.accounts)
    async def book() -> int:
        raise psycopg.DataError("the real step ran")

    @book.compensation
    async def cancel(result: int) -> None:
        raise psycopg.DataError("the real compensation ran")

    @sagas.saga(errors=(LookupError,))
    async def order() -> None:
        raise LookupError(await book())

    with (
        clean_log(bank.coordinator),
        mock_step(book, return_value=7),
        mock_compensation(book) as compensation,
    ):
        async with bank.coordinator:
            with pytest.raises(SagaCompensated, match="LookupError: 7"):
                await order()
    compensation.assert_awaited_once_with(7)


@pytest.mark.parametrize("is_pivot", [False, True])
async def test_clean_log_fails_saga_without_barrier_table(is_pivot, postgres_server):
    bank = KeyedDepositService("memory:", new_database(postgres_server))
    sagas = Sagas(bank.coordinator)

    @sagas.step(barrier=bank.accounts, **{"pivot" if is_pivot else "harmless": True})
    async def book() -> None:
        connection = await psycopg.AsyncConnection.connect(bank.database)
        async with connection, sagas.barrier(connection):
            pass

    @sagas.saga
    async def order() -> None:
        await book()

    with clean_log(bank.coordinator):
        async with bank.coordinator, asyncio.timeout(15):
            with pytest.raises(RetryLimitExceeded, match=r"step book .*syncpoint barrier create"):
                await order()


def test_clean_log_names_fix_for_role_without_create(postgres_server, tmp_path):
    app = RestrictedDatabase(postgres_server, tmp_path)
    assert app.apply() == 0
    coordinator = KeyedDepositService(app.url, app.url).coordinator
    fix = "GRANT CREATE ON DATABASE.*in_memory=True"
    with pytest.raises(ConfigurationError, match=fix), clean_log(coordinator):
        coordinator.blocking.open()
    assert coordinator.log_url == app.url
    with clean_log(coordinator, in_memory=True):
        coordinator.blocking.open()
