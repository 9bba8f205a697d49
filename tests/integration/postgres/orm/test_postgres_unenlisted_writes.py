"""Sessions on a participant's engine that were not enlisted, by mistake or on purpose."""

from __future__ import annotations

import asyncio
import gc
import re
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext
from typing import Any

import pytest
from sqlalchemy import create_engine, select, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.coordinator.config import Settings, UnenlistedPolicy
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.orm import Author, create_tables, names, sqlalchemy_url
from tests.support.servers.postgres import query

TAKE = "UPDATE account SET balance = balance - 1 WHERE id = 'alice'"
HIDDEN = [
    "SELECT take()",
    f"WITH taken AS ({TAKE} RETURNING 1) SELECT * FROM taken",
    f"/* traced */ {TAKE}",
]
FUNCTION = f"""
CREATE OR REPLACE FUNCTION take() RETURNS void LANGUAGE plpgsql AS $$ BEGIN {TAKE}; END $$
"""


def bank(url: str, engine: Any, unenlisted: UnenlistedPolicy) -> tuple[Coordinator, PostgreSQL]:
    query(url, FUNCTION)
    accounts = PostgreSQL("accounts", engine)
    settings = Settings(unenlisted_work=unenlisted)
    coordinator = Coordinator("memory:", cluster="bank", participants=[accounts], settings=settings)
    return coordinator, accounts


def balance(url: str) -> object:
    return query(url, "SELECT balance FROM account WHERE id = 'alice'")[0][0]


@pytest.fixture
async def engine(database: str) -> AsyncIterator[AsyncEngine]:
    engine = create_async_engine(sqlalchemy_url(database))
    yield engine
    await engine.dispose()


@pytest.fixture(params=["psycopg", "asyncpg"])
async def other_engine(request, database: str) -> AsyncIterator[AsyncEngine]:
    """An engine that the participant is not given."""
    engine = create_async_engine(sqlalchemy_url(database, request.param))
    yield engine
    await engine.dispose()


async def test_unenlisted_write_is_rejected(database: str, engine: AsyncEngine) -> None:
    derived = engine.execution_options(isolation_level="REPEATABLE READ")
    coordinator, accounts = bank(database, derived, "refuse")
    async with coordinator:
        for statement in (TAKE, *HIDDEN):
            async with AsyncSession(engine) as session:
                await session.execute(text(TAKE))  # before the transaction, as a dependency may
                await session.rollback()
                with pytest.raises(TransactionError) as raised:
                    async with coordinator.transaction():
                        await session.execute(text("SELECT 1"))
                        await session.execute(text(statement))
                assert re.match(
                    rf"{__file__}:\d+ test_unenlisted_write.*`await accounts\.enlist",
                    str(raised.value),
                )
        with pytest.raises(TransactionAborted, match="outside the transaction"):
            async with coordinator.transaction(), engine.connect() as connection:
                with pytest.raises(TransactionError):
                    await connection.execute(text(TAKE))
        assert balance(database) == 100
        async with AsyncSession(engine) as session, coordinator.transaction():
            await accounts.enlist(session)
            await session.execute(text("SELECT take()"))
        async with coordinator.transaction():
            await (await accounts.session()).execute(text(TAKE))
        assert balance(database) == 98
    async with engine.begin() as connection:
        await connection.execute(text(TAKE))


async def test_unenlisted_write_proceeds_and_warns_once(
    database: str, engine: AsyncEngine, caplog: pytest.LogCaptureFixture
) -> None:
    coordinator, _ = bank(database, engine, "warn")

    async def note() -> None:
        async with engine.begin() as connection:
            await connection.execute(text(TAKE))

    async def in_transaction(work: Callable[[], Awaitable[Any]]) -> None:
        async with coordinator.transaction():
            await work()

    async def read() -> None:
        async with AsyncSession(engine) as session:
            await session.execute(text("SELECT balance FROM account"))

    tasks: list[asyncio.Task[None]] = []

    async def leave() -> None:
        tasks.append(asyncio.create_task(read_then_note()))

    async def read_then_note() -> None:
        await ended.wait()
        await note()

    ended = asyncio.Event()
    async with coordinator:
        await note()
        await in_transaction(read)
        await in_transaction(coordinator.transactional(propagation="not_supported")(note))
        await in_transaction(leave)
        ended.set()
        await tasks[0]
        assert not caplog.records
        for _ in range(2):
            await in_transaction(note)
    assert [record.what for record in caplog.records] == ["not-enlisted"]  # type: ignore[attr-defined]
    assert balance(database) == 95


