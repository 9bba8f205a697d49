"""`Coordinator` as a service author uses it, on real servers and a real log file."""

from __future__ import annotations

import asyncio
import os
import re
from pathlib import Path

import apsw
import pytest

from syncpoint import (
    ConfigurationError,
    Coordinator,
    LogUnavailable,
    Settings,
    Status,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.model import id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.durable_bank import QUICK, DurableBank
from tests.support.servers.postgres import query
from tests.support.waiting import until


@pytest.fixture
def log_url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path / 'log.db'}"


@pytest.fixture
def bank(log_url: str, database: str, second_database: str) -> DurableBank:
    return DurableBank(log_url, database, second_database)


async def test_commit_applies_to_both_databases_and_is_logged(bank: DurableBank) -> None:
    async with bank.coordinator as coordinator, coordinator.transaction() as transaction:
        await bank.take(30)
        await bank.give(30)
        known = transaction.id
    async with bank.coordinator as coordinator:
        assert await coordinator.status(known) is Status.COMMITTED
        assert await coordinator.abort(known) is Status.COMMITTED
    assert bank.balances() == (70, 130)
    assert bank.in_doubt() == []


async def test_exception_rolls_back_both_databases(bank: DurableBank) -> None:
    @bank.coordinator.transactional(timeout=5)
    async def transfer(amount: int) -> None:
        await bank.take(amount)
        await bank.give(amount)
        raise ValueError("changed my mind")

    async with bank.coordinator:
        with pytest.raises(ValueError, match="changed my mind"):
            await transfer(30)
    assert bank.balances() == (100, 100)


async def test_constraint_violation_aborts_both_databases(bank: DurableBank) -> None:
    @bank.coordinator.transactional
    async def transfer() -> None:
        await bank.give(30)
        connection = await bank.accounts.connection()
        await connection.execute("INSERT INTO entry (note) VALUES ('twice'), ('twice')")

    async with bank.coordinator:
        with pytest.raises(TransactionAborted, match="23505"):
            await transfer()
    assert bank.balances() == (100, 100)
    assert bank.in_doubt() == []


async def test_transactional_returns_result_and_nested_calls_join(bank: DurableBank) -> None:
    @bank.coordinator.transactional
    async def take(amount: int) -> int:
        await bank.take(amount)
        return amount

    @bank.coordinator.transactional
    async def transfer(amount: int) -> int:
        taken = await take(amount)
        await bank.give(taken)
        return taken

    async with bank.coordinator:
        assert await transfer(10) == 10
    assert bank.balances() == (90, 110)


async def test_concurrent_tasks_share_the_branch_and_transactions_do_not(bank: DurableBank) -> None:
    @bank.coordinator.transactional
    async def transfer(who: str) -> None:
        await asyncio.gather(bank.take(1, who), bank.give(1, who), bank.take(1, who))

    async with bank.coordinator:
        await asyncio.gather(transfer("alice"), transfer("bob"))
    assert bank.balances("alice") == (98, 101)
    assert bank.balances("bob") == (98, 101)


async def test_abort_by_id_ends_undecided_transaction(bank: DurableBank) -> None:
    async with bank.coordinator as coordinator:
        with pytest.raises(TransactionAborted, match="an abort was recorded first"):
            async with coordinator.transaction() as transaction:
                await bank.take(30)
                assert await coordinator.status(transaction.id) is Status.UNDECIDED
                assert await coordinator.abort(transaction.id) is Status.ABORTED
    assert bank.balances() == (100, 100)


async def test_status_of_id_older_than_log_is_forgotten(bank: DurableBank) -> None:
    async with bank.coordinator as coordinator:
        ancient = id_floor(now_ms() - 86_400_000)
        assert await coordinator.status(ancient) is Status.FORGOTTEN
        assert await coordinator.abort(ancient) is Status.FORGOTTEN
        with pytest.raises(ValueError, match="is not a transaction id"):
            await coordinator.status("order-42")


async def test_background_sweep_rolls_back_orphan(bank: DurableBank) -> None:
    async with bank.coordinator as coordinator:
        engine = coordinator._require_engine()
        orphan = f"sp:{engine.identity.id}:{'d' * 16}:{id_floor(now_ms())}:{'0' * 16}"
        foreign = orphan.replace(engine.identity.id, "f" * 16)
        for gid in (orphan, foreign):
            query(bank.urls[0], f"BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION '{gid}'")
        await until(lambda: orphan not in bank.in_doubt())
        assert bank.in_doubt() == [foreign]
    query(bank.urls[0], f"ROLLBACK PREPARED '{foreign}'")


