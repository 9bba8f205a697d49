"""The snippets of the pages on transactions, PostgreSQL and locks, on real servers."""

from __future__ import annotations

import asyncio
import shlex
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import asyncpg
import psycopg
import pytest
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from syncpoint import AlreadyDecided, Coordinator, LockLost, TransactionError
from syncpoint.coordinator.description import decode_description
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import unreachable, vote_no
from tests.integration.howto import page
from tests.integration.howto.serving import database_url
from tests.support.coordinator.deadlock_detection import detects_deadlocks
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import new_log, query

BALANCE = "SELECT balance FROM account WHERE id = 'alice'"
ENTRIES = "SELECT account, amount FROM entry ORDER BY id"
BALANCES = "SELECT id, balance FROM account ORDER BY id"

Define = Callable[[str], None]


class Base(DeclarativeBase): ...


class Entry(Base):
    __tablename__ = "entry"
    id: Mapped[int] = mapped_column(primary_key=True)
    account: Mapped[str]
    amount: Mapped[int]


def guide_snippets(name: str) -> list[str]:
    return page.blocks(page.guide(name), "python")


def topic_snippets(name: str) -> list[str]:
    """Return the snippets of a guide, and those of the reference page that continues it."""
    return page.blocks(page.guide(name) + page.reference(name), "python")


def execute_snippets(snippets: list[str], names: dict[str, Any]) -> dict[str, Any]:
    """Execute the snippets in order with `names` as their globals, and return those."""
    for snippet in snippets:
        exec(compile(snippet, "snippet", "exec", dont_inherit=True), names)
    return names


@pytest.fixture
def names(
    database: str,
    second_database: str,
    postgres_server: EmbeddedServer,
    monkeypatch: pytest.MonkeyPatch,
) -> dict[str, Any]:
    """The names that the transactions guide defines, on which the other guides build."""
    with psycopg.connect(second_database) as conn:
        conn.execute("ALTER TABLE entry ADD account text, ADD amount int")
    monkeypatch.setenv("ACCOUNTS_URL", database)
    monkeypatch.setenv("LEDGER_URL", second_database)
    monkeypatch.setenv("SYNCPOINT_LOG", new_log(postgres_server))
    return execute_snippets(guide_snippets("transactions"), {})


async def test_transactions_guide_snippets_run(
    names: dict[str, Any], database: str, second_database: str
) -> None:
    async with names["coordinator"]:
        assert await names["total"]() == 200
        await names["withdraw"]("alice", 30)
        assert await names["charge"]("42", 7) == await names["charge"]("42", 7) == 2
        await asyncio.to_thread(names["deposit"], "alice", 5)
        assert await names["total"]() == 198
    assert query(database, BALANCE) == [(75,)]
    assert query(second_database, ENTRIES) == [("alice", -30), ("42", 7)]


async def test_block_and_retry_examples_commit(names: dict[str, Any], database: str) -> None:
    await names["main"]()
    async with names["coordinator"]:
        await names["add_interest"]("bob")
    assert query(database, BALANCES) == [("alice", 70), ("bob", 82)]


@detects_deadlocks
async def test_ordered_transfers_need_no_retry(
    names: dict[str, Any], database: str, second_database: str
) -> None:
    alice = ("accounts", "alice")
    bob = ("ledger", "bob")
    transfers = [(alice, bob, 3), (bob, alice, 1)] * 4
    async with names["coordinator"]:
        await asyncio.gather(*(names["transfer"](*each) for each in transfers))
    assert query(database, BALANCES) == [("alice", 92), ("bob", 100)]
    assert query(second_database, BALANCES) == [("alice", 100), ("bob", 108)]


async def test_task_group_example_is_atomic(names: dict[str, Any], database: str) -> None:
    async with names["coordinator"]:
        await names["withdraw_from_each"]({"alice": 1, "bob": 2})
        with pytest.raises(ExceptionGroup):
            await names["withdraw_from_each"]({"alice": 1, "bob": 500})
    assert query(database, BALANCES) == [("alice", 99), ("bob", 98)]


async def test_labels_reach_the_log(names: dict[str, Any]) -> None:
    execute_reference(names)
    async with names["coordinator"] as coordinator:
        async with coordinator.transaction() as transaction:
            await names["pay"]("42", account="alice", prices=[3, 4])
        reading = await coordinator._require_engine().log.read(transaction.id)
    assert decode_description(reading.record.description).labels == {"order": "42", "amount": "7"}