async def test_unenlisted_set_and_nextval_are_allowed(database: str, engine: AsyncEngine) -> None:
    coordinator, _ = bank(database, engine, "refuse")
    async with coordinator, coordinator.transaction(), AsyncSession(engine) as session:
        for statement in (
            "SET LOCAL lock_timeout = '1s'",
            "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
            "SELECT nextval('entry_id_seq')",
        ):
            await session.execute(text(statement))


async def test_autocommit_call_is_not_cached_as_read(database: str, engine: AsyncEngine) -> None:
    coordinator, _ = bank(database, engine, "refuse")
    async with coordinator:
        async with coordinator.transaction(), engine.connect() as connection:
            await connection.execution_options(isolation_level="AUTOCOMMIT")
            await connection.execute(text("SELECT take()"))
        with pytest.raises(TransactionError):
            async with coordinator.transaction(), AsyncSession(engine) as session:
                await session.execute(text("SELECT take()"))


async def test_conditional_write_is_not_cached_as_read(database: str, engine: AsyncEngine) -> None:
    coordinator, _ = bank(database, engine, "refuse")

    async def take(holder: str) -> None:
        async with coordinator.transaction(), AsyncSession(engine) as session:
            await session.execute(text("SELECT take() FROM account WHERE id = :id"), {"id": holder})

    async with coordinator:
        await take("unknown")
        with pytest.raises(TransactionError, match="outside the transaction"):
            await take("alice")


def test_unenlisted_sharded_session_proceeds(database: str) -> None:
    create_tables(database)
    engine = create_engine(sqlalchemy_url(database))
    coordinator, _ = bank(database, engine, "warn")
    session = ShardedSession(
        shards={"Ada": engine},
        shard_chooser=lambda mapper, instance, clause=None: instance.name,
        identity_chooser=lambda *_, **__: ["Ada"],
        execute_chooser=lambda _: ["Ada"],
    )
    with coordinator.blocking, coordinator.blocking.transaction(), session:
        session.add(Author(name="Ada"))
        session.commit()
    assert names(database) == ["Ada"]
    engine.dispose()


async def test_unenlisted_session_is_collected_after_abort(
    database: str, engine: AsyncEngine
) -> None:
    coordinator, _ = bank(database, engine, "warn")
    async with coordinator:
        with pytest.raises(KeyError):
            async with coordinator.transaction(), AsyncSession(engine) as session:
                await session.execute(text("SELECT 1"))
                raise KeyError
    reference = weakref.ref(session.sync_session)
    del session
    for _ in range(3):  # each collection can free further objects
        gc.collect()
    assert reference() is None


def test_session_on_other_dialect_is_ignored(database: str) -> None:
    engine, other = create_engine(sqlalchemy_url(database)), create_engine("sqlite://")
    coordinator, _ = bank(database, engine, "refuse")
    Author.metadata.create_all(other, [Author.metadata.tables["author"]])
    with coordinator.blocking, coordinator.blocking.transaction(), Session(other) as session:
        session.add(Author(name="Ada"))
        session.commit()
        assert session.scalar(select(Author.name)) == "Ada"


