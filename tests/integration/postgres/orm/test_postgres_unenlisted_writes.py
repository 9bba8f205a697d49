"""Sessions on a participant's engine that were not enlisted, by mistake or on purpose."""

from __future__ import annotations

import asyncio
import gc
import re
import subprocess
import sys
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext, suppress
from typing import Any

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine, select, text
from sqlalchemy.exc import DBAPIError, PendingRollbackError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session

from syncpoint import Coordinator, Sagas, TransactionAborted, TransactionError
from syncpoint.postgres import PostgreSQL
from tests.support.deadlines import expire
from tests.support.marks import long_except
from tests.support.participants.postgres.orm import Author, create_tables, names, sqlalchemy_url
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until, until_blocking

TAKE = "UPDATE account SET balance = balance - 1 WHERE id = 'alice'"
HIDDEN = [
    "SELECT take()",
    f"WITH taken AS ({TAKE} RETURNING 1) SELECT * FROM taken",
    f"/* traced */ {TAKE}",
]
FUNCTION = f"""
CREATE OR REPLACE FUNCTION take() RETURNS void LANGUAGE plpgsql AS $$ BEGIN {TAKE}; END $$
"""


def bank(url: str, engine: Any) -> tuple[Coordinator, PostgreSQL]:
    query(url, FUNCTION)
    accounts = PostgreSQL("accounts", engine)
    coordinator = Coordinator("memory:", cluster="bank", participants=[accounts])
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
    coordinator, accounts = bank(database, derived)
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


async def test_write_outside_the_transaction_proceeds(database: str, engine: AsyncEngine) -> None:
    coordinator, _ = bank(database, engine)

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
    assert balance(database) == 97


@pytest.mark.parametrize("statement", [TAKE, "SELECT take()"])
@pytest.mark.parametrize("has_engine", [False, True])
async def test_task_cannot_write_after_the_abort(
    database, second_database, engine, has_engine, statement, caplog
):
    coordinator, _ = bank(database, engine if has_engine else database)
    other = create_async_engine(sqlalchemy_url(second_database), poolclass=NullPool)
    has_ended = asyncio.Event()

    async def run(engine, statement):
        async with AsyncSession(engine) as session, session.begin():
            await session.execute(text(statement))

    async def credit():
        await has_ended.wait()
        with pytest.raises(TransactionError, match="has aborted, and this task"):
            await run(engine, statement)
        assert balance(database) == 100
        await run(engine, "SELECT upper(id) FROM account")
        await run(other, TAKE)
        await coordinator.transactional(propagation="not_supported")(run)(engine, statement)

    async with coordinator:
        with suppress(KeyError):
            async with coordinator.transaction():
                task = asyncio.create_task(credit())
                raise KeyError
        has_ended.set()
        await task
    assert balance(database) == balance(second_database) == 99
    assert "commits on its own" not in caplog.text