@pytest.fixture
def define(names: dict[str, Any], second_database: str) -> Define:
    """A function that executes the snippet on PostgreSQL with a given text into `names`."""
    names.update(Entry=Entry, AsyncSession=AsyncSession)

    def execute(text: str) -> None:
        [snippet] = [each for each in topic_snippets("postgresql") if text in each]
        execute_snippets([snippet], names)

    return execute


async def test_savepoint_skips_duplicate(
    names: dict[str, Any], define: Define, second_database: str
) -> None:
    define("add_entry")
    define("import_entries")
    async with names["coordinator"]:
        await names["add_entry"]("alice", 3)
        entries = [Entry(id=number, account="bob", amount=number) for number in (2, 1, 3)]
        assert await names["import_entries"](entries) == 1
    assert query(second_database, ENTRIES) == [("alice", 3), ("bob", 2), ("bob", 3)]


async def test_isolation_example_is_serializable(
    names: dict[str, Any], define: Define, second_database: str
) -> None:
    level = "current_setting('transaction_isolation')"
    query(second_database, f"ALTER TABLE entry ALTER note SET DEFAULT {level}")
    define("add_welcome_bonus")
    async with names["coordinator"]:
        await names["add_welcome_bonus"]("alice")
        await names["add_welcome_bonus"]("alice")
    assert query(second_database, "SELECT note, amount FROM entry") == [("serializable", 10)]


async def test_configure_applies_to_each_transaction(names: dict[str, Any], define: Define) -> None:
    define("configure=")
    reports = names["reports"]
    async with Coordinator("memory:", cluster="shop", participants=[reports]) as coordinator:
        for _ in range(2):
            async with coordinator.transaction():
                conn = await reports.connection()
                cursor = await conn.execute("SHOW transaction_isolation")
                assert await cursor.fetchone() == {"transaction_isolation": "repeatable read"}


async def test_own_sessions_and_connections_join(
    names: dict[str, Any], define: Define, second_database: str
) -> None:
    define("add_credit")
    async with names["coordinator"], asyncpg.create_pool(second_database, min_size=1) as pool:
        await names["add_credit"](pool, "alice")

    engine = create_async_engine(second_database.replace("://", "+psycopg://", 1))
    names.update(engine=engine, ledger=PostgreSQL("ledger", engine))
    names["coordinator"] = Coordinator("memory:", cluster="shop", participants=[names["ledger"]])
    for function in ("refund_fee", "add_fee"):
        define(function)
        async with names["coordinator"] as coordinator, AsyncSession(names["engine"]) as session:
            await names[function](session, "alice")
            with pytest.raises(LookupError):
                async with coordinator.transaction():
                    await names[function](session, "bob")
                    raise LookupError
        await names["engine"].dispose()
    assert query(second_database, ENTRIES) == [("alice", 5), ("alice", 1), ("alice", -1)]


async def test_error_handling_examples_keep_their_writes(
    names: dict[str, Any], define: Define, second_database: str
) -> None:
    for text in ("add_fee", "save_entry", "pay_out"):
        define(text)
    async with names["coordinator"]:
        for expected in ("saved", "duplicate"):
            assert await names["save_entry"](Entry(id=0, account="alice", amount=3)) == expected
        with pytest.raises(PermissionError):
            await names["pay_out"]("bob", 101)
        await names["pay_out"]("bob", 5)
    await names["engine"].dispose()
    assert query(second_database, ENTRIES) == [("alice", 3), ("bob", 0), ("bob", -5)]


