"""External psycopg connections, which the participant controls only while they are enlisted."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from contextvars import copy_context
from typing import Any

import psycopg
import pytest
from psycopg import AsyncConnection, IsolationLevel
from psycopg.conninfo import make_conninfo

from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.participants.postgres.bank import (
    GIVE,
    SLOW,
    TAKE,
    Bank,
    blocking_bank,
    is_statement_running,
)
from tests.support.participants.postgres.lock_waits import blocked_statement
from tests.support.proxy import Fault, Proxy
from tests.support.servers.postgres import new_database, query
from tests.support.waiting import until, until_blocking


@pytest.fixture
async def bank(database: str, second_database: str) -> AsyncIterator[Bank]:
    bank = Bank((database, second_database))
    async with bank.coordinator:
        yield bank


@asynccontextmanager
async def external_connection(url: str, **options: Any) -> AsyncIterator[AsyncConnection[Any]]:
    connection = await AsyncConnection.connect(url, **options)
    try:
        yield connection
    finally:
        await connection.close()


async def give(bank: Bank) -> None:
    await (await bank.ledger.connection()).execute(GIVE.encode())


@pytest.mark.parametrize("autocommit", [False, True])
async def test_enlisted_connection_commits_and_is_released(bank: Bank, autocommit: bool) -> None:
    async with external_connection(bank.direct[0], autocommit=autocommit) as external:
        for _ in range(2):
            async with bank.coordinator.transaction():
                await bank.accounts.enlist(external)
                await bank.accounts.enlist(external)
                await external.execute(TAKE.encode())
                await give(bank)
        assert bank.balances() == (98, 102) and bank.nothing_is_prepared()
        assert external.autocommit is autocommit
        await external.execute(TAKE.encode())
        assert bank.balances() == ((97 if autocommit else 98), 102)
        await external.rollback()
        await external.set_autocommit(not autocommit)


async def test_exception_rolls_back_and_leaves_connection_usable(bank: Bank) -> None:
    async with external_connection(bank.direct[0]) as external:
        with pytest.raises(ZeroDivisionError):
            async with bank.coordinator.transaction():
                await bank.accounts.enlist(external)
                await external.execute(TAKE.encode())
                await give(bank)
                raise ZeroDivisionError
        assert bank.balances() == (100, 100)
        await external.execute(TAKE.encode())
        await external.commit()
        assert bank.balances() == (99, 100)


async def test_rollback_keeps_prepared_statements_consistent(bank: Bank) -> None:
    async with external_connection(bank.direct[0], prepare_threshold=0) as external:
        with pytest.raises(ZeroDivisionError):
            async with bank.coordinator.transaction():
                await bank.accounts.enlist(external)
                await external.execute(TAKE.encode())
                raise ZeroDivisionError
        for _ in range(2):
            await external.execute(TAKE.encode())
        await external.commit()
        assert bank.balances() == (98, 100)


async def test_forbidden_methods_raise_while_enlisted(bank: Bank) -> None:
    async with external_connection(bank.direct[0]) as external:
        async with bank.coordinator.transaction():
            await bank.accounts.enlist(external)
            for method in (
                external.commit,
                external.rollback,
                external.close,
                lambda: external.set_autocommit(True),
                lambda: external.tpc_begin("x"),
                external.tpc_prepare,
                external.tpc_commit,
                external.tpc_rollback,
            ):
                with pytest.raises(TransactionError, match="is not possible"):
                    await method()
            with pytest.raises(TransactionError, match="returning from the transactional"):
                async with external:
                    await external.execute(TAKE.encode())
            with pytest.raises(ZeroDivisionError):
                async with external.transaction():
                    await external.execute(TAKE.encode())
                    raise ZeroDivisionError
            await give(bank)
        assert bank.balances() == (99, 101)
        await external.commit()
        assert not {"commit", "rollback", "wait"} & vars(external).keys()


async def test_managed_connection_shares_enlisted_session(bank: Bank) -> None:
    async with external_connection(bank.direct[0]) as external:
        async with bank.coordinator.transaction():
            await bank.accounts.enlist(external)
            managed = await bank.accounts.connection()
            assert managed.info.backend_pid == external.info.backend_pid
            numbers = [
                await cursor.fetchone()
                for cursor in await asyncio.gather(
                    *(
                        (external if n % 2 else managed).execute("SELECT %s::int", (n,))
                        for n in range(16)
                    )
                )
            ]
            assert numbers == [(n,) for n in range(16)]
            await managed.execute(TAKE.encode())
            await give(bank)
        assert bank.balances() == (99, 101)
        with pytest.raises(TransactionError, match="cannot be used any more"):
            await managed.execute("SELECT 1")
        await external.execute("SELECT 1")


async def test_enlisted_connection_keeps_notice_handlers_and_isolation(bank: Bank) -> None:
    notices: list[str | None] = []
    raise_notice = "DO $$ BEGIN RAISE NOTICE 'heard'; END $$"
    async with external_connection(bank.direct[0]) as external:
        external.add_notice_handler(lambda notice: notices.append(notice.message_primary))
        await external.set_isolation_level(IsolationLevel.SERIALIZABLE)
        async with bank.coordinator.transaction():
            await bank.accounts.enlist(external)
            await external.execute(raise_notice.encode())
            cursor = await external.execute("SHOW transaction_isolation")
            assert await cursor.fetchone() == ("serializable",)
            await (await bank.accounts.connection()).execute(raise_notice.encode())
        await external.execute(raise_notice.encode())
        assert notices == ["heard"] * 3


async def test_unusable_connection_is_rejected_with_fix(
    bank: Bank, postgres_server: EmbeddedServer
) -> None:
    async def assert_rejected(connection: Any, error: type[Exception], match: str) -> None:
        async with bank.coordinator.transaction():
            with pytest.raises(error, match=match):
                await bank.accounts.enlist(connection)
            await (await bank.accounts.connection()).execute("SELECT 1")  # no harm was done

    async with external_connection(bank.direct[0]) as external:
        await external.execute("SELECT 1")
        await assert_rejected(
            external, TransactionError, "a session with an open transaction.*Commit it"
        )
        await external.rollback()
        with blocked_statement(bank.direct[0]) as statement:
            running_one = asyncio.create_task(external.execute(statement.encode()))
            await asyncio.sleep(0)
            await assert_rejected(external, TransactionError, "a statement is running on it")
        await running_one
        await external.rollback()
        async with external.pipeline():
            await assert_rejected(external, TransactionError, "pipeline")
        await external.rollback()
        async with bank.coordinator.transaction():
            await bank.accounts.enlist(external)  # nothing above has spoilt it
    await assert_rejected(external, TransactionError, "closed or broken")
    async with external_connection(bank.direct[1]) as other_cluster:
        await assert_rejected(other_cluster, ConfigurationError, "of its own database")
        await other_cluster.execute("SELECT 1")
    async with external_connection(new_database(postgres_server)) as other_database:
        await assert_rejected(other_database, ConfigurationError, "of its own database")
    with psycopg.connect(bank.direct[0]) as synchronous:
        await assert_rejected(synchronous, ConfigurationError, r"blocking\.enlist")
    await assert_rejected("postgresql://", ConfigurationError, "enlist a connection")


async def test_connection_of_another_role_is_rejected(bank: Bank) -> None:
    query(bank.direct[0], "DROP ROLE IF EXISTS guest")
    query(bank.direct[0], "CREATE ROLE guest LOGIN PASSWORD 'secret'")
    try:
        theirs = make_conninfo(bank.direct[0], user="guest", password="secret")
        async with external_connection(theirs) as other, bank.coordinator.transaction():
            with pytest.raises(ConfigurationError, match="role 'guest'"):
                await bank.accounts.enlist(other)
    finally:
        query(bank.direct[0], "DROP ROLE guest")


async def test_database_has_only_one_branch(bank: Bank) -> None:
    async with (
        external_connection(bank.direct[0]) as external,
        external_connection(bank.direct[0]) as other,
    ):
        async with bank.coordinator.transaction():
            managed = await bank.accounts.connection()
            with pytest.raises(TransactionError, match="enlist before the first use"):
                await bank.accounts.enlist(external)
            with pytest.raises(TransactionError, match="just use it"):
                await bank.accounts.enlist(managed)
        async with bank.coordinator.transaction():
            await bank.accounts.enlist(external)
            with pytest.raises(TransactionError, match="can have only one"):
                await bank.accounts.enlist(other)
            async with bank.coordinator.transaction(propagation="requires_new"):
                with pytest.raises(TransactionError, match="already enlisted in a transaction"):
                    await bank.accounts.enlist(external)
        await other.execute("SELECT 1")


async def test_concurrent_enlisting_gives_one_branch(bank: Bank) -> None:
    async with external_connection(bank.direct[0]) as external:
        async with bank.coordinator.transaction():
            outcomes = await asyncio.gather(
                *(bank.accounts.enlist(external) for _ in range(4)), return_exceptions=True
            )
            assert None in outcomes
            await external.execute(TAKE.encode())
            await give(bank)
        assert bank.balances() == (99, 101)


async def test_running_statement_at_commit_closes_connection(bank: Bank) -> None:
    async with external_connection(bank.direct[0]) as external:
        with pytest.raises(TransactionAborted, match="still running"):
            async with bank.coordinator.transaction():
                await bank.accounts.enlist(external)
                await give(bank)
                stray = asyncio.create_task(external.execute(SLOW.encode()))
                await until(lambda: is_statement_running(bank.direct[0], "pg_sleep"))
        with pytest.raises(TransactionError):
            await stray
        assert external.closed and bank.balances() == (100, 100)
        with pytest.raises(psycopg.OperationalError):
            await external.execute("SELECT 1")


async def test_raw_commit_votes_no(bank: Bank) -> None:
    async with external_connection(bank.direct[0]) as external:
        with pytest.raises(TransactionAborted, match="sent as text"):
            async with bank.coordinator.transaction():
                await bank.accounts.enlist(external)
                await external.execute("SELECT 1")
                await external.execute("COMMIT")
                await external.execute(TAKE.encode())
                await give(bank)
        assert bank.balances() == (100, 100)
        await external.execute("SELECT 1")


async def test_lost_connection_aborts_and_stays_closed(
    database: str, second_database: str, postgres_server: EmbeddedServer
) -> None:
    bank = Bank((database, second_database))
    async with (
        Proxy(postgres_server.port) as proxy,
        bank.coordinator,
        external_connection(proxy.url(database)) as external,
    ):
        proxy.on(b"PREPARE TRANSACTION", Fault.LOSE_ANSWER)
        with pytest.raises(TransactionAborted):
            async with bank.coordinator.transaction():
                await bank.accounts.enlist(external)
                await external.execute(TAKE.encode())
                await give(bank)
        assert proxy.fired == [Fault.LOSE_ANSWER]
        assert external.closed
        assert bank.balances() == (100, 100)
        await until(lambda: bank.nothing_is_prepared())


def test_sync_connection_can_be_enlisted(database: str, second_database: str) -> None:
    with (
        blocking_bank((database, second_database)) as bank,
        psycopg.connect(database) as external,
    ):
        notices: list[str | None] = []
        external.add_notice_handler(lambda notice: notices.append(notice.message_primary))
        for _ in range(2):
            with bank.coordinator.blocking.transaction():
                bank.accounts.blocking.enlist(external)
                bank.accounts.blocking.enlist(external)
                external.execute(TAKE.encode())
                external.execute("DO $$ BEGIN RAISE NOTICE 'heard'; END $$")
                for method in (external.commit, external.rollback, external.close):
                    with pytest.raises(TransactionError, match="is not possible"):
                        method()
                with pytest.raises(TransactionError, match="connection of your own"):
                    external.autocommit = True
                managed = bank.accounts.blocking.connection()
                assert managed.info.backend_pid == external.info.backend_pid
                bank.ledger.blocking.connection().execute(GIVE.encode())
        assert bank.balances() == (98, 102) and notices == ["heard"] * 2
        external.execute(TAKE.encode())
        external.rollback()
        assert bank.balances() == (98, 102)


def test_unusable_sync_connection_is_rejected(database: str, second_database: str) -> None:
    with (
        blocking_bank((database, second_database)) as bank,
        psycopg.connect(database) as external,
        bank.coordinator.blocking.transaction(),
    ):
        asynchronous = AsyncConnection(external.pgconn)
        with pytest.raises(ConfigurationError, match=r"await participant\.enlist"):
            bank.accounts.blocking.enlist(asynchronous)
        external.execute("SELECT 1")
        with pytest.raises(TransactionError, match="a session with an open transaction"):
            bank.accounts.blocking.enlist(external)
        external.rollback()
        with external.lock, pytest.raises(TransactionError, match="a statement is running on it"):
            bank.accounts.blocking.enlist(external)


def test_sync_connection_is_revoked_from_busy_thread(database: str, second_database: str) -> None:
    with (
        blocking_bank((database, second_database)) as bank,
        psycopg.connect(database) as external,
        ThreadPoolExecutor(1) as threads,
    ):
        with (
            pytest.raises(TransactionAborted, match="still running"),
            bank.coordinator.blocking.transaction(),
        ):
            bank.accounts.blocking.enlist(external)
            bank.ledger.blocking.connection().execute(GIVE.encode())
            stray = threads.submit(copy_context().run, external.execute, SLOW.encode())
            until_blocking(lambda: is_statement_running(database, "pg_sleep"))
        assert isinstance(stray.exception(10), TransactionError)
        assert external.closed and bank.balances() == (100, 100)
