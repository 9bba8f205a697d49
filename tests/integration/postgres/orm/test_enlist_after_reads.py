"""Enlisting a session that a dependency has already used, and repositories that commit."""

from __future__ import annotations

import pytest
from sqlalchemy import create_engine, event, func, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError, InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, selectinload

from syncpoint import ConfigurationError, TransactionAborted
from syncpoint.testing import vote_no
from tests.support.participants.postgres.orm import Author, Book, Shop, sqlalchemy_url, titles
from tests.support.servers.postgres import query

ASYNC_DRIVERS = ["psycopg", "asyncpg"]
SYNC_DRIVERS = ["psycopg", "psycopg2"]
SETUP = """
INSERT INTO author (name) VALUES ('ursula');
CREATE OR REPLACE FUNCTION set_tenant(name text) RETURNS text LANGUAGE sql
    AS $$ SELECT set_config('app.tenant', name, true) $$;
CREATE OR REPLACE FUNCTION log_in(name text) RETURNS void LANGUAGE plpgsql
    AS $$ BEGIN PERFORM set_tenant(name); END $$;
CREATE OR REPLACE FUNCTION announce() RETURNS void LANGUAGE plpgsql AS $$ BEGIN NOTIFY news; END $$;
"""
TENANT = text("SELECT current_setting('app.tenant', true)")
XID = text("SELECT virtualxid FROM pg_locks WHERE pid = pg_backend_pid() AND virtualxid > ''")


def create_shop(first, second):
    shop = Shop(first, second)
    query(first, SETUP)
    return shop


@pytest.fixture(params=ASYNC_DRIVERS)
async def shop(request, database, second_database):
    shop = create_shop(database, second_database)
    url = sqlalchemy_url(database, request.param)
    shop.engine = create_async_engine(url, pool_size=1, max_overflow=0, pool_timeout=5)
    async with shop.coordinator:
        yield shop
    assert shop.engine.pool.checkedout() == 0
    await shop.engine.dispose()


async def write_to_ledger(shop):
    (await shop.ledger.session()).add(Author(name="octavia"))


def fail_first_attempts(shop, times=2):
    return vote_no(shop.ledger, "try again", retryable=True, times=times)


async def test_session_that_has_read_is_atomic_and_keeps_objects_on_retry(shop):
    seen, events = [], []

    @shop.coordinator.transactional(attempts=3)
    async def publish(session, user):
        seen.append((user.name, [book.title for book in user.books]))
        await shop.accounts.enlist(session)
        seen.append(user.name)
        user.books.append(Book(title="one"))
        await write_to_ledger(shop)

    async with AsyncSession(shop.engine) as session:
        event.listen(session.sync_session, "after_commit", lambda _: events.append("commit"))
        user = await session.scalar(select(Author).options(selectinload(Author.books)))
        with fail_first_attempts(shop, 3), pytest.raises(TransactionAborted):
            await publish(session, user)
        assert seen == [("ursula", []), "ursula"] * 3
        assert user.name == "ursula" and not events and not titles(shop.urls[0])
        query(shop.urls[0], "UPDATE author SET name = 'le guin'")
        await publish(session, user)
        assert seen[-1] == user.name == "le guin", "enlist reloads what an abort restored"
    assert events == ["commit"]
    assert titles(shop.urls[0]) == ["one"] and shop.names[1] == ["octavia"]


async def test_session_in_begin_block_is_retried(shop):
    @shop.coordinator.transactional(attempts=3)
    async def publish(session, user):
        await shop.accounts.enlist(session)
        session.add(Book(title=await session.scalar(TENANT), author_id=user.id))
        await write_to_ledger(shop)

    async with AsyncSession(shop.engine) as session, session.begin():
        await session.execute(text("SET LOCAL app.tenant = 'acme'"))
        user = await session.scalar(select(Author))
        with fail_first_attempts(shop):
            await publish(session, user)
        with pytest.raises(InvalidRequestError, match="closed transaction"):
            await session.execute(TENANT)  # the block would not commit it
    assert titles(shop.urls[0]) == ["acme"]


