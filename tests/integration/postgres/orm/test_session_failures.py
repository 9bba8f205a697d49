"""SQLAlchemy's AsyncSession in a global transaction: forbidden operations and failures."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import psycopg
import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import DBAPIError, IntegrityError, InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.bank import is_sleeping
from tests.support.participants.postgres.orm import Author, Book, Shop, sqlalchemy_url
from tests.support.servers.postgres import query


@pytest.fixture
async def shop(database: str, second_database: str) -> AsyncIterator[Shop]:
    shop = Shop(database, second_database)
    async with shop.coordinator:
        yield shop


# Forbidden operations, which lose no changes.


FORBIDDEN_METHODS: dict[str, Callable[[AsyncSession], Awaitable[object]]] = {
    "commit()": lambda session: session.commit(),
    "rollback()": lambda session: session.rollback(),
    "reset()": lambda session: session.reset(),
    "invalidate()": lambda session: session.invalidate(),
    "begin()": lambda session: session.begin().start(),
    "sync commit()": lambda session: session.run_sync(lambda sync: sync.commit()),
    "sync rollback()": lambda session: session.run_sync(lambda sync: sync.rollback()),
    "sync begin()": lambda session: session.run_sync(lambda sync: sync.begin()),
}


async def test_forbidden_methods_raise_and_keep_changes(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        session = await shop.accounts.session()
        session.add(Author(name="flushed"))
        await session.flush()
        session.add(Author(name="pending"))
        for method, call in FORBIDDEN_METHODS.items():
            with pytest.raises(TransactionError) as raised:
                await call(session)
            assert method.removeprefix("sync ") in str(raised.value)
            assert "global transaction" in str(raised.value)
        await session.close()  # deferred
        session.add(Author(name="later"))
    assert shop.names[0] == ["flushed", "later", "pending"]


async def test_begin_block_is_rejected_with_hint(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        async with await shop.accounts.session() as session:  # closes nothing
            pass
        with pytest.raises(TransactionError, match="begin_nested"):
            async with session.begin():
                pytest.fail("the block is not entered")
        session.add(Author(name="ursula"))
    assert shop.names[0] == ["ursula"]


async def test_underlying_connection_cannot_end_transaction(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        session = await shop.accounts.session()
        session.add(Author(name="ursula"))
        await session.flush()
        connection = await session.connection()
        for method in ("commit", "rollback", "invalidate"):
            with pytest.raises(TransactionError, match=f"{method}\\(\\)"):
                await getattr(connection, method)()
        await connection.close()  # deferred
        raw = await connection.get_raw_connection()
        for method in ("commit", "detach"):
            with pytest.raises(TransactionError):
                getattr(raw, method)()
        raw.close()  # as in a pool, this ends nothing
        session.add(Author(name="octavia"))
    assert shop.names[0] == ["octavia", "ursula"]


@pytest.mark.parametrize("verb", ["commit", "rollback"])
async def test_transaction_object_cannot_end_transaction(shop: Shop, verb: str) -> None:
    """SQLAlchemy then considers its transaction and session ended, but the database does not."""
    with pytest.raises(TransactionError) as raised:
        async with shop.coordinator.transaction():
            session = await shop.accounts.session()
            session.add(Author(name="ursula"))
            await session.flush()
            transaction = (await session.connection()).get_transaction()
            assert transaction is not None
            await getattr(transaction, verb)()
            if verb == "rollback":
                session.add(Author(name="octavia"))
    assert isinstance(raised.value, TransactionAborted) == (verb == "rollback")
    assert verb.removesuffix("back") in str(raised.value)
    shop.assert_nothing_is_left()


async def test_statement_for_another_engine_is_rejected(shop: Shop) -> None:
    engine = create_async_engine(sqlalchemy_url(shop.urls[1]))
    async with shop.coordinator.transaction():
        session = await shop.accounts.session()
        session.add(Author(name="ursula"))
        insert = text("INSERT INTO author (name) VALUES ('astray')")
        with pytest.raises(TransactionError, match="not the database of its branch"):
            await session.execute(insert, bind_arguments={"bind": engine.sync_engine})
    await engine.dispose()
    assert shop.names == [["ursula"], []]


# Failures of the work itself.


async def test_swallowed_flush_error_votes_no_with_reason(shop: Shop) -> None:
    query(shop.urls[0], "INSERT INTO author (name) VALUES ('ursula')")
    with pytest.raises(TransactionAborted, match="UniqueViolation: duplicate key") as aborted:
        async with shop.coordinator.transaction():
            (await shop.ledger.session()).add(Author(name="octavia"))
            session = await shop.accounts.session()
            session.add(Author(name="ursula"))
            with pytest.raises(IntegrityError):
                await session.flush()
            with pytest.raises(InvalidRequestError):
                await session.execute(text("SELECT 1"))
    assert not aborted.value.retryable
    assert shop.names == [["ursula"], []]


async def test_python_error_in_flush_votes_no(
    shop: Shop,
) -> None:
    """SQLAlchemy has forgotten what it wrote before the error: that half must not be committed."""

    @event.listens_for(Book, "before_insert")
    def refuse(*_: object) -> None:
        raise ValueError("no books")

    try:
        with pytest.raises(TransactionAborted, match="ValueError: no books"):
            async with shop.coordinator.transaction():
                session = await shop.accounts.session()
                session.add(Author(name="ursula", books=[Book(title="one")]))
                with pytest.raises(ValueError, match="no books"):
                    await session.flush()
    finally:
        event.remove(Book, "before_insert", refuse)
    shop.assert_nothing_is_left()


async def test_deferred_constraint_votes_no(shop: Shop) -> None:
    with pytest.raises(TransactionAborted, match="book_title_key"):
        async with shop.coordinator.transaction():
            author = Author(name="ursula", books=[Book(title="one"), Book(title="one")])
            (await shop.accounts.session()).add(author)
            (await shop.ledger.session()).add(Author(name="octavia"))
    shop.assert_nothing_is_left()


async def test_lock_timeout_is_retryable(shop: Shop) -> None:
    query(shop.urls[0], "INSERT INTO author (name) VALUES ('ursula')")
    async with await psycopg.AsyncConnection.connect(shop.urls[0]) as other:
        await other.execute("SELECT FROM author FOR UPDATE")
        with pytest.raises(TransactionAborted) as aborted:
            async with shop.coordinator.transaction():
                session = await shop.accounts.session()
                await session.execute(text("SET LOCAL lock_timeout = '20ms'"))
                with pytest.raises(DBAPIError):
                    await session.execute(text("UPDATE author SET name = name"))
    assert aborted.value.retryable


async def test_deadline_cancels_session_statement(shop: Shop) -> None:
    events: list[str] = []
    with (
        clock_held(until=lambda: is_sleeping(shop.urls[0])),
        pytest.raises(TransactionAborted, match="deadline") as aborted,
    ):
        # timing: the clock is held until the statement runs
        async with shop.coordinator.transaction(timeout=0.2):
            session = await shop.accounts.session()
            event.listen(
                session.sync_session, "after_rollback", lambda _: events.append("rollback")
            )
            session.add(Author(name="ursula"))
            await session.flush()
            await session.execute(text("SELECT pg_sleep(600)"))
    assert aborted.value.retryable and events == ["rollback"]
    shop.assert_nothing_is_left()


async def test_swallowed_cancellation_votes_no(shop: Shop) -> None:
    with pytest.raises(TransactionAborted):
        async with shop.coordinator.transaction():
            (await shop.ledger.session()).add(Author(name="octavia"))
            session = await shop.accounts.session()
            session.add(Author(name="ursula"))
            await session.flush()
            with clock_held(until=lambda: is_sleeping(shop.urls[0])), pytest.raises(TimeoutError):
                # timing: the clock is held until the statement runs
                async with asyncio.timeout(0.2):
                    await session.execute(text("SELECT pg_sleep(600)"))
    shop.assert_nothing_is_left()


async def test_running_statement_at_commit_aborts(shop: Shop) -> None:
    tasks: list[asyncio.Task[object]] = []
    with pytest.raises(TransactionAborted, match="statement was still running"):
        async with shop.coordinator.transaction():
            (await shop.ledger.session()).add(Author(name="octavia"))
            connection = await shop.accounts.connection()
            session = await shop.accounts.session()
            session.add(Author(name="ursula"))
            await session.flush()
            tasks.append(asyncio.create_task(connection.execute("SELECT pg_sleep(600)")))
            while not connection.lock.locked():
                await asyncio.sleep(0)
    with pytest.raises(TransactionError):
        await tasks[0]
    shop.assert_nothing_is_left()
