"""A server with `max_prepared_transactions = 0`: the work it supports, and how the rest fails.

`ledger` is on that server; `accounts` can prepare unless a test says otherwise.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import AsyncExitStack
from pathlib import Path

import psycopg
import pytest

from syncpoint import ConfigurationError, Coordinator, OutcomeUnknown, Sagas, TransactionAborted
from syncpoint._operations.admin.check import run_checks
from syncpoint.coordinator.description import decode_description
from syncpoint.coordinator.engine import work_report
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.model import ABORT
from syncpoint.coordinator.participant import Level
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.transaction import diagnosis
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.participants.postgres.sql.responses import DatabaseUnavailable
from syncpoint.postgres import PostgreSQL
from tests.support.participants.http.services import Payments, Shop, open_shop, serving
from tests.support.participants.postgres.drivers import KINDS, Client
from tests.support.participants.postgres.durable_bank import QUICK, DurableBank
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.proxy import Fault, Proxy
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import new_database, query
from tests.support.waiting import PATIENCE, until

LEVELS = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]
HIDDEN_WRITE = (
    "WITH w AS (UPDATE account SET balance = balance + 30 WHERE id = 'alice' RETURNING 1) SELECT 1"
)


@pytest.fixture
def schema() -> str:
    return f"log_{secrets.token_hex(4)}"


@pytest.fixture
def log(stock_database: str, schema: str) -> str:
    return f"{stock_database}?schema={schema}"


@pytest.fixture
def bank(log: str, database: str, stock_database: str) -> DurableBank:
    return DurableBank(log, database, stock_database)


@pytest.fixture
def bank_with_file_log(tmp_path: Path, database: str, stock_database: str) -> DurableBank:
    return DurableBank(f"sqlite:///{tmp_path}/log.db", database, stock_database)


async def execute(participant: PostgreSQL, statement: str) -> None:
    await (await participant.connection()).execute(statement.encode())


async def transfer(bank: DurableBank, level: str = LEVELS[0], key: str | None = None) -> None:
    async with bank.coordinator.transaction(key=key):
        await execute(bank.ledger, f"SET TRANSACTION ISOLATION LEVEL {level}")
        await bank.give(30)
        await bank.take(30)


async def outlast_heartbeats(coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the running transaction count as a long one, and wait until heartbeats have seen it."""
    monkeypatch.setattr(work_report, "PUBLISH_AFTER_SECONDS", 0.0)
    count = coordinator._require_engine().cluster._heartbeat_count
    await until(lambda: coordinator._require_engine().cluster._heartbeat_count > count + 1)


def assert_final(raised: pytest.ExceptionInfo[TransactionAborted], fix: str) -> None:
    message = str(raised.value)
    assert not raised.value.retryable
    assert fix in message and "ALTER SYSTEM SET max_prepared_transactions = 100" in message


async def test_keyed_transactions_run_at_full_concurrency(log: str, stock_database: str) -> None:
    ledger = PostgreSQL("ledger", stock_database)
    coordinator = Coordinator(log, cluster="bank", participants=[ledger], settings=QUICK)
    all_open = asyncio.Barrier(20)

    @coordinator.transactional(idempotency_key=lambda note: note, record_result=True)
    async def enter(note: str) -> str:
        await execute(ledger, f"INSERT INTO entry (note) VALUES ('{note}')")
        await all_open.wait()
        return note.upper()

    async with coordinator:
        for _ in range(2):
            results = await asyncio.gather(*(enter(f"n{number}") for number in range(20)))
            assert results == [f"N{number}" for number in range(20)]
    assert query(stock_database, "SELECT count(*) FROM entry") == [(20,)]


@pytest.mark.parametrize("level", LEVELS)
async def test_atomic_commit_works_in_any_order_and_isolation_level(
    bank: DurableBank, level: str
) -> None:
    async with bank.coordinator as coordinator:
        await transfer(bank)
        await transfer(bank, level, "key")
        async with coordinator.transaction():
            await bank.take(30)
            await execute(bank.ledger, f"SET TRANSACTION ISOLATION LEVEL {level}")
            await bank.give(30)
    assert bank.balances() == (10, 190) and bank.in_doubt() == []