async def test_log_in_participant_commits(
    names: dict[str, Any], define: Define, second_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHOP_URL", second_database)
    define("participants=[shop]")
    async with names["coordinator"] as coordinator, coordinator.transaction(key="reset"):
        conn = await names["shop"].connection()
        await conn.execute("UPDATE account SET balance = 0")
    assert query(second_database, BALANCE) == [(0,)]


async def test_locks_guide_snippets_run(
    names: dict[str, Any], database: str, tmp_path: Path
) -> None:
    (tmp_path / "bank.py").write_text(guide_snippets("transactions")[0])

    async def run(command: str) -> str:
        arguments = [sys.executable, "-m", *shlex.split(command), "--app", "bank:coordinator"]
        return await asyncio.to_thread(subprocess.check_output, arguments, cwd=tmp_path, text=True)

    text = page.guide("locks") + page.reference("locks")
    create, show, free = "".join(page.blocks(text, "sh")).splitlines()
    await run(create)
    execute_snippets(topic_snippets("locks"), names)
    async with names["coordinator"] as coordinator:
        await names["collect_fees"](["alice", "bob"])
        await names["close_account"]("bob")
        assert query(database, BALANCES) == [("alice", 99), ("bob", 0)]
        await names["delete_account"]("bob")
        assert query(database, BALANCES) == [("alice", 99)]
        with pytest.raises(LockLost):
            async with coordinator.lock("account/alice", ttl=300):
                assert "account/alice" in await run(show)
                await run(free)
        await names["reset_balance"]("alice")
    assert query(database, BALANCE) == [(0,)]


def test_setup_sql_enables_prepared_transactions_after_restart() -> None:
    [script] = page.blocks(page.guide("postgresql"), "sql")
    with closing(PrivateServer({"max_prepared_transactions": "0"})) as server:
        url = database_url(server.start())
        with psycopg.connect(url, autocommit=True) as conn:
            for statement in script.splitlines():
                conn.execute(statement.encode())
        assert query(url, "SHOW max_prepared_transactions") == [("0",)]
        server.stop()
        server.start()
        assert query(url, "SHOW max_prepared_transactions") == [("100",)]


@pytest.mark.usefixtures("no_slow_transactions")
async def test_exception_example_tells_outcomes_apart(names: dict[str, Any], database: str) -> None:
    async with names["coordinator"] as coordinator:
        for retryable, expected in [(True, "try again"), (False, "failed")]:
            with vote_no(names["ledger"], retryable=retryable):
                assert await names["try_withdraw"]("alice", 1) == expected
        assert await names["try_withdraw"]("alice", 1) == "done"

        @coordinator.transactional
        async def withdraw_in_one_phase(account: str, amount: int) -> None:
            await names["add_interest"](account)

        names["withdraw"] = withdraw_in_one_phase
        with unreachable(names["accounts"]):
            assert (await names["try_withdraw"]("bob", 1)).startswith("pending as ")
    assert query(database, BALANCE) == [(99,)]


async def test_synchronous_function_cannot_join_through_thread(names: dict[str, Any]) -> None:
    async with names["coordinator"] as coordinator, coordinator.transaction():
        with pytest.raises(TransactionError, match="is synchronous"):
            await asyncio.to_thread(names["deposit"], "alice", 5)


async def test_fencing_example_rejects_older_token(names: dict[str, Any], database: str) -> None:
    query(database, "CREATE TABLE report AS SELECT 0 AS total, 0::bigint AS token")
    execute_snippets(topic_snippets("locks"), names)
    archive = await psycopg.AsyncConnection.connect(database, autocommit=True)
    async with archive, names["coordinator"]:
        await names["publish_report"](archive)
        query(database, "UPDATE report SET total = total + 1, token = token * 2")
        with pytest.raises(LockLost, match="a later holder"):
            await names["publish_report"](archive)
    assert query(database, "SELECT total FROM report") == [(201,)]


def execute_reference(names: dict[str, Any]) -> None:
    names.update(Entry=Entry, AsyncSession=AsyncSession, AsyncIterator=AsyncIterator)
    text = (page.DOCS / "reference/transactions.md").read_text("utf-8")
    execute_snippets(page.blocks(text, "python"), names)


async def test_reference_key_and_generator_examples(names: dict[str, Any], database: str) -> None:
    execute_reference(names)
    async with names["coordinator"]:
        async for account in names["account_ids"]():
            await names["charge_fee"](account, account=account, trace_id="first")
            with pytest.raises(AlreadyDecided):
                await names["charge_fee"](account, account=account, trace_id="second")
    assert query(database, BALANCES) == [("alice", 99), ("bob", 99)]


async def test_reference_session_examples(names: dict[str, Any], second_database: str) -> None:
    engine = create_async_engine(second_database.replace("://", "+psycopg://", 1))
    names["ledger"] = PostgreSQL("ledger", engine, auto_enlist="strict")
    names["coordinator"] = Coordinator("memory:", cluster="shop", participants=[names["ledger"]])
    execute_reference(names)
    async with names["coordinator"]:
        async with AsyncSession(engine) as session:
            await names["add_entries"](session)
        async with AsyncSession(engine) as session:
            await names["double_entry"](session, 1)
    await engine.dispose()
    assert query(second_database, ENTRIES) == [("alice", 2)]