LOCAL_SETTINGS = [
    ("app.tenant", "acme", text("/* it's */ SET LOCAL \"app\".tenant TO 'acme'")),
    ("app.tenant", "acme", select(func.set_config("app.tenant", "acme", True))),
    ("app.tenant", "acme", text("SELECT log_in('acme')")),
    ("search_path", "pg_temp, public", text("SET LOCAL search_path = pg_temp, public")),
    ("role", "pg_monitor", text("SET LOCAL ROLE pg_monitor")),
]


async def test_local_settings_hold_in_every_attempt_and_end_with_commit(shop):
    @shop.coordinator.transactional(attempts=3)
    async def work(session, read, seen):
        if len(seen) == 1:
            seen.append(await session.scalar(read))
        await shop.accounts.enlist(session)
        seen.append(await session.scalar(read))
        if len(seen) < 4:
            raise TransactionAborted("try again", retryable=True)

    for name, value, statement in LOCAL_SETTINGS:
        read, seen = text(f"SELECT current_setting('{name}', true)"), []
        async with AsyncSession(shop.engine) as session:
            await session.execute(statement)
            await work(session, read, seen)
            assert seen == [value] * 4, statement
            assert await session.scalar(read) != value


async def test_local_settings_survive_failed_enlist_and_end_with_rollback(shop):
    async with AsyncSession(shop.engine) as session:
        await session.execute(text("SET LOCAL app.tenant = 'acme'"))
        with pytest.raises(ConfigurationError, match="leads to database"):
            async with shop.coordinator.transaction():
                await shop.ledger.enlist(session)
        assert await session.scalar(TENANT) == "acme"
        with pytest.raises(RuntimeError):
            async with shop.coordinator.transaction():
                await shop.accounts.enlist(session)
                raise RuntimeError
        await session.rollback()
        assert await session.scalar(TENANT) == ""


async def test_session_that_has_read_is_retried_after_losing_its_connection(shop):
    backends = []

    @shop.coordinator.transactional(attempts=2)
    async def publish(session, user):
        await shop.accounts.enlist(session)
        backends.append(await session.scalar(select(func.pg_backend_pid())))
        session.add(Book(title=await session.scalar(TENANT), author_id=user.id))
        if len(backends) == 1:
            query(shop.urls[0], f"SELECT pg_terminate_backend({backends[0]}, 5000)")
            raise TransactionAborted("try again", retryable=True)

    async with AsyncSession(shop.engine) as session:
        await session.execute(text("SET LOCAL app.tenant = 'acme'"))
        await publish(session, await session.scalar(select(Author)))
    assert titles(shop.urls[0]) == ["acme"] and len(set(backends)) == 2


UNSAFE_STATEMENTS = {
    "UPDATE author SET name = 'x'": "written or locked rows",
    "SELECT * FROM author FOR UPDATE": "written or locked rows",
    "SELECT * FROM book FOR UPDATE": "holds RowShareLock on book",
    "SELECT pg_advisory_xact_lock(7)": "holds an advisory lock",
    "LOCK author IN SHARE MODE": "holds ShareLock on author",
    "LOCK author IN ACCESS SHARE MODE": "locked a table",
    "DECLARE rows CURSOR FOR SELECT 1": "open cursor",
    "SAVEPOINT mine": "has a savepoint",
    "NOTIFY news": "notification",
    "SELECT pg_notify('news', '')": "notification",
    "SELECT announce()": "notification",
    "SET CONSTRAINTS ALL IMMEDIATE": "timing of constraints",
    "SELECT set_config('app.' || 'tenant', 'acme', true)": "name is computed",
    "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ": "REPEATABLE READ snapshot",
    "SET LOCAL SESSION AUTHORIZATION pg_monitor": "SESSION AUTHORIZATION",
}


async def assert_rejected(shop, candidate, problem):
    with pytest.raises(ConfigurationError, match=rf"open transaction that .*{problem}.*\. [A-Z]"):
        async with shop.coordinator.transaction():
            await shop.accounts.enlist(candidate)