async def test_unflushed_objects_are_reported_before_commit(
    database: str, engine: AsyncEngine
) -> None:
    create_tables(database)
    coordinator, accounts = bank(database, engine, "refuse")
    async with coordinator:
        async with AsyncSession(engine) as session, session.begin():
            session.add(Author(name="Ada"))
        for work in ("add", "change", "enlist", "read"):
            async with AsyncSession(engine) as session:
                with (
                    pytest.raises(TransactionError, match=f"{__file__}")
                    if work
                    in (
                        "add",
                        "change",
                    )
                    else nullcontext()
                ):
                    async with coordinator.transaction():
                        if work == "enlist":
                            await accounts.enlist(session)
                        if work == "add":
                            session.add(Author(name="Bob"))
                        else:
                            ada = (await session.scalars(select(Author))).one()
                            ada.name = ada.name if work == "read" else "Eve"
    assert names(database) == ["Eve"]


def test_unenlisted_write_error_names_sync_method(database: str) -> None:
    engine = create_engine(sqlalchemy_url(database))
    coordinator, accounts = bank(database, engine, "refuse")
    with coordinator.blocking:
        for statement in (TAKE, *HIDDEN):
            with (
                Session(engine) as session,
                pytest.raises(TransactionError, match=r"`accounts\.blocking\.enlist\(session\)`"),
                coordinator.blocking.transaction(),
            ):
                session.execute(text(statement))
                session.commit()
        with Session(engine) as session, coordinator.blocking.transaction():
            accounts.blocking.enlist(session)
            session.execute(text(TAKE))
    assert balance(database) == 99
    engine.dispose()


async def test_url_participant_rejects_writes_of_any_engine(database, other_engine):
    alias = database.replace("127.0.0.1", "localhost")
    assert alias != database
    coordinator, _ = bank(database, alias, "refuse")
    async with coordinator:
        for statement in (*HIDDEN, TAKE):
            with pytest.raises(TransactionError, match=rf"{__file__}.* writes to accounts"):
                async with coordinator.transaction(), other_engine.begin() as connection:
                    await connection.execute(text("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"))
                    await connection.execute(text(statement))
        async with coordinator.transaction(), AsyncSession(other_engine) as session:
            assert await session.scalar(text("SELECT sum(balance) FROM account")) == 200
            rows = await session.stream_scalars(text("SELECT balance FROM account"))
            assert await rows.all() == [100, 100]
    assert balance(database) == 100


async def test_url_participant_reports_unflushed_objects(database, other_engine):
    coordinator, _ = bank(database, database, "refuse")
    async with coordinator, AsyncSession(other_engine) as session:
        with pytest.raises(TransactionError, match="writes to accounts"):
            async with coordinator.transaction():
                session.add(Author(name="Ada"))


async def test_detection_leaves_statement_errors_to_sqlalchemy(database, other_engine):
    coordinator, _ = bank(database, database, "refuse")
    async with coordinator, other_engine.connect() as connection:
        with pytest.raises(DBAPIError, match="division by zero"):
            await connection.execute(text("SELECT 1 / 0"))
        async with coordinator.transaction():
            with pytest.raises(DBAPIError, match="transaction is aborted"):
                await connection.execute(text("SELECT 1"))


@pytest.mark.parametrize("policy", ["warn", "refuse"])
def test_url_participant_detects_psycopg2_writes(database, policy, caplog):
    engine = create_engine(sqlalchemy_url(database, "psycopg2"))
    coordinator, _ = bank(database, database, policy)
    with coordinator.blocking:
        for statement in (TAKE, *HIDDEN):
            with (
                pytest.raises(TransactionError) if policy == "refuse" else nullcontext(),
                coordinator.blocking.transaction(),
                Session(engine) as session,
            ):
                session.execute(text(statement))
                session.commit()
    engine.dispose()
    warnings = caplog.text.count("writes to accounts outside")
    assert (balance(database), warnings) == ((100, 0) if policy == "refuse" else (96, 1))


def test_engine_on_other_database_is_ignored(database, second_database):
    create_tables(second_database)
    engine = create_engine(sqlalchemy_url(second_database, "psycopg2"))
    coordinator, _ = bank(database, database, "refuse")
    with coordinator.blocking, Session(engine) as session, coordinator.blocking.transaction():
        session.execute(text(TAKE))
        session.commit()
        session.add(Author(name="Ada"))
    engine.dispose()
    assert balance(second_database) == 99
