"""SQLAlchemy's AsyncSession in a global transaction: its branch, its events and its end."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import psycopg
import pytest
from sqlalchemy import NullPool, event, select, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.orm.exc import DetachedInstanceError

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.participants.postgres.connection.channel import SocketChannel
from tests.support.participants.postgres.orm import (
    Author,
    Book,
    Shop,
    sqlalchemy_url,
    titles,
)
from tests.support.servers.postgres import query


@pytest.fixture
async def shop(database: str, second_database: str) -> AsyncIterator[Shop]:
    shop = Shop(database, second_database)
    async with shop.coordinator:
        yield shop


async def test_two_databases_commit_together_and_objects_stay_usable(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        async with shop.accounts.session() as session:
            assert isinstance(session, AsyncSession)
            author = Author(name="ursula", books=[Book(title="one"), Book(title="two")])
            session.add(author)
        (await shop.ledger.session()).add(Author(name="ursula"))
        assert shop.names == [[], []]
    assert shop.names == [["ursula"], ["ursula"]]
    assert titles(shop.urls[0]) == ["one", "two"]
    # Nothing has expired: what was loaded can be read without a database.
    assert author.id == 1 and [book.title for book in author.books] == ["one", "two"]


async def test_exception_rolls_back_both_sessions(shop: Shop) -> None:
    with pytest.raises(RuntimeError, match="changed my mind"):
        async with shop.coordinator.transaction():
            for participant in (shop.accounts, shop.ledger):
                session = await participant.session()
                session.add(Author(name="ursula"))
                await session.flush()
            raise RuntimeError("changed my mind")
    shop.assert_nothing_is_left()


async def test_session_is_cached_and_shares_branch_with_connection(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        session = await shop.accounts.session()
        assert await shop.accounts.session() is session
        connection = await shop.accounts.connection()
        await connection.execute("INSERT INTO author (name) VALUES ('by hand')")
        author = (await session.scalars(select(Author))).one()
        author.name = "by both"
        await session.flush()
        cursor = await connection.execute("SELECT name FROM author")
        assert await cursor.fetchall() == [("by both",)]
        raw = await (await session.connection()).get_raw_connection()
        assert raw.driver_connection is connection
    assert shop.names[0] == ["by both"]


async def test_session_ignores_connection_row_factory(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        connection = await shop.accounts.connection()
        connection.row_factory = psycopg.rows.dict_row  # type: ignore[assignment]
        session = await shop.accounts.session()
        session.add(Author(name="ursula"))
        assert (await session.execute(select(Author.name))).all() == [("ursula",)]


async def test_autocommit_is_refused(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        session = await shop.accounts.session()
        with pytest.raises(TransactionError, match="AUTOCOMMIT"):
            await session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
        session.add(Author(name="ursula"))
    assert shop.names[0] == ["ursula"]


async def test_session_adds_no_round_trip(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    # Count per context, so that a concurrent sweep is not included.
    exchanges: ContextVar[list[None] | None] = ContextVar("exchanges", default=None)
    original = SocketChannel._await_response

    def counted(*args: Any) -> None:
        if (counter := exchanges.get()) is not None:
            counter.append(None)
        original(*args)

    async def cost(work: Callable[[], Awaitable[object]]) -> int:
        async with shop.coordinator.transaction():  # exclude first-use costs
            await work()
        counted_here: list[None] = []
        before = exchanges.set(counted_here)
        async with shop.coordinator.transaction():
            await work()
        exchanges.reset(before)
        return len(counted_here)

    async def with_connection() -> None:
        await (await shop.accounts.connection()).execute("UPDATE author SET name = name")

    async def with_session() -> None:
        await (await shop.accounts.session()).execute(text("UPDATE author SET name = name"))

    async def with_idle_session() -> None:
        await shop.accounts.session()
        await (await shop.accounts.connection()).execute("UPDATE author SET name = name")

    monkeypatch.setattr(SocketChannel, "_await_response", counted)
    costs = [await cost(work) for work in (with_connection, with_session, with_idle_session)]
    assert costs == [costs[0]] * 3 and costs[0] > 2


# Events, and use after the transaction.


async def test_events_and_objects_see_the_true_outcome(shop: Shop) -> None:
    events: list[str] = []

    def listen(session: Session) -> None:
        for name in ("before_commit", "after_commit", "after_rollback", "after_soft_rollback"):
            event.listen(session, name, lambda *_, name=name: events.append(name))

    @event.listens_for(Session, "before_flush")
    def add_one_more(session: Session, *_: object) -> None:
        events.append("before_flush")

    async def run(fail: bool) -> Author:
        events.clear()
        async with shop.coordinator.transaction() as transaction:
            session = await shop.accounts.session()
            listen(session.sync_session)
            author = Author(name="ursula")
            session.add(author)
            if fail:
                await session.flush()
                transaction.abort("enough")
        return author

    try:
        with pytest.raises(TransactionAborted, match="enough"):
            await run(fail=True)
        assert events == ["before_flush", "after_rollback", "after_soft_rollback"]
        author = await run(fail=False)
        assert events == ["before_commit", "before_flush", "after_commit"]
        assert author.name == "ursula"
    finally:
        event.remove(Session, "before_flush", add_one_more)


async def test_before_commit_still_writes_and_after_commit_runs_when_it_is_visible(
    shop: Shop,
) -> None:
    visible: list[list[str]] = []
    async with shop.coordinator.transaction():
        session = await shop.accounts.session()
        event.listen(
            session.sync_session, "before_commit", lambda sync: sync.add(Author(name="audit"))
        )
        event.listen(session.sync_session, "after_commit", lambda _: visible.extend(shop.names))
        (await shop.ledger.session()).add(Author(name="octavia"))
    assert visible == [["audit"], ["octavia"]]


async def test_session_is_rejected_after_transaction(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        session = await shop.accounts.session()
        author = Author(name="ursula", books=[Book(title="one")])
        session.add(author)
    over = pytest.raises(TransactionError, match="over")
    for use in (
        lambda: session.execute(text("SELECT 1")),
        lambda: session.get(Author, 1),
        lambda: session.connection(),
        lambda: session.begin_nested().start(),
        lambda: session.commit(),
        lambda: session.rollback(),
    ):
        with over:
            await use()
    with over:
        session.add(Author(name="too late"))
    await session.close()  # a framework may do so once more
    assert shop.names[0] == ["ursula"]


async def test_abort_leaves_objects_as_after_rollback(shop: Shop) -> None:
    query(shop.urls[0], "INSERT INTO author (name) VALUES ('ursula')")
    with pytest.raises(RuntimeError):
        async with shop.coordinator.transaction():
            session = await shop.accounts.session()
            stored = (await session.scalars(select(Author))).one()
            stored.name = "changed"
            new = Author(name="octavia")
            session.add(new)
            await session.flush()
            raise RuntimeError
    with pytest.raises(DetachedInstanceError):  # and expired
        _ = stored.name
    assert new.id is not None and new not in session


@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("is_created_in_savepoint", [False, True])
async def test_session_outlasts_savepoint_of_enlisted_connection(
    shop, is_created_in_savepoint, is_own
):
    async def create_session():
        if is_own:
            await shop.accounts.enlist(AsyncSession(connection))
        return await shop.accounts.session()

    engine = create_async_engine(sqlalchemy_url(shop.urls[0]), poolclass=NullPool)
    with pytest.raises(IntegrityError):
        async with engine.connect() as connection, shop.coordinator.transaction():
            await shop.accounts.enlist(connection)
            if not is_created_in_savepoint:
                session = await create_session()
            async with connection.begin_nested():
                if is_created_in_savepoint:
                    session = await create_session()
                await session.execute(select(Author))
            session.add_all([Author(id=1, name="one"), Author(id=1, name="two")])
    shop.assert_nothing_is_left()


@pytest.mark.parametrize("uses_listener", [False, True])
async def test_session_on_shared_connection_can_select_its_schema(shop, uses_listener):
    def select_tenant(session, transaction, connection):
        connection.exec_driver_sql("SET LOCAL search_path = tenant, public")

    engine = create_async_engine(sqlalchemy_url(shop.urls[0]), poolclass=NullPool)
    async with engine.connect() as connection, shop.coordinator.transaction():
        await shop.accounts.enlist(connection)
        await connection.execute(text("CREATE SCHEMA tenant"))
        await connection.execute(text("CREATE TABLE tenant.author (id serial, name text)"))
        session = await shop.accounts.session()
        if uses_listener:
            event.listen(session.sync_session, "after_begin", select_tenant)
        else:
            await session.connection(execution_options={"schema_translate_map": {None: "tenant"}})
        session.add(Author(name="ursula"))
        await session.flush()
        assert await connection.scalar(text("SELECT name FROM tenant.author")) == "ursula"
        await connection.execute(text("DROP SCHEMA tenant CASCADE"))
    shop.assert_nothing_is_left()
