"""Misuse that a barrier rejects, or detects when it cannot prevent it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from sqlalchemy import create_engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint import Coordinator, Sagas
from syncpoint._operations.admin.check import run_checks
from syncpoint._operations.cli import main
from syncpoint.coordinator.barrier import OperationAlreadyFinished
from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.coordinator.stores.postgresql.ddl import WITHOUT_CREATE_FIX
from syncpoint.participants.conformance import binding
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.participants.postgres.sql.barrier_table import TABLE
from syncpoint.postgres import PostgreSQL
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.participants.postgres.barriers import (
    ORM_TAKE,
    ROW,
    SECONDS,
    TAKE,
    BarrierBlock,
    balance,
    connected,
    take,
)
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.postgres import new_database, query


@pytest.fixture
async def accounts(database: str) -> AsyncIterator[PostgreSQL]:
    query(database, f"DROP TABLE IF EXISTS {TABLE}")
    participant = PostgreSQL("accounts", database, pool_size=3)
    await participant.open(binding())
    yield participant
    await participant.close()


@pytest.fixture
async def barrier(accounts: PostgreSQL) -> BarrierBlock:
    await accounts.barriers.create()
    return await accounts.barriers.barrier(ROW, timeout=SECONDS)


async def assert_rejected(barrier: BarrierBlock, connection: Any, reason: str) -> None:
    with pytest.raises(TransactionError, match=reason):
        async with barrier(connection):
            pytest.fail("it was let in")


async def test_barrier_reports_missing_table_with_fix(accounts: PostgreSQL, database: str) -> None:
    fix = "no table syncpoint_barrier.*`syncpoint barrier create accounts`"
    with pytest.raises(ConfigurationError, match=fix):
        await accounts.barriers.barrier(ROW, timeout=SECONDS)
    assert await accounts.barriers.create()
    assert not await accounts.barriers.create()
    assert await take(accounts, database) == b"took 1"
    query(database, f"DROP TABLE {TABLE}")
    with pytest.raises(ConfigurationError, match=f'{TABLE}" does not exist.*barrier create'):
        await take(accounts, database)
    with pytest.raises(ConfigurationError, match=fix):
        await accounts.barriers.close(ROW)
    assert await accounts.barriers.create()
    assert await take(accounts, database) == b"took 1"


async def test_barrier_rejects_connection_that_is_not_idle(
    barrier: BarrierBlock, database: str
) -> None:
    async with connected(database) as connection:
        await connection.execute("SELECT 1")
        await assert_rejected(barrier, connection, "open transaction")
        await connection.rollback()
        async with connection.pipeline():
            await assert_rejected(barrier, connection, "pipeline")
        async with barrier(connection):
            await assert_rejected(barrier, connection, "open transaction")
    await assert_rejected(barrier, connection, "closed")


async def test_barrier_rejects_managed_connection(barrier: BarrierBlock, database: str) -> None:
    ledger = PostgreSQL("ledger", database)
    shop = Coordinator("memory:", cluster="shop", participants=[ledger])
    async with shop, shop.transaction():
        managed = await ledger.connection()
        await assert_rejected(barrier, managed, "global transaction.*make the step transactional")


async def test_barrier_rejects_different_database(
    barrier: BarrierBlock, database: str, second_database: str
) -> None:
    async with connected(second_database) as connection:
        query(second_database, f"DROP TABLE IF EXISTS {TABLE}")
        await assert_rejected(barrier, connection, "connect it to the database of accounts")
    elsewhere = PostgreSQL("elsewhere", second_database)
    await elsewhere.open(binding())
    await elsewhere.barriers.create()
    await elsewhere.close()
    async with connected(second_database) as connection:
        await assert_rejected(barrier, connection, "a different database than accounts")
    assert query(second_database, f"SELECT count(*) FROM {TABLE}") == [(0,)]


async def test_barrier_rejects_wrong_connection_type(barrier: BarrierBlock, database: str) -> None:
    with psycopg.connect(database) as connection:
        await assert_rejected(barrier, connection, "asynchronous connection from psycopg")
    async with connected(database) as connection:
        with pytest.raises(ConfigurationError, match="synchronous connection"), barrier(connection):
            pytest.fail("it was let in")
    await assert_rejected(barrier, database, "given a builtins.str")


async def test_barrier_rejects_unusable_sessions(barrier: BarrierBlock, database: str) -> None:
    engine = create_async_engine(sqlalchemy_url(database))
    automatic = create_async_engine(sqlalchemy_url(database), isolation_level="AUTOCOMMIT")
    async with AsyncSession(engine) as session, AsyncSession(automatic) as other:
        await session.execute(ORM_TAKE)
        await assert_rejected(barrier, session, "has an open transaction")
        await session.rollback()
        await assert_rejected(barrier, other, "AUTOCOMMIT")
        async with automatic.connect() as connection:
            await assert_rejected(barrier, connection, "AUTOCOMMIT")
    async with engine.connect() as connection:
        options = await connection.execution_options(isolation_level="AUTOCOMMIT")
        await assert_rejected(barrier, options, "AUTOCOMMIT")
    synchronous = create_engine(sqlalchemy_url(database))
    with Session(synchronous) as session:
        await assert_rejected(barrier, session, "needs an AsyncSession")
    synchronous.dispose()
    await engine.dispose()
    await automatic.dispose()
    assert balance(database) == 100


async def test_barrier_detects_commit_inside_block(
    accounts: PostgreSQL, barrier: BarrierBlock, database: str
) -> None:
    async with connected(database) as connection:
        with pytest.raises(psycopg.ProgrammingError, match="Explicit commit"):
            async with barrier(connection):
                await connection.execute(TAKE, (1,))
                await connection.commit()
        assert balance(database) == 100
        with pytest.raises(TransactionError, match="ended inside its block"):
            async with barrier(connection) as effect:
                await connection.execute(TAKE, (1,))
                await connection.execute("COMMIT")
                await connection.execute(TAKE, (10,))
                effect.result(b"all of it")
    assert balance(database) == 99, "what was committed by text stands, and nothing else"
    assert await accounts.barriers.close(ROW) == b"", "and is known to have happened"


async def test_barrier_detects_sqlalchemy_commit_inside_block(
    barrier: BarrierBlock, database: str
) -> None:
    engine = create_async_engine(sqlalchemy_url(database))
    async with AsyncSession(engine) as session:
        with pytest.raises(TransactionError, match="ended inside its block"):
            async with barrier(session):
                await session.execute(ORM_TAKE)
                await session.commit()
    async with AsyncSession(engine) as session:
        with pytest.raises(OperationAlreadyFinished):
            async with barrier(session):
                pytest.fail("it has happened")
    await engine.dispose()
    assert balance(database) == 99


async def test_barrier_reports_missing_table_privileges(
    barrier: BarrierBlock, database: str
) -> None:
    query(database, "DROP ROLE IF EXISTS clerk")
    query(database, "CREATE ROLE clerk")
    async with connected(database) as connection:
        await connection.execute("SET ROLE clerk")
        await connection.commit()
        await assert_rejected(
            barrier, connection, "permission denied.*barrier create accounts --print"
        )
        await connection.execute("RESET ROLE")
    query(database, "DROP ROLE clerk")


async def test_barrier_recovers_after_server_outage(
    accounts: PostgreSQL, barrier: BarrierBlock, database: str, postgres_server: EmbeddedServer
) -> None:
    """The errors that a step raises during the outage are classified as outages."""
    is_outage = accounts.barriers.is_outage
    engine = create_async_engine(sqlalchemy_url(database))
    async with connected(database) as connection:
        with pytest.raises(psycopg.Error) as lost:
            async with barrier(connection):
                postgres_server.stop("immediate")
                with pytest.raises(TransactionError, match="accounts"):
                    await accounts.barriers.close(ROW)
    with pytest.raises(psycopg.OperationalError) as unreachable:
        await take(accounts, database)
    with pytest.raises(DBAPIError) as wrapped:
        async with engine.connect():
            pytest.fail("nobody is there")
    postgres_server.start()
    assert await accounts.barriers.close(ROW) is None
    assert all(is_outage(caught.value) for caught in (lost, unreachable, wrapped))
    async with connected(database) as connection:
        with pytest.raises(psycopg.errors.CheckViolation) as step_error:
            await connection.execute(TAKE, (101,))
    assert not is_outage(step_error.value) and not is_outage(LookupError())
    await engine.dispose()


async def test_barrier_requires_open_participant(
    accounts: PostgreSQL, barrier: BarrierBlock
) -> None:
    await accounts.close()
    with pytest.raises(ConfigurationError, match="is not open"):
        await accounts.barriers.close(ROW)
    await accounts.open(binding())
    assert await accounts.barriers.close(ROW) is None


def write_config(directory: Path, database: str) -> Path:
    path = directory / "syncpoint.toml"
    path.write_text(
        f'cluster = "shop"\nlog = "sqlite:///{directory}/log.db"\n'
        f'[participants.accounts]\nkind = "postgresql"\nurl = "{database}"\n'
        f'[participants.events]\nkind = "kafka"\nbootstrap_servers = "{CLOSED_ADDRESS}"\n'
        'mode = "prepared"\n'
    )
    return path


def barrier_command(config: Path, *arguments: str) -> int:
    return main(["barrier", *arguments, "--config", str(config)])


def test_barrier_create_command_is_idempotent(
    database: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    query(database, f"DROP TABLE IF EXISTS {TABLE}")
    config = write_config(tmp_path, database)
    assert barrier_command(config, "create", "accounts", "--print") == 0
    printed = capsys.readouterr().out
    assert query(database, f"SELECT to_regclass('{TABLE}')") == [(None,)]
    assert barrier_command(config, "create", "accounts") == 0
    assert barrier_command(config, "create", "accounts") == 0
    created, again = capsys.readouterr().out.splitlines()
    assert created == f"Created table {TABLE} in accounts."
    assert again == f"Already exists: table {TABLE} in accounts."
    assert query(database, f"SELECT count(*) FROM {TABLE}") == [(0,)]
    assert not (tmp_path / "log.db").exists()
    query(database, f"DROP TABLE {TABLE}")
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute(printed.replace("the_role_of_your_services", "CURRENT_USER").encode())
    assert query(database, f"SELECT count(*) FROM {TABLE}") == [(0,)]


def test_barrier_create_command_lists_participants(
    database: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = write_config(tmp_path, database)
    assert barrier_command(config, "create", "nobody") == 2
    assert "there are accounts, events" in capsys.readouterr().err
    assert barrier_command(config, "create", "events") == 2
    assert "has no barriers: name a PostgreSQL participant" in capsys.readouterr().err


async def test_check_reports_missing_barrier_table(
    postgres_server: EmbeddedServer, tmp_path: Path
) -> None:
    accounts = PostgreSQL("accounts", new_database(postgres_server))
    coordinator = Coordinator(
        f"sqlite:///{tmp_path}/log.db", cluster="shop", participants=[accounts]
    )

    async def barrier_findings() -> list[Finding]:
        (checked,) = (await run_checks(coordinator)).participants
        return [finding for finding in checked.findings if finding.subject == "barriers"]

    assert await barrier_findings() == [], "nobody needs it"

    @Sagas(coordinator).step(barrier=accounts, harmless=True)
    async def take(name: str) -> None: ...

    (missing,) = await barrier_findings()
    assert missing.level is Level.MUST_CHANGE
    assert missing.fix == f"create it with `syncpoint barrier create accounts`{WITHOUT_CREATE_FIX}"
    async with coordinator:
        await accounts.barriers.create()
    (present,) = await barrier_findings()
    assert present.level is Level.OK