@pytest.mark.parametrize("fails", [False, True])
async def test_write_of_a_task_waits_for_the_outcome(database, engine, fails):
    query(database, "CREATE TABLE ticket (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    coordinator, accounts = bank(database, database)

    async def take():
        async with AsyncSession(engine) as session, session.begin():
            await session.execute(text(TAKE))

    async def take_during_the_commit(transaction):
        await until(lambda: transaction.is_over)
        write = asyncio.create_task(take())
        await until(lambda: write.done() or transaction.hooks.after_end)
        await (rival.commit() if fails else rival.rollback())
        await write

    async with coordinator, await psycopg.AsyncConnection.connect(database) as rival:
        await rival.execute("INSERT INTO ticket VALUES (1)")  # the constraint's check waits for it
        with suppress(TransactionAborted):
            async with coordinator.transaction() as transaction:
                await (await accounts.connection()).execute("INSERT INTO ticket VALUES (1)")
                task = asyncio.create_task(take_during_the_commit(transaction))
        with pytest.raises(TransactionError, match="started in it") if fails else nullcontext():
            await task
    query(database, "DROP TABLE ticket")
    assert balance(database) == (100 if fails else 99)


async def test_autocommit_write_is_rejected(database, engine):
    coordinator, _ = bank(database, engine)
    autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
    async with coordinator:
        with pytest.raises(TransactionError, match="outside the transaction"):
            async with coordinator.transaction(), autocommit.connect() as connection:
                await connection.execute(text(TAKE))
    assert balance(database) == 100


async def test_unenlisted_set_and_nextval_are_allowed(database: str, engine: AsyncEngine) -> None:
    coordinator, _ = bank(database, engine)
    async with coordinator, coordinator.transaction(), AsyncSession(engine) as session:
        for statement in (
            "SET LOCAL lock_timeout = '1s'",
            "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
            "SELECT nextval('entry_id_seq')",
        ):
            await session.execute(text(statement))


async def test_autocommit_call_is_not_cached_as_read(database: str, engine: AsyncEngine) -> None:
    coordinator, _ = bank(database, engine)
    async with coordinator:
        async with coordinator.transaction(), engine.connect() as connection:
            await connection.execution_options(isolation_level="AUTOCOMMIT")
            await connection.execute(text("SELECT take()"))
        with pytest.raises(TransactionError):
            async with coordinator.transaction(), AsyncSession(engine) as session:
                await session.execute(text("SELECT take()"))


async def test_conditional_write_is_not_cached_as_read(database: str, engine: AsyncEngine) -> None:
    coordinator, _ = bank(database, engine)

    async def take(holder: str) -> None:
        async with coordinator.transaction(), AsyncSession(engine) as session:
            await session.execute(text("SELECT take() FROM account WHERE id = :id"), {"id": holder})

    async with coordinator:
        await take("unknown")
        with pytest.raises(TransactionError, match="outside the transaction"):
            await take("alice")


def test_unenlisted_sharded_session_is_rejected(database: str) -> None:
    create_tables(database)
    engine = create_engine(sqlalchemy_url(database))
    coordinator, _ = bank(database, engine)
    session = ShardedSession(
        shards={"Ada": engine},
        shard_chooser=lambda mapper, instance, clause=None: instance.name,
        identity_chooser=lambda *_, **__: ["Ada"],
        execute_chooser=lambda _: ["Ada"],
    )
    with (
        coordinator.blocking,
        pytest.raises(TransactionError, match="outside the transaction"),
        coordinator.blocking.transaction(),
        session,
    ):
        session.add(Author(name="Ada"))
        session.commit()
    assert names(database) == []
    engine.dispose()


async def test_unenlisted_session_is_collected_after_abort(
    database: str, engine: AsyncEngine
) -> None:
    coordinator, _ = bank(database, engine)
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
    coordinator, _ = bank(database, engine)
    Author.metadata.create_all(other, [Author.metadata.tables["author"]])
    with coordinator.blocking, coordinator.blocking.transaction(), Session(other) as session:
        session.add(Author(name="Ada"))
        session.commit()
        assert session.scalar(select(Author.name)) == "Ada"
    other.dispose()


async def test_unflushed_objects_are_reported_before_commit(
    database: str, engine: AsyncEngine
) -> None:
    create_tables(database)
    coordinator, accounts = bank(database, engine)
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
    coordinator, accounts = bank(database, engine)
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
    coordinator, _ = bank(database, alias)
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
    coordinator, _ = bank(database, database)
    async with coordinator, AsyncSession(other_engine) as session:
        with pytest.raises(TransactionError, match="writes to accounts"):
            async with coordinator.transaction():
                session.add(Author(name="Ada"))


async def test_detection_leaves_statement_errors_to_sqlalchemy(database, other_engine):
    coordinator, _ = bank(database, database)
    async with coordinator, other_engine.connect() as connection:
        with pytest.raises(DBAPIError, match="division by zero"):
            await connection.execute(text("SELECT 1 / 0"))
        async with coordinator.transaction():
            with pytest.raises(DBAPIError, match="transaction is aborted"):
                await connection.execute(text("SELECT 1"))


def test_url_participant_rejects_psycopg2_writes(database):
    engine = create_engine(sqlalchemy_url(database, "psycopg2"))
    coordinator, _ = bank(database, database)
    with coordinator.blocking:
        for statement in (TAKE, *HIDDEN):
            with (
                pytest.raises(TransactionError, match='auto_enlist="strict"'),
                coordinator.blocking.transaction(),
                Session(engine) as session,
            ):
                session.execute(text(statement))
                session.commit()
    engine.dispose()
    assert balance(database) == 100


@pytest.mark.parametrize("before", ["SELECT 1", "SELECT * FROM account FOR UPDATE"])
async def test_refused_function_cannot_be_committed(database, other_engine, before):
    coordinator, _ = bank(database, database)
    async with coordinator, AsyncSession(other_engine) as session:
        with pytest.raises(TransactionAborted, match="outside the transaction"):
            async with coordinator.transaction():
                await session.execute(text(before))
                with pytest.raises(TransactionError):
                    await session.execute(text("SELECT take()"))
                with pytest.raises(PendingRollbackError):
                    await session.commit()
        await session.rollback()
        assert await session.scalar(text("SELECT sum(balance) FROM account")) == 200


async def test_large_object_write_is_rejected(database, engine):
    coordinator, _ = bank(database, engine)
    async with coordinator:
        with pytest.raises(TransactionError, match="outside the transaction"):
            async with coordinator.transaction(), engine.begin() as connection:
                await connection.execute(text("SELECT lo_from_bytea(0, 'receipt')"))


@pytest.mark.parametrize(
    "statement",
    [
        "SELECT * FROM account FOR UPDATE",
        "SELECT txid_current()",
        "SELECT upper(id), now(), pg_advisory_xact_lock(1) FROM account",
        "SELECT nextval('entry_id_seq'), txid_current() FROM generate_series(1, 40)",
        "SELECT take() WHERE false",
        f"EXPLAIN {TAKE}",
        "SELECT * INTO TEMPORARY report FROM account",
    ],
)
async def test_query_that_stores_nothing_is_allowed(database, engine, statement):
    coordinator, _ = bank(database, engine)
    async with coordinator, coordinator.transaction(), engine.begin() as connection:
        await connection.execute(text(statement))


def test_write_after_the_deadline_is_rejected(database):
    engine = create_engine(sqlalchemy_url(database))
    coordinator, _ = bank(database, engine)
    with (
        coordinator.blocking,
        pytest.raises(TransactionAborted),
        coordinator.blocking.transaction() as transaction,
    ):
        expire(transaction)
        until_blocking(lambda: transaction.is_over)
        with engine.begin() as connection:
            connection.execute(text(TAKE))
    engine.dispose()
    assert balance(database) == 100


@pytest.mark.parametrize("fails", [False, True])
def test_callback_may_write_only_after_the_end(database, fails):
    engine = create_engine(sqlalchemy_url(database))
    coordinator, _ = bank(database, engine)

    def take(*_):
        with engine.begin() as connection:
            connection.execute(text(TAKE))

    with (
        coordinator.blocking,
        pytest.raises(TransactionError, match="outside the") if fails else nullcontext(),
        coordinator.blocking.transaction() as transaction,
    ):
        transaction.after_end(take)
        if fails:
            transaction.before_commit(take)
    engine.dispose()
    assert balance(database) == 99


async def test_callbacks_of_asynchronous_transactions(database, engine):
    coordinator, _ = bank(database, engine)

    async def take(*_):
        async with engine.begin() as connection:
            await connection.execute(text(TAKE))

    async with coordinator:
        with pytest.raises(TransactionError, match="outside the transaction"):
            async with coordinator.transaction() as transaction:
                transaction.before_commit(take)
        assert balance(database) == 100
        async with coordinator.transaction() as transaction:
            transaction.after_end(take)
        assert balance(database) == 99
        async with (
            coordinator.transaction(),
            coordinator.transaction(propagation="requires_new") as inner,
        ):
            # It runs in the outer transaction.
            inner.after_end(coordinator.transactional(propagation="not_supported")(take))
    assert balance(database) == 98


async def test_plain_saga_step_may_write(database, engine):
    coordinator, _ = bank(database, engine)
    sagas = Sagas(coordinator)

    @sagas.step(pivot=True)
    async def take() -> None:
        async with engine.begin() as connection:
            await connection.execute(text(TAKE))

    @sagas.saga
    async def order() -> None:
        await take()

    async with coordinator:
        await order()
        async with coordinator.transaction():
            await order.start()
        await until(lambda: balance(database) == 98)


LATE_IMPORT = """
import importlib.util
import sys

from syncpoint import Coordinator, Sagas, TransactionError
from syncpoint.postgres import PostgreSQL

url, engine_url, statement, tracer = sys.argv[1:]
traced = []


def add_tracer(when):
    if tracer == when:
        import wrapt

        wrapt.register_post_import_hook(traced.append, "sqlalchemy")


add_tracer("before")
coordinator = Coordinator("memory:", cluster="bank", participants=[PostgreSQL("accounts", url)])
with coordinator.blocking, coordinator.blocking.transaction() as transaction:
    add_tracer("after")
    assert importlib.util.find_spec("sqlalchemy").origin
    assert not {"sqlalchemy", "django"} & sys.modules.keys()
    from sqlalchemy.orm import Session
    import sqlalchemy

    assert type(sqlalchemy.__loader__).__name__ == "SourceFileLoader"
    assert len(traced) == (tracer != "none")
    with Session(sqlalchemy.create_engine(engine_url)) as session, session.begin():
        session.execute(sqlalchemy.text(statement))
"""


@pytest.mark.parametrize("tracer", long_except(["none", "before", "after"], "before"))
def test_write_is_rejected_if_sqlalchemy_is_imported_late(database, tracer):
    arguments = [database, sqlalchemy_url(database), TAKE, tracer]
    command = [sys.executable, "-c", LATE_IMPORT, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert "writes to accounts outside the transaction" in done.stderr
    assert balance(database) == 100


CONCURRENT_IMPORT = """
import sys
import threading

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL
from tests.support.waiting import until_blocking

url, engine_url, statement = sys.argv[1:]
other = threading.Thread(target=__import__, args=["sqlalchemy.orm"])


def waits_for_import():
    frame = sys._current_frames()[other.ident]
    return frame.f_code.co_name == "acquire"


def start_other(event, arguments):
    if event == "import" and arguments[0] == "sqlalchemy.types" and other.ident is None:
        other.start()
        until_blocking(waits_for_import)


coordinator = Coordinator("memory:", cluster="bank", participants=[PostgreSQL("accounts", url)])
with coordinator.blocking:
    sys.addaudithook(start_other)
    import sqlalchemy

    other.join()
    with coordinator.blocking.transaction(), sqlalchemy.create_engine(engine_url).begin() as plain:
        plain.execute(sqlalchemy.text(statement))
"""


def test_write_is_rejected_if_two_threads_import_sqlalchemy(database):
    command = [sys.executable, "-c", CONCURRENT_IMPORT, database, sqlalchemy_url(database), TAKE]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert "writes to accounts outside the transaction" in done.stderr
    assert balance(database) == 100


def test_engine_on_other_database_is_ignored(database, second_database):
    create_tables(second_database)
    engine = create_engine(sqlalchemy_url(second_database, "psycopg2"))
    coordinator, _ = bank(database, database)
    with coordinator.blocking, Session(engine) as session, coordinator.blocking.transaction():
        session.execute(text(TAKE))
        session.commit()
        session.add(Author(name="Ada"))
    engine.dispose()
    assert balance(second_database) == 99
