"""The first statement of an enlisted SQLAlchemy session, on a connection enlisted before."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from functools import partial

import psycopg
import pytest
from sqlalchemy import exc, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.participants.postgres.sql.time_limits import IS_LIMIT_LOCK
from syncpoint.postgres import PostgreSQL
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.postgres import query
from tests.support.waiting import until

INSERT = "INSERT INTO marks VALUES (1)"
NO_CACHES = {"statement_cache_size": 0, "prepared_statement_cache_size": 0}


class Application:
    def __init__(self, url, driver, connect_args):
        self.url, self.driver = url, driver
        self.engine = create_async_engine(
            sqlalchemy_url(url, driver), pool_size=1, max_overflow=0, connect_args=connect_args
        )
        self.database = PostgreSQL("marks", url)
        self.coordinator = Coordinator("memory:", cluster="bank", participants=[self.database])

    async def run(self, body, **options):
        engine = self.engine.execution_options(**options)
        async with AsyncSession(engine) as session, self.coordinator.transaction():
            await self.database.enlist(session)
            return await body(session)

    def count_rows(self):
        return query(self.url, "SELECT count(*) FROM marks")[0][0]


@pytest.fixture(
    params=[
        pytest.param(("psycopg", {}), id="psycopg"),
        pytest.param(("asyncpg", {}), id="asyncpg"),
        pytest.param(("asyncpg", NO_CACHES), id="asyncpg-uncached", marks=pytest.mark.long),
    ]
)
async def application(request, database):
    with psycopg.connect(database) as connection:
        connection.execute("DROP TABLE IF EXISTS marks; CREATE TABLE marks (mark int)")
    application = Application(database, *request.param)
    try:
        async with application.coordinator:
            await application.run(do_nothing)
            yield application
    finally:
        await application.engine.dispose()


async def do_nothing(session):
    pass


async def insert(session):
    await session.execute(text(INSERT))


async def get_driver_connection(session):
    return (await (await session.connection()).get_raw_connection()).driver_connection


async def insert_many(session):
    await session.execute(text("INSERT INTO marks VALUES (:mark)"), [{"mark": 1}, {"mark": 2}])


async def insert_in_savepoint(session):
    async with session.begin_nested():
        await insert(session)


async def insert_in_driver_transaction(session):
    raw = await get_driver_connection(session)
    async with raw.transaction():
        await raw.execute(INSERT)


async def insert_in_pipeline(session):
    raw = await get_driver_connection(session)
    async with raw.pipeline(), raw.transaction():
        await raw.execute(INSERT)


async def insert_by_copy(session):
    raw = await get_driver_connection(session)
    async with raw.cursor().copy("COPY marks FROM STDIN") as copy:
        await copy.write_row([1])


async def insert_after_stream(session):
    await (await session.stream(text("SELECT 1"))).all()
    await insert(session)


async def test_first_statement_of_any_kind_belongs_to_branch(application):
    bodies = [insert_many, insert_in_savepoint, insert_in_driver_transaction, insert_after_stream]
    if application.driver == "psycopg":
        bodies += [insert_in_pipeline, insert_by_copy]
    for body in bodies + [insert] * 8:  # until psycopg prepares it

        async def fail(session, body=body):
            await body(session)
            raise ZeroDivisionError

        before = application.count_rows()
        with pytest.raises(ZeroDivisionError):
            await application.run(fail)
        assert application.count_rows() == before, body
        await application.run(body)
        assert application.count_rows() > before, body


async def test_first_statement_cannot_end_branch(application):
    for statement in ("COMMIT", "ROLLBACK", "COMMIT AND CHAIN"):

        async def body(session, statement=statement):
            with suppress(exc.DBAPIError, TransactionError):
                await session.execute(text(statement))
            await insert(session)
            raise ZeroDivisionError

        with pytest.raises((ZeroDivisionError, TransactionError, exc.SQLAlchemyError)):
            await application.run(body)
        assert application.count_rows() == 0, statement


async def test_first_statement_has_isolation_level_of_engine(application):
    async def show(session):
        return await session.scalar(text("SHOW transaction_isolation"))

    for level in ("SERIALIZABLE", "REPEATABLE READ"):
        assert await application.run(show, isolation_level=level) == level.lower()
        assert await application.run(show) == "read committed"


async def test_session_without_statement_is_ordinary_afterwards(application):
    async with AsyncSession(application.engine) as session:
        for fails in (False, True):
            with suppress(ZeroDivisionError):
                async with application.coordinator.transaction():
                    await application.database.enlist(session)
                    if fails:
                        raise ZeroDivisionError
            for end in (session.rollback, session.commit):
                await insert(session)
                await end()
    assert application.count_rows() == 2


@pytest.mark.long
async def test_first_statement_after_deadline_commits_nothing(application):
    async with AsyncSession(application.engine) as session:
        with clock_held() as release, pytest.raises((TransactionError, exc.SQLAlchemyError)):
            # timing: the body releases the clock
            async with application.coordinator.transaction(timeout=0.2):
                await application.database.enlist(session)
                release()
                with suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()
                await insert(session)
        await session.rollback()
    assert application.count_rows() == 0


@pytest.mark.long
async def test_first_statement_on_terminated_backend_is_retryable(application):
    pid = await application.run(lambda session: session.scalar(text("SELECT pg_backend_pid()")))
    assert query(application.url, f"SELECT pg_terminate_backend({pid}, 30000)")[0][0]
    with pytest.raises(TransactionAborted) as caught:
        await application.run(insert)
    assert caught.value.retryable
    await application.run(insert)
    assert application.count_rows() == 1


async def test_isolation_level_can_be_read_before_first_statement(application):
    async def read_and_insert(session):
        level = await (await session.connection()).get_isolation_level()
        await insert(session)
        return level

    assert await application.run(read_and_insert, isolation_level="SERIALIZABLE") == "SERIALIZABLE"
    assert application.count_rows() == 1


async def test_owner_keeps_session_state_set_between_transactions(application):
    async with application.engine.begin() as connection:
        await connection.execute(text("SELECT pg_advisory_lock(42)"))
        await connection.execute(text("SET synchronous_commit = off"))
    await application.run(insert)
    async with application.engine.begin() as connection:
        assert await connection.scalar(text("SHOW synchronous_commit")) == "off"
        assert await connection.scalar(text("SHOW default_transaction_read_only")) == "off"
        assert await connection.scalar(text("SELECT pg_advisory_unlock(42)"))


async def test_writer_with_role_that_cannot_use_log_commits(application, second_database):
    url = application.url
    with psycopg.connect(url) as connection:
        connection.execute("GRANT INSERT ON marks TO pg_monitor")
    marks, other = PostgreSQL("marks", url), PostgreSQL("other", second_database)
    log_url = f"{url}?schema=log_{secrets.token_hex(4)}"
    async with Coordinator(log_url, cluster="roles", participants=[marks, other]) as coordinator:
        for _ in range(2):
            async with AsyncSession(application.engine) as session, coordinator.transaction():
                await marks.enlist(session)
                await session.execute(text("SELECT set_config('role', 'pg_monitor', true)"))
                await insert(session)
                await (await other.connection()).execute("SELECT pg_current_xact_id()")
    assert application.count_rows() == 2


async def test_role_set_between_transactions_applies_and_is_kept(application):
    with psycopg.connect(application.url) as connection:
        connection.execute("GRANT INSERT ON marks TO pg_monitor")
    async with application.engine.begin() as connection:
        await connection.execute(text("SET ROLE pg_monitor"))

    async def insert_and_get_role(session):
        await insert(session)
        return await session.scalar(text("SELECT current_user"))

    for _ in range(2):
        assert await application.run(insert_and_get_role) == "pg_monitor"
    assert application.count_rows() == 2


async def test_cancelled_first_statement_leaves_engine_usable(application):
    async def wait_for_lock(session):
        await session.execute(text("INSERT INTO marks SELECT 1 FROM pg_advisory_xact_lock(43)"))

    with psycopg.connect(application.url) as holder:
        holder.execute("SELECT pg_advisory_xact_lock(43)")
        task = asyncio.create_task(application.run(wait_for_lock))
        waiting = "SELECT FROM pg_locks WHERE objid = 43 AND NOT granted"
        await until(lambda: holder.execute(waiting).rowcount or task.done())
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    await application.run(insert)
    assert application.count_rows() == 1


on_psycopg = pytest.mark.parametrize(
    "application", [("psycopg", {})], indirect=True, ids=["psycopg"]
)


@on_psycopg
async def test_first_statement_is_prepared_after_several_transactions(application):
    for _ in range(7):
        await application.run(insert)
    async with application.engine.connect() as connection:
        prepared = await connection.scalars(text("SELECT statement FROM pg_prepared_statements"))
        assert INSERT in prepared.all()


@on_psycopg
async def test_first_statement_leaves_no_limit_lock(application):
    """It would apply to the application's later transactions, and a sweep would end those."""
    held = f"SELECT 1 FROM pg_locks WHERE {IS_LIMIT_LOCK} AND pid = {{}}"
    processes = set()

    async def run(session, statement):
        processes.add(process := await session.scalar(text("SELECT pg_backend_pid()")))
        assert query(application.url, held.format(process))
        await session.execute(text(statement))

    for statement in (INSERT, "SELECT 1", "SELECT 1 / 0", "RESET ALL", "ROLLBACK", INSERT):
        with suppress(exc.DBAPIError, TransactionAborted):
            await application.run(partial(run, statement=statement))
        (process,) = processes
        assert not query(application.url, held.format(process)), statement
    assert application.count_rows() == 2


@on_psycopg
async def test_first_statement_may_evict_prepared_statement(application):
    async with AsyncSession(application.engine) as session:
        raw = await get_driver_connection(session)
        for number in range(4):
            await raw.execute(f"SELECT {number}", prepare=True)
        await session.commit()
        raw.prepared_max = 1
    await application.run(insert)
    assert application.count_rows() == 1