async def test_session_that_did_more_than_read_is_rejected_and_stays_open(shop):
    for statement, problem in UNSAFE_STATEMENTS.items():
        async with AsyncSession(shop.engine) as session:
            await session.execute(text(statement))
            before = await session.scalar(XID)
            await assert_rejected(shop, session, problem)
            assert await session.scalar(XID) == before, statement
    async with AsyncSession(shop.engine) as session:
        with pytest.raises(DBAPIError):
            await session.execute(text("SELECT 1 / 0"))
        await assert_rejected(shop, session, "has failed")
        await session.rollback()
        await session.execute(text('SELECT 1 AS notify, 2 AS "lock" -- ; NOTIFY news'))
        async with shop.coordinator.transaction():
            await shop.accounts.enlist(session)


async def test_unflushed_changes_join_branch_and_are_never_dropped_by_retry(shop):
    @shop.coordinator.transactional(attempts=2)
    async def work(session):
        await shop.accounts.enlist(session)
        await write_to_ledger(shop)

    async with AsyncSession(shop.engine) as session:
        (await session.scalar(select(Author))).name = "lost"
        with fail_first_attempts(shop, 1), pytest.raises(ConfigurationError, match="unflushed"):
            await work(session)
        assert shop.names == [["ursula"], []]
        (await session.scalar(select(Author))).name = "le guin"
        await work(session)
    assert shop.names == [["le guin"], ["octavia"]]


async def test_connection_that_has_read_is_enlisted_unless_it_has_settings(shop):
    async with shop.engine.connect() as connection:
        await connection.execute(text("SET LOCAL app.tenant = 'acme'"))
        await assert_rejected(shop, connection, "has set app.tenant")
        assert await connection.scalar(TENANT) == "acme"
        await connection.rollback()
        await connection.execute(select(Author))
        async with shop.coordinator.transaction():
            await shop.accounts.enlist(connection, flush_on_commit=True)
            await connection.execute(text("DELETE FROM author"))
            await connection.commit()
            assert shop.names[0] == ["ursula"]
    assert shop.names[0] == []


async def add_author(session, name):
    """A repository function that was written for local transactions."""
    author = Author(name=name)
    session.add(author)
    try:
        await session.commit()
    except IntegrityError:
        await session.rollback()
        raise KeyError(name) from None
    await session.refresh(author)
    return author


async def test_flush_on_commit_makes_repository_atomic(shop):
    @shop.coordinator.transactional
    async def add(session, *names, swallow=()):
        await shop.accounts.enlist(session, flush_on_commit=True)
        try:
            for name in names:
                assert (await add_author(session, name)).id
        except swallow:
            pass

    async with AsyncSession(shop.engine) as session:
        with pytest.raises(KeyError, match="ursula"):
            await add(session, "samuel", "ursula")
        with pytest.raises(TransactionAborted):
            await add(session, "samuel", "ursula", swallow=KeyError)
        with pytest.raises(TransactionAborted, match=r"rollback\(\)"):
            async with shop.coordinator.transaction():
                await add(session, "samuel")
                await session.rollback()
        assert shop.names[0] == ["ursula"]
        await add(session, "samuel", "ted")
        await add_author(session, "vonda")  # commits again
    assert shop.names[0] == ["samuel", "ted", "ursula", "vonda"]


@pytest.mark.parametrize("driver", SYNC_DRIVERS)
def test_sync_session_that_has_read_is_enlisted_and_retried(database, second_database, driver):
    shop = create_shop(database, second_database)
    engine = create_engine(sqlalchemy_url(database, driver), pool_size=1, max_overflow=0)

    @shop.coordinator.transactional(attempts=3)
    def publish(session, user):
        shop.accounts.blocking.enlist(session, flush_on_commit=True)
        session.add(Book(title=session.scalar(TENANT), author_id=user.id))
        session.commit()
        shop.ledger.blocking.session().add(Author(name="octavia"))

    try:
        shop.coordinator.blocking.open()
        with Session(engine) as session:
            session.execute(text("SELECT set_config(:n, 'acme', true)"), {"n": "app.tenant"})
            with fail_first_attempts(shop):
                publish(session, session.scalar(select(Author)))
        assert titles(database) == ["acme"] and shop.names[1] == ["octavia"]
        assert engine.pool.checkedout() == 0
    finally:
        shop.coordinator.blocking.close()
        engine.dispose()
