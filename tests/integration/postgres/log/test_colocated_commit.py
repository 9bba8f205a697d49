"""The decision log in one of the transaction's databases, whose own commit records the decision."""

from __future__ import annotations

import asyncio
import secrets

import psycopg
import pytest

from syncpoint import Coordinator, Status, TransactionAborted
from syncpoint._operations.admin.check import run_checks
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import DecisionRecord, Proposal
from syncpoint.coordinator.model import ABORT, TransactionId
from syncpoint.coordinator.runtime import failpoint
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.durable_bank import QUICK, DurableBank
from tests.support.proxy import Fault, Proxy
from tests.support.servers.postgres import gids, query
from tests.support.waiting import until

COMMIT = b"SET LOCAL client_min_messages = notice; DECLARE syncpoint_decision"


@pytest.fixture
def schema() -> str:
    return f"log_{secrets.token_hex(4)}"


@pytest.fixture
def bank(schema: str, database: str, second_database: str) -> DurableBank:
    """A bank whose decision log is in the ledger's database."""
    return DurableBank(f"{second_database}?schema={schema}", database, second_database)


@pytest.fixture
def points() -> list[str]:
    """The failpoints that were reached."""
    return []


@pytest.fixture(autouse=True)
def watched(points: list[str]) -> object:
    failpoint.install(points.append)
    yield
    failpoint.install(None)


async def read_record(bank: DurableBank, schema: str, name: str) -> DecisionRecord | None:
    log, _ = open_log(f"{bank.urls[1]}?schema={schema}")
    await log.open()
    try:
        return (await log.read(TransactionId(name))).record
    finally:
        await log.close()


async def transfer(bank: DurableBank) -> str:
    """Run a transfer to completion and return its transaction id."""
    async with bank.coordinator.transaction() as transaction:
        await bank.take(30)
        await bank.give(30)
        return transaction.id


@pytest.mark.parametrize("times", [1, 2], ids=["regular path", "fast path"])
async def test_only_the_other_database_prepares(
    bank: DurableBank, schema: str, points: list[str], times: int
) -> None:
    async with bank.coordinator:
        for _ in range(times):
            points.clear()
            name = await transfer(bank)
    assert points.count("carry:after") == points.count("commit:after") == 1
    assert "decide:before" not in points
    record = await read_record(bank, schema, name)
    assert record is not None and record.finished
    assert {branch.participant for branch in record.decision.branches} == {"accounts", "ledger"}
    assert bank.balances() == (100 - 30 * times, 100 + 30 * times) and bank.in_doubt() == []


@pytest.mark.parametrize(
    ("fault", "balances"),
    [(Fault.LOSE_ANSWER, (70, 130)), (Fault.LOSE_REQUEST, (100, 100))],
    ids=["it was done", "it was not done"],
)
async def test_log_resolves_lost_colocated_commit(
    bank: DurableBank, fault: Fault, balances: tuple[int, int]
) -> None:
    port = int(bank.urls[1].rpartition(":")[2].partition("/")[0])
    async with Proxy(port) as proxy:
        ledger = PostgreSQL("ledger", proxy.url(bank.urls[1]))
        bank.ledger = ledger
        log = bank.urls[1] + f"?schema=log_{secrets.token_hex(4)}"
        bank.coordinator = Coordinator(
            log, cluster="bank", participants=[bank.accounts, ledger], settings=QUICK
        )
        async with bank.coordinator:
            proxy.on(COMMIT, fault)
            if fault is Fault.LOSE_ANSWER:
                await transfer(bank)
            else:
                with pytest.raises(TransactionAborted, match="ledger did not answer"):
                    await transfer(bank)
            assert proxy.fired == [fault]
            assert bank.balances() == balances
    assert bank.in_doubt() == []


async def test_deferred_constraint_aborts_both(bank: DurableBank) -> None:
    async with bank.coordinator as coordinator:
        with pytest.raises(TransactionAborted, match="entry_note_key") as raised:
            async with coordinator.transaction():
                await bank.take(30)
                connection = await bank.ledger.connection()
                await connection.execute("INSERT INTO entry (note) VALUES ('twice'), ('twice')")
        assert not raised.value.retryable
    assert bank.balances() == (100, 100) and bank.in_doubt() == []


async def test_recorded_abort_wins(bank: DurableBank, points: list[str]) -> None:
    async with bank.coordinator as coordinator:
        log = coordinator._require_engine().log
        with pytest.raises(TransactionAborted, match="an abort was recorded first") as raised:
            async with coordinator.transaction() as transaction:
                await bank.take(30)
                await bank.give(30)
                await log.propose(Proposal(TransactionId(transaction.id), ABORT))
        assert raised.value.retryable and "carry:after" in points
        assert await coordinator.status(transaction.id) is Status.ABORTED
    assert bank.balances() == (100, 100) and bank.in_doubt() == []


async def test_idempotency_key_and_result_are_recorded(
    bank: DurableBank, points: list[str]
) -> None:
    @bank.coordinator.transactional(idempotency_key=lambda order: order, record_result=True)
    async def book(order: str) -> int:
        await bank.give(30)
        return 7

    async with bank.coordinator:
        assert [await book("17"), await book("17"), await book("18")] == [7, 7, 7]
    assert points.count("carry:after") == 2 and "prepare:before" in points
    assert bank.balances() == (100, 160)


@pytest.mark.parametrize("mode", ["REPEATABLE READ", "SERIALIZABLE"])
async def test_snapshot_isolation_disables_colocated_commit(
    bank: DurableBank, points: list[str], mode: str
) -> None:
    async with bank.coordinator as coordinator:
        await transfer(bank)
        points.clear()
        async with coordinator.transaction():
            connection = await bank.ledger.connection()
            await connection.execute(f"SET TRANSACTION ISOLATION LEVEL {mode}".encode())
            await bank.give(30)
            await bank.take(30)
        assert "carry:before" not in points and points.count("prepare:after") == 2
    assert bank.balances() == (40, 160)