async def test_coordinator_reopens_on_another_loop_but_is_not_shared(bank: DurableBank) -> None:
    def open_elsewhere() -> None:
        async def use() -> None:
            with pytest.raises(TransactionError, match="another event loop"):
                async with bank.coordinator.transaction():
                    pass

        asyncio.run(use())

    async with bank.coordinator:
        await asyncio.to_thread(open_elsewhere)

    def transfer_elsewhere() -> None:
        async def transfer() -> None:
            async with bank.coordinator as coordinator, coordinator.transaction():
                await bank.take(5)
                await bank.give(5)

        asyncio.run(transfer())

    await asyncio.to_thread(transfer_elsewhere)
    await asyncio.to_thread(transfer_elsewhere)
    assert bank.balances() == (90, 110)


def test_coordinator_reopens_after_loop_ended_without_close(bank: DurableBank) -> None:
    """As in test suites with a loop for each test, whose fixtures forget to close."""

    async def open_only() -> None:
        await bank.coordinator.open()

    async def use() -> None:
        with pytest.raises(TransactionError, match="has ended"):
            await bank.coordinator.status("0199c82c-be12-7003-8000-000000000003")
        async with bank.coordinator as coordinator, coordinator.transaction():
            await bank.take(30)
            await bank.give(30)

    asyncio.run(open_only())
    asyncio.run(use())
    assert bank.balances() == (70, 130)
    asyncio.run(open_only())
    with bank.coordinator.blocking, bank.coordinator.blocking.transaction():
        bank.accounts.blocking.connection().execute("UPDATE account SET balance = 1")
    assert bank.balances()[0] == 1


async def test_closed_coordinator_error_explains_usage(bank: DurableBank) -> None:
    with pytest.raises(TransactionError, match="async with coordinator"):
        async with bank.coordinator.transaction():
            pass
    async with bank.coordinator:
        with pytest.raises(TransactionError, match="open already"):
            await bank.coordinator.open()
    await bank.coordinator.close()


async def test_coordinator_must_be_reopened_after_fork() -> None:
    coordinator = Coordinator("memory:", cluster="bank", settings=QUICK)
    async with coordinator:
        coordinator._pid = os.getppid()
        with pytest.raises(TransactionError, match="before a fork"):
            async with coordinator.transaction():
                pass


async def test_one_database_under_two_names_is_refused(log_url: str, database: str) -> None:
    twice = [PostgreSQL("accounts", database), PostgreSQL("ledger", database)]
    coordinator = Coordinator(log_url, cluster="bank", participants=twice)
    with pytest.raises(ConfigurationError, match="'accounts' and 'ledger' are one resource"):
        await coordinator.open()
    assert repr(coordinator) == "<Coordinator bank closed: accounts, ledger>"