async def test_decision_recorded_by_a_branch_has_the_description(bank: DurableBank) -> None:
    async with bank.coordinator as coordinator:
        with pytest.raises(ValueError, match="no"):
            async with coordinator.transaction(name="refund") as aborted:
                await bank.give(30)
                raise ValueError("no")
        async with coordinator.transaction(name="pay", key="k", labels={"order": 17}) as committed:
            await bank.give(30)
            await bank.take(30)
    async with bank.coordinator as coordinator:
        readings = [
            await coordinator._require_engine().log.read(t.id_in_logs) for t in (aborted, committed)
        ]
    refund, pay = [decode_description(reading.record.description) for reading in readings]
    assert (refund.name, refund.abort.summary) == ("refund", "ValueError: no")
    assert (pay.name, pay.key, pay.labels, pay.abort) == ("pay", "k", {"order": "17"}, None)
    assert bank.balances() == (70, 130)


@pytest.mark.parametrize("change", ["abort", "horizon", "identity"])
async def test_staged_write_sees_log_changes_after_its_snapshot(
    bank: DurableBank, schema: str, change: str
) -> None:
    async with bank.coordinator as coordinator:
        log = coordinator._require_engine().log
        with pytest.raises(TransactionAborted):
            async with coordinator.transaction() as transaction:
                await execute(bank.ledger, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
                await bank.give(30)
                await bank.take(30)
                if change == "abort":
                    await log.propose(Proposal(transaction.id, ABORT))
                elif change == "horizon":
                    await log.raise_horizon(coordinator._require_engine().ids.generate())
                else:
                    update = f"UPDATE {schema}.log SET modified = 99 WHERE key = 'log/log'"
                    query(bank.urls[1], update)
    assert bank.balances() == (100, 100) and bank.in_doubt() == []


@pytest.mark.parametrize(
    ("fault", "balances"), [(Fault.LOSE_ANSWER, (70, 130)), (Fault.LOSE_REQUEST, (100, 100))]
)
async def test_staged_write_with_lost_commit_is_resolved_by_log(
    log: str, bank: DurableBank, fault: Fault, balances: tuple[int, int]
) -> None:
    async with Proxy(int(bank.urls[1].rpartition(":")[2].partition("/")[0])) as proxy:
        proxied = DurableBank(log, bank.urls[0], proxy.url(bank.urls[1]))
        async with proxied.coordinator:
            proxy.on(b"WITH step AS MATERIALIZED", fault)
            (error,) = await asyncio.gather(transfer(proxied, LEVELS[2]), return_exceptions=True)
            assert isinstance(error, TransactionAborted) == (fault is Fault.LOSE_REQUEST)
        assert proxy.fired == [fault]
    assert bank.balances() == balances and bank.in_doubt() == []


async def test_lock_is_compared_by_the_commit_that_records_the_decision(
    bank: DurableBank, schema: str
) -> None:
    async with bank.coordinator as coordinator:
        await bank.ledger._fences.create()
        async with coordinator.lock("a") as lock, coordinator.transaction(key="first"):
            await bank.ledger.connection(lock=lock)
            await bank.give(30)
            await bank.take(30)

        def take_lock_away(point: str) -> None:
            if point == "carry:before":
                query(bank.urls[1], f"DELETE FROM {schema}.log WHERE position('stolen' IN key) > 0")

        failpoint.install(take_lock_away)
        try:
            with pytest.raises(TransactionAborted, match="'stolen' is not held any more"):
                async with coordinator.lock("stolen") as lock, coordinator.transaction():
                    await bank.ledger.connection(lock=lock)
                    await bank.give(30)
                    await bank.take(30)
        finally:
            failpoint.install(None)
    assert bank.balances() == (70, 130) and bank.in_doubt() == []


@pytest.mark.parametrize("level", [LEVELS[0], LEVELS[2]])
@pytest.mark.parametrize("fixture", ["bank", "bank_with_file_log"])
async def test_long_transaction_commits_wherever_the_log_is(
    bank: DurableBank,
    bank_with_file_log: DurableBank,
    fixture: str,
    level: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bank = bank if fixture == "bank" else bank_with_file_log
    async with bank.coordinator as coordinator, coordinator.transaction():
        await outlast_heartbeats(coordinator, monkeypatch)
        await execute(bank.ledger, f"SET TRANSACTION ISOLATION LEVEL {level}")
        await bank.give(30)
        await outlast_heartbeats(coordinator, monkeypatch)
    assert bank.balances() == (100, 130)


async def test_saga_steps_and_saga_start_commit(bank: DurableBank) -> None:
    sagas = Sagas(bank.coordinator)

    @sagas.step(transactional=True, pivot=True)
    async def move() -> None:
        await bank.take(30)
        await bank.give(30)

    @sagas.saga
    async def pay() -> None:
        await move()

    async with bank.coordinator as coordinator:
        async with coordinator.transaction():
            await execute(bank.ledger, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
            await bank.give(1)
            handle = await pay.start()
        await handle.result()
    assert bank.balances() == (70, 131)


async def test_synchronous_transaction_and_enlisted_connection_commit(bank: DurableBank) -> None:
    def move() -> None:
        with bank.coordinator.blocking.transaction(key="thread"):
            connection = bank.ledger.blocking.connection()
            connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
            connection.execute(HIDDEN_WRITE)

    async with bank.coordinator, await psycopg.AsyncConnection.connect(bank.urls[1]) as own:
        await asyncio.to_thread(move)
        await own.set_isolation_level(psycopg.IsolationLevel.REPEATABLE_READ)
        async with bank.coordinator.transaction():
            await bank.ledger.enlist(own)
            await own.execute(HIDDEN_WRITE)
            await bank.take(30)
        assert await (await own.execute("SELECT 1")).fetchall() == [(1,)]
    assert bank.balances() == (70, 160)


async def test_pooler_in_transaction_mode_records_decisions(bank: DurableBank, schema: str) -> None:
    with Pgbouncer([bank.urls[1]], {"pool_mode": "transaction"}) as pooler:
        pooled = DurableBank(f"{pooler.urls[0]}?schema={schema}", bank.urls[0], pooler.urls[0])
        async with pooled.coordinator:
            for level in LEVELS:
                await transfer(pooled, level, key=level)
    assert bank.balances() == (10, 190) and bank.in_doubt() == []


async def test_foreign_tables_are_rejected_only_if_written(
    bank: DurableBank, stock_server: EmbeddedServer
) -> None:
    remote = psycopg.conninfo.conninfo_to_dict(new_database(stock_server))
    query(
        bank.urls[1],
        "CREATE EXTENSION postgres_fdw; CREATE SERVER other FOREIGN DATA WRAPPER postgres_fdw "
        f"OPTIONS (host '127.0.0.1', port '{remote['port']}', dbname '{remote['dbname']}'); "
        "CREATE USER MAPPING FOR PUBLIC SERVER other "
        f"OPTIONS (user '{remote['user']}', password '{remote['password']}'); "
        "CREATE FOREIGN TABLE away (balance int) SERVER other OPTIONS (table_name 'account')",
    )
    try:
        async with bank.coordinator as coordinator:
            await transfer(bank)
            with pytest.raises(TransactionAborted, match="foreign table") as raised:
                async with coordinator.transaction():
                    await execute(bank.ledger, "UPDATE away SET balance = 0")
                    await bank.take(30)
        assert query(bank.urls[1], "SELECT min(balance) FROM away") == [(100,)]
    finally:
        query(bank.urls[1], "DROP EXTENSION postgres_fdw CASCADE")
    assert_final(raised, "make that database a participant")
    assert bank.balances() == (70, 130) and bank.in_doubt() == []


async def test_role_without_log_privileges_gets_the_fix(
    bank: DurableBank, log: str, schema: str
) -> None:
    url = bank.urls[1]
    query(url, f"CREATE ROLE {schema} LOGIN PASSWORD 'secret'; GRANT ALL ON account TO {schema}")
    login = url.partition("://")[2].partition("@")[0]
    limited = DurableBank(log, bank.urls[0], url.replace(login, f"{schema}:secret"))
    async with limited.coordinator:
        with pytest.raises(TransactionAborted) as raised:
            await transfer(limited)
    assert_final(raised, "syncpoint log create --role")
    assert bank.balances() == (100, 100) and bank.in_doubt() == []
    findings = (await run_checks(limited.coordinator)).participants[1].findings
    assert [item.subject for item in findings if item.level is Level.MUST_CHANGE] == [
        "decision log"
    ]


@pytest.mark.parametrize("level", [LEVELS[0], LEVELS[2]])
async def test_reader_needs_no_prepare(bank_with_file_log: DurableBank, level: str) -> None:
    bank = bank_with_file_log
    async with bank.coordinator as coordinator, coordinator.transaction(key="key"):
        await execute(bank.ledger, f"SET TRANSACTION ISOLATION LEVEL {level}")
        await execute(bank.ledger, "SELECT * FROM account")
        await bank.take(30)
    assert bank.balances() == (70, 100)


async def test_only_writer_commits_in_one_phase_after_readers(
    bank_with_file_log: DurableBank, monkeypatch: pytest.MonkeyPatch
) -> None:
    bank = bank_with_file_log

    async def read_and_write(statement: str) -> None:
        async with bank.coordinator.transaction():
            await execute(bank.accounts, "SELECT * FROM account")
            await execute(bank.ledger, statement)

    async def lose_response(branch: object) -> None:
        await bank.ledger.rollback(branch)
        raise DatabaseUnavailable("lost")

    async with bank.coordinator:
        await read_and_write(HIDDEN_WRITE)
        with pytest.raises(TransactionAborted, match="entry_note_key"):
            await read_and_write("INSERT INTO entry (note) VALUES ('twice'), ('twice')")
        monkeypatch.setattr(bank.ledger, "commit_one_phase", lose_response)
        with pytest.raises(OutcomeUnknown):
            await read_and_write(HIDDEN_WRITE)
        assert not bank.accounts._require_open().branches
    assert bank.balances() == (100, 130)


@pytest.mark.parametrize("key", [None, "key"])
async def test_second_writer_with_log_elsewhere_is_final(
    bank_with_file_log: DurableBank, key: str | None
) -> None:
    async with bank_with_file_log.coordinator:
        with pytest.raises(TransactionAborted) as raised:
            await transfer(bank_with_file_log, key=key)
    assert_final(raised, "keep the decision log in that database")
    assert bank_with_file_log.balances() == (100, 100) and bank_with_file_log.in_doubt() == []


async def test_fenced_write_with_log_elsewhere_must_be_alone(
    bank_with_file_log: DurableBank,
) -> None:
    bank = bank_with_file_log
    async with bank.coordinator as coordinator, coordinator.lock("a") as lock:
        await bank.ledger._fences.create()
        async with coordinator.transaction():
            await bank.ledger.connection(lock=lock)
            await bank.give(30)
        with pytest.raises(TransactionAborted, match="holds a lock and has another part") as raised:
            async with coordinator.transaction():
                await bank.ledger.connection(lock=lock)
                await bank.give(30)
                await execute(bank.accounts, "SELECT * FROM account")
    assert_final(raised, "keep the decision log in that database")
    assert bank.balances() == (100, 130)


async def test_deadline_names_the_commit_that_records_the_decision(
    bank: DurableBank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnosis, "DIAGNOSIS_TIMEOUT", PATIENCE)
    note = "INSERT INTO entry (note) VALUES ('same')"  # its unique constraint is deferred
    async with bank.coordinator, await psycopg.AsyncConnection.connect(bank.urls[1]) as other:
        await other.execute(note)
        with pytest.raises(TransactionAborted, match="waited for a lock in `COMMIT`"):
            async with bank.coordinator.transaction(timeout=3.0, key="key"):
                await execute(bank.ledger, note)
        await other.rollback()


async def test_swallowed_error_is_reported_with_log_elsewhere(
    bank_with_file_log: DurableBank,
) -> None:
    bank = bank_with_file_log
    async with bank.coordinator as coordinator:
        with pytest.raises(TransactionAborted, match="the error was swallowed"):
            async with coordinator.transaction():
                await bank.take(30)
                with pytest.raises(psycopg.errors.DivisionByZero):
                    await execute(bank.ledger, "SELECT 1 / 0")
    assert bank.balances() == (100, 100) and bank.in_doubt() == []


async def test_key_with_log_elsewhere_fails_at_enlistment(stock_database: str) -> None:
    ledger = PostgreSQL("ledger", stock_database)
    async with Coordinator("memory:", cluster="bank", participants=[ledger]) as coordinator:
        with pytest.raises(TransactionAborted) as raised:
            async with coordinator.transaction(key="key"):
                with pytest.raises(ConfigurationError, match="idempotency key"):
                    await ledger.connection()
    assert_final(raised, "keep the decision log in that database")


async def test_saga_step_that_cannot_commit_logs_the_fix(
    bank_with_file_log: DurableBank, caplog: pytest.LogCaptureFixture
) -> None:
    bank, sagas = bank_with_file_log, Sagas(bank_with_file_log.coordinator)

    @sagas.step(transactional=True, pivot=True)
    async def move() -> None:
        await bank.give(30)

    @sagas.saga
    async def pay() -> None:
        await move()

    async with bank.coordinator:
        await pay.start()
        async with asyncio.timeout(10):
            await until(lambda: "keep the decision log in that database" in caplog.text)
    assert bank.balances() == (100, 100)


async def test_two_stock_databases_allow_one_writer(
    log: str, stock_database: str, stock_server: EmbeddedServer
) -> None:
    bank = DurableBank(log, new_database(stock_server), stock_database)
    async with bank.coordinator as coordinator:
        assert coordinator._require_engine().limiter.max_slots == 4
        for reader, writer in ((bank.accounts, bank.ledger), (bank.ledger, bank.accounts)):
            async with coordinator.transaction():
                await execute(reader, "SELECT * FROM account")
                await execute(writer, HIDDEN_WRITE)
        with pytest.raises(TransactionAborted, match="cannot prepare either") as raised:
            await transfer(bank)
    assert_final(raised, "separate transactions")
    assert bank.balances() == (130, 130)


async def test_caller_commits_with_called_service(
    log: str, stock_database: str, database: str
) -> None:
    payments = Payments(log, database)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(payments.coordinator)
        url = await stack.enter_async_context(serving(payments.proxy))
        shop = Shop(log, (stock_database, database), payments, url)
        await stack.enter_async_context(shop.coordinator)
        await stack.enter_async_context(shop.client)
        for first, second in ((shop.take, shop.call), (shop.call, shop.take)):
            async with shop.coordinator.transaction():
                await first()
                await second()
        assert await shop.settled() == (40, 160)


async def test_called_service_that_writes_is_final(
    tmp_path: Path, stock_database: str, database: str
) -> None:
    async with open_shop(tmp_path, (database, stock_database)) as shop:
        with pytest.raises(TransactionAborted, match="a called service") as raised:
            async with shop.coordinator.transaction():
                await shop.take()
                await shop.call()
        assert await shop.settled() == (100, 100)
    assert_final(raised, "outside the transaction")


async def test_check_lists_available_work(
    bank: DurableBank, bank_with_file_log: DurableBank
) -> None:
    async with bank.coordinator:
        pass
    for subject, candidate in (("available", bank), ("unavailable", bank_with_file_log)):
        findings = (await run_checks(candidate.coordinator)).participants[1].findings
        assert all(item.level is not Level.MUST_CHANGE for item in findings)
        assert [item.subject for item in findings if "idempotency keys" in item.message] == [
            subject
        ]


async def test_check_does_not_move_a_new_or_unreachable_log_to_its_own_database(
    log: str, stock_database: str
) -> None:
    async def list_subjects(url: str) -> list[str]:
        participants = [PostgreSQL("ledger", stock_database)]
        report = await run_checks(Coordinator(url, cluster="bank", participants=participants))
        findings = report.participants[0].findings
        assert not [item for item in findings if "keep the decision log" in item.fix]
        return [item.subject for item in findings if "idempotency keys" in item.message]

    other_spelling = log.replace("127.0.0.1", "localhost").replace("postgresql:", "postgres:")
    assert await list_subjects(log) == await list_subjects(other_spelling) == ["available"]
    assert await list_subjects(log.replace("://", "://unknown_")) == []


@pytest.mark.long
async def test_restart_with_another_setting_takes_effect(tmp_path: Path, database: str) -> None:
    with PrivateServer(max_prepared_transactions=0) as server:
        bank = DurableBank(f"sqlite:///{tmp_path}/log.db", database, new_database(server))
        async with bank.coordinator:
            for slots in (3, 0):
                query(server.url(), f"ALTER SYSTEM SET max_prepared_transactions = {slots}")
                await asyncio.to_thread(server.stop)
                await asyncio.to_thread(server.start)
                if slots:
                    await transfer(bank)
                else:
                    with pytest.raises(TransactionAborted) as raised:
                        await transfer(bank)
                    assert_final(raised, "keep the decision log in that database")
                assert bank.ledger.at_once == (2 if slots else 4)
        assert bank.balances() == (70, 130)


@pytest.mark.parametrize(
    "kind",
    [
        kind if kind == "asyncpg-engine" else pytest.param(kind, marks=pytest.mark.long)
        for kind in KINDS
    ],
)
async def test_other_drivers_commit_without_prepare(
    kind: str, log: str, stock_database: str, database: str
) -> None:
    client = Client(kind, stock_database)
    bank = DurableBank(log, client.target, database)
    try:
        async with bank.coordinator:
            for level in LEVELS:
                # A raw connection of these drivers has its isolation level from the start.
                first = f"SET TRANSACTION ISOLATION LEVEL {level}" if client.shape else "SELECT 1"
                await client.transfer(bank, first, HIDDEN_WRITE)
        bank = DurableBank("memory:", client.target, database)
        async with bank.coordinator:
            await client.transfer(bank, "SELECT 1")
            with pytest.raises(TransactionAborted) as raised:
                await client.transfer(bank, HIDDEN_WRITE)
    finally:
        await client.close()
    assert_final(raised, "keep the decision log in that database")
    balances = "SELECT balance FROM account ORDER BY id"
    assert query(stock_database, balances) == [(190,), (100,)]
    assert query(database, balances) == [(100,), (104,)]
