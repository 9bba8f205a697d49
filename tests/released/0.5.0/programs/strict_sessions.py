"""SQLAlchemy sessions under `auto_enlist="strict"`, which stores only what they commit.

The arguments are a synchronous and an asynchronous driver for DATABASE_URL.
"""

from __future__ import annotations

import asyncio
import sys

from helpers import create_bookings, raises
from orm_shop import IS_POSTGRESQL, LEDGER_URL, URL, Booking, engine_url, expect_committed
from sqlalchemy import create_engine, event, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint import Coordinator, TransactionAborted
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import vote_no

ENTRY = "INSERT INTO booking (name) VALUES (%s)"


def create_coordinator(engine):
    stock = (PostgreSQL if IS_POSTGRESQL else MySQL)("stock", engine, auto_enlist="strict")
    ledger = PostgreSQL("ledger", LEDGER_URL)
    return Coordinator("sqlite:///log.db", cluster="shop", participants=[stock, ledger]), ledger


def edit(session: Session, name: str) -> None:
    """Commit one booking, and leave another uncommitted in the way that `name` says."""
    commits = []
    event.listen(session, "before_commit", commits.append)
    session.add(Booking(name=name))
    session.commit()
    assert commits == [session]
    assert name in session.scalars(select(Booking.name)).all()
    session.add(Booking(name="draft"))
    if name == "flushed":
        session.flush()
    elif name == "rolled back":
        session.rollback()


def check_sync(driver: str) -> None:
    engine = create_engine(engine_url(driver))
    coordinator, ledger = create_coordinator(engine)

    @coordinator.transactional
    def book(name: str) -> None:
        ledger.blocking.connection().execute(ENTRY, (name,))
        with Session(engine) as session:
            edit(session, name)

    with coordinator.blocking:
        book("unflushed")
        book("rolled back")
        with raises(TransactionAborted):
            book("flushed")
        with vote_no(ledger), raises(TransactionAborted):
            book("refused")
    expect_committed("unflushed", "rolled back")
    engine.dispose()


async def check_async(driver: str) -> None:
    engine = create_async_engine(engine_url(driver))
    coordinator, ledger = create_coordinator(engine)

    @coordinator.transactional
    async def book(name: str) -> None:
        connection = await ledger.connection()
        await connection.execute(ENTRY, (name,))
        async with AsyncSession(engine) as session:
            await session.run_sync(edit, name)

    async with coordinator:
        await book("unflushed")
        await book("rolled back")
        with raises(TransactionAborted):
            await book("flushed")
        with vote_no(ledger), raises(TransactionAborted):
            await book("refused")
    expect_committed("unflushed", "rolled back")
    await engine.dispose()


create_bookings(URL, LEDGER_URL)
check_sync(sys.argv[1])
asyncio.run(check_async(sys.argv[2]))
print("done")