def test_two_participants_of_one_name_are_refused(database: str) -> None:
    twice = [PostgreSQL("accounts", database), PostgreSQL("accounts", database)]
    with pytest.raises(ConfigurationError, match="two participants are named 'accounts'"):
        Coordinator("memory:", cluster="bank", participants=twice)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"log": "http://a:8500/shop"}, "not built"),
        ({"log": "etcd://a:2379"}, "has no prefix"),
        ({"log": "sqlite://file.db"}, "sqlite:///"),
        ({"log": "mysql://db"}, "no log of the kind mysql"),
        ({"log": None}, "log is None, which is not a URL"),
        ({"log": Path("syncpoint.db")}, "sqlite:///"),
        ({"cluster": "  "}, "cluster is '  '"),
        ({"cluster": 7}, "cluster is 7"),
        ({"participants": PostgreSQL("accounts", "postgresql://db")}, r"give a list"),
        ({"participants": ["accounts"]}, "'accounts' is not a participant"),
        ({"participants": [PostgreSQL]}, "is not a participant"),
        ({"settings": {"timeout": 5}}, "give Settings"),
        ({"settings": Settings(timeout=400)}, "timeout is 400 s, above max_timeout"),
        ({"settings": Settings(retention=600)}, "more than twice max_timeout"),
        ({"settings": Settings(sweep_interval=0)}, "sweep_interval is 0"),
    ],
)
def test_constructor_rejects_invalid_arguments(arguments: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        Coordinator(**{"log": "memory:", "cluster": "bank", **arguments})  # type: ignore[arg-type]


def test_timeout_above_maximum_is_rejected() -> None:
    coordinator = Coordinator("memory:", cluster="bank")
    with pytest.raises(ConfigurationError, match="timeout is 1000"):
        coordinator.transaction(timeout=1000)


async def test_unreadable_record_affects_only_its_transaction(
    bank: DurableBank, tmp_path: Path
) -> None:
    async with bank.coordinator as coordinator, coordinator.transaction() as transaction:
        await bank.take(1)
        await bank.give(1)
        damaged = transaction.id
    connection = apsw.Connection(str(tmp_path / "log.db"))
    connection.execute("UPDATE record SET decision = x'ff00ff', unfinished = 1")
    connection.close()
    async with bank.coordinator as coordinator:
        report = await coordinator.recover()
        assert list(report.unreadable) == [damaged] and not report.clean
        with pytest.raises(LogUnavailable, match=damaged):
            await coordinator.status(damaged)
        async with coordinator.transaction():
            await bank.take(1)
            await bank.give(1)
    assert bank.balances() == (98, 102)


async def test_several_coordinators_share_one_log_file(
    log_url: str, database: str, second_database: str
) -> None:
    banks = [DurableBank(log_url, database, second_database) for _ in range(3)]

    async def transfer(bank: DurableBank) -> None:
        async with bank.coordinator.transaction():
            await bank.take(1)
            await bank.give(1)

    async with banks[0].coordinator, banks[1].coordinator, banks[2].coordinator:
        await asyncio.gather(*(transfer(bank) for bank in banks for _ in range(10)))
        identities = {bank.coordinator._require_engine().identity for bank in banks}
        alive = await banks[0].coordinator._require_engine().members.alive()
    assert len(identities) == 1 and len(alive) == 3
    assert banks[0].balances() == (70, 130)


async def test_from_config_builds_working_coordinator(
    tmp_path: Path, database: str, second_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "ledger-url").write_text(second_database + "\n")
    monkeypatch.setenv("ACCOUNTS_URL", database)
    file = tmp_path / "syncpoint.toml"
    file.write_text(
        f"""
        cluster = "bank"
        log = "sqlite:///{tmp_path / "log.db"}"
        [participants.accounts]
        kind = "postgresql"
        url = "${{ACCOUNTS_URL}}"
        pool_size = 3
        [participants.ledger]
        kind = "postgresql"
        url = "file:ledger-url"
        [settings]
        retention = 1200
        """
    )
    coordinator = Coordinator.from_config(file)
    assert coordinator.settings.retention == 1200
    async with coordinator:
        assert (await coordinator.recover()).clean


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("cluster = ", "Invalid value"),
        ("cluster = 'c'\nlog = 7", "log is 7: write where the decision log is"),
        ("log = 'memory:'", "cluster is missing: write"),
        ("cluster = ' '\nlog = 'memory:'", "cluster is ' '"),
        ("cluster = 'c'\nlog = 'sqlite:log.db'", "needs three before a path"),
        ("cluster = 'c'\nlog = 'memory:'\nlogs = 1", "unknown key 'logs'"),
        ("cluster = 'c'\nlog = '${NOWHERE}'", "log: the environment has no variable NOWHERE"),
        ("cluster = 'c'\nlog = 'file:none'", "log: the secret"),
        ("cluster = 'c'\nlog = 'memory:'\n[settings]\ntimeuot = 3", "timeuot"),
        ("cluster = 'c'\nlog = 'memory:'\n[participants.a]\nurl = 'x'", "a.kind is missing: write"),
        (
            "cluster = 'c'\nlog = 'memory:'\n[participants.a]\nkind = 'oracle'",
            "unknown kind 'oracle': there are",
        ),
        (
            "cluster = 'c'\nlog = 'memory:'\n[participants.a]\nkind = 'postgresql'\nuri = 'x'",
            "uri",
        ),
    ],
)
def test_invalid_config_error_names_file_and_field(tmp_path: Path, text: str, message: str) -> None:
    file = tmp_path / "syncpoint.toml"
    file.write_text(text)
    with pytest.raises(ConfigurationError, match=re.escape(message)) as raised:
        Coordinator.from_config(file)
    assert str(file) in str(raised.value)


def test_missing_config_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="no such file"):
        Coordinator.from_config(tmp_path / "syncpoint.toml")
