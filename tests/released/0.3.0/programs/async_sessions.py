"""SQLAlchemy's `AsyncSession` in transactions: `python async_sessions.py DRIVER ...`."""

from __future__ import annotations

import asyncio
import sys
from contextlib import asynccontextmanager, suppress

from helpers import Declined, create_bookings, raises
from orm_shop import (
    INSERT,
    IS_POSTGRESQL,
    LEDGER_URL,
    URL,
    Booking,
    Shop,
    engine_url,
    expect_committed,
)
from sqlalchemy import event, func, select
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from syncpoint import TransactionAborted, TransactionError
from syncpoint.testing import vote_no


@asynccontextmanager
async def transaction(shop: Shop, name: str):
    """Run the block in a transaction that also books `name` in the ledger."""
    async with shop.coordinator.transaction():
        (await shop.ledger.session()).add(Booking(name=name))
        yield


async def use_provided_session(shop: Shop) -> None:
    events = []

    @shop.coordinator.transactional
    async def book(name: str) -> Booking:
        session = await shop.stock.session()
        assert isinstance(session, AsyncSession) and session is await shop.stock.session()
        event.listen(session.sync_session, "after_commit", lambda _: events.append(name))
        session.add(booking := Booking(name=name))  # flushed before the vote
        (await shop.ledger.session()).add(Booking(name=name))
        if name == "declined":
            await session.flush()
            raise Declined
        return booking

    booking = await book("kept")
    assert booking.id and booking.name == "kept"
    with raises(Declined):
        await book("declined")
    with vote_no(shop.ledger), raises(TransactionAborted):
        await book("refused")
    assert events == ["kept"], events

    async with transaction(shop, "after savepoint"):
        session = await shop.stock.session()
        with raises(IntegrityError):
            async with session.begin_nested():
                session.add(Booking(name="kept"))
        await session.execute(INSERT, {"name": "after savepoint"})
    with raises(TransactionAborted):
        async with transaction(shop, "caught error"):
            session = await shop.stock.session()
            await session.execute(INSERT, {"name": "caught error"})
            with raises(IntegrityError):
                await session.execute(INSERT, {"name": "kept"})
    expect_committed("kept", "after savepoint")


async def enlist_own_session(shop: Shop, sessions: async_sessionmaker) -> None:
    @shop.coordinator.transactional
    async def book(session: AsyncSession, name: str) -> Booking:
        await shop.stock.enlist(session)
        session.add(booking := Booking(name=name))
        (await shop.ledger.session()).add(Booking(name=name))
        if name == "declined":
            await session.flush()
            raise Declined
        if name == "own commit":
            await session.commit()
        return booking

    async with sessions() as session:
        booking = await book(session, "first")
        assert booking.id and booking.name == "first"
        if not IS_POSTGRESQL:
            await session.commit()  # MySQL cannot enlist a session that has read
        with raises(Declined):
            await book(session, "declined")
        with vote_no(shop.ledger), raises(TransactionAborted):
            await book(session, "refused")
        with raises(TransactionError):
            await book(session, "own commit")
        await book(session, "second")
        assert await session.scalar(select(func.count(Booking.id))) == 2
        await session.commit()  # the session is an ordinary one again
    expect_committed("first", "second")


async def enlist_own_connection(shop: Shop, engine) -> None:
    for name in ("kept", "declined"):
        with suppress(Declined):
            async with engine.connect() as connection, transaction(shop, name):
                await shop.stock.enlist(connection)
                await connection.execute(INSERT, {"name": name})
                if name == "declined":
                    raise Declined
    expect_committed("kept")


async def flush_on_commit(shop: Shop, sessions: async_sessionmaker) -> None:
    for name in ("kept", "declined"):
        with suppress(Declined):
            async with sessions() as session, transaction(shop, name):
                await shop.stock.enlist(session, flush_on_commit=True)
                session.add(booking := Booking(name=name))
                await session.commit()
                assert booking.id
                if name == "declined":
                    raise Declined
    with raises(TransactionAborted):
        async with sessions() as session, transaction(shop, "rolled back"):
            await shop.stock.enlist(session, flush_on_commit=True)
            session.add(Booking(name="rolled back"))
            await session.commit()
            await session.rollback()
    expect_committed("kept")


async def enlist_after_reading(shop: Shop, sessions: async_sessionmaker) -> None:
    async with sessions.begin() as session:
        session.add(Booking(name="old name"))
    async with sessions() as session:
        booking = (await session.scalars(select(Booking))).one()
        async with transaction(shop, "new name"):
            await shop.stock.enlist(session)
            booking.name = "new name"
    with raises(TransactionError):
        async with sessions() as session, transaction(shop, "not enlisted"):
            await session.execute(INSERT, {"name": "not enlisted"})
            await session.commit()
    expect_committed("new name")


async def main() -> None:
    create_bookings(URL, LEDGER_URL)
    shop = Shop(URL)
    async with shop.coordinator:
        await use_provided_session(shop)
    for driver in sys.argv[1:]:
        print(driver, file=sys.stderr)
        engine = create_async_engine(engine_url(driver))
        shop, sessions = Shop(engine), async_sessionmaker(engine)
        async with shop.coordinator:
            await use_provided_session(shop)
            await enlist_own_session(shop, sessions)
            await enlist_own_connection(shop, engine)
            if IS_POSTGRESQL:
                await flush_on_commit(shop, sessions)
                await enlist_after_reading(shop, sessions)
        await engine.dispose()


asyncio.run(main())
print("done")