async def test_foreign_tables_must_be_prepared(
    bank: DurableBank, schema: str, points: list[str]
) -> None:
    """Writes through foreign tables commit in other databases."""
    url = bank.urls[1]
    bank.ledger = PostgreSQL("ledger", url, pool_size=1)  # so that its session is known already
    bank.coordinator = Coordinator(
        f"{url}?schema={schema}",
        cluster="bank",
        participants=[bank.accounts, bank.ledger],
        settings=QUICK,
    )
    async with bank.coordinator:
        await transfer(bank)
        query(url, "CREATE EXTENSION postgres_fdw")
        try:
            query(url, "CREATE SERVER other FOREIGN DATA WRAPPER postgres_fdw")
            query(url, "CREATE FOREIGN TABLE away (id int) SERVER other")
            with pytest.raises(TransactionAborted, match="foreign tables") as raised:
                await transfer(bank)
            assert raised.value.retryable
            points.clear()
            await transfer(bank)
            assert "carry:before" not in points
        finally:
            query(url, "DROP EXTENSION postgres_fdw CASCADE")
    assert bank.balances() == (40, 160)


async def test_role_without_log_privileges_prepares(
    bank: DurableBank, schema: str, points: list[str]
) -> None:
    with psycopg.connect(bank.urls[1], autocommit=True) as connection:
        connection.execute(f"CREATE ROLE {schema} LOGIN PASSWORD 'secret'".encode())
        connection.execute(f"GRANT ALL ON account TO {schema}".encode())
    login = bank.urls[1].partition("://")[2].partition("@")[0]
    bank.ledger = PostgreSQL("ledger", bank.urls[1].replace(login, f"{schema}:secret"))
    log = f"{bank.urls[1]}?schema={schema}"
    bank.coordinator = Coordinator(
        log, cluster="bank", participants=[bank.accounts, bank.ledger], settings=QUICK
    )
    async with bank.coordinator:
        await transfer(bank)
    assert "carry:before" not in points and bank.balances() == (70, 130)
    assert gids(bank.urls[1]) == []


async def test_check_names_colocated_participant(bank: DurableBank) -> None:
    async with bank.coordinator:
        pass
    by_participant = {
        item.name: item.findings for item in (await run_checks(bank.coordinator)).participants
    }
    subjects = {
        name: [item.subject for item in findings] for name, findings in by_participant.items()
    }
    assert "decision log" in subjects["ledger"] and "decision log" not in subjects["accounts"]
    assert "record the decisions" in by_participant["ledger"][-1].message


async def test_replaced_log_rejects_decision(bank: DurableBank, schema: str) -> None:
    async with bank.coordinator:
        await transfer(bank)
        await transfer(bank)
        query(bank.urls[1], f"UPDATE {schema}.log SET modified = 99 WHERE key = 'log/log'")
        with pytest.raises(TransactionAborted, match="restart this process"):
            await transfer(bank)
    assert bank.balances() == (40, 160)


async def test_close_ends_log_sessions_if_completions_fail(
    schema: str, database: str, second_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail() -> None:
        raise LogUnavailable("no completion records now")

    log = f"{second_database}?schema={schema}&application_name={schema}"
    sessions = f"SELECT pid FROM pg_stat_activity WHERE application_name = '{schema}'"
    async with DurableBank(log, database, second_database).coordinator as coordinator:
        engine = coordinator._require_engine()  # held, so that garbage collection closes nothing
        monkeypatch.setattr(engine.completions, "flush", fail)
        assert query(second_database, sessions)
    await until(lambda: not query(second_database, sessions))


async def test_colocated_commit_needs_no_task(
    bank: DurableBank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(PostgreSQL, "commit_carrying")
    async with bank.coordinator:
        await transfer(bank)
    assert bank.balances() == (70, 130) and bank.in_doubt() == []


async def test_unanswered_colocated_commit_is_rolled_back_after_abort(bank: DurableBank) -> None:
    port = int(bank.urls[1].rpartition(":")[2].partition("/")[0])
    async with Proxy(port) as proxy:
        bank.ledger = PostgreSQL("ledger", proxy.url(bank.urls[1]))
        log = bank.urls[1] + f"?schema=log_{secrets.token_hex(4)}"
        bank.coordinator = Coordinator(
            log, cluster="bank", participants=[bank.accounts, bank.ledger], settings=QUICK
        )
        async with bank.coordinator as coordinator:
            proxy.on(COMMIT, Fault.BLACK_HOLE)
            caller = asyncio.create_task(transfer(bank))
            await until(lambda: proxy.fired)
            caller.cancel()
            await asyncio.wait({caller})
            await until(lambda: not coordinator._require_engine().drivers)
            assert bank.balances() == (100, 100) and bank.in_doubt() == []
            # Its backend has not noticed the lost connection, but must not keep the row locked.
            query(bank.urls[1], "SELECT FROM account FOR UPDATE NOWAIT")
            await transfer(bank)
    assert bank.balances() == (70, 130)


async def test_isolation_level_set_in_pipeline_commits(bank: DurableBank) -> None:
    async with bank.coordinator:
        await bank.transfer()  # the session is now known to be able to record decisions
        async with bank.coordinator.transaction():
            connection = await bank.ledger.connection()
            async with connection.pipeline():
                await connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
                await bank.give(30)
            await bank.take(30)
    assert bank.balances() == (40, 160)
