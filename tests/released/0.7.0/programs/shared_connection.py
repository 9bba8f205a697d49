"""A session that read before the transaction shares the pool's only connection with another.

The argument is an asynchronous PostgreSQL driver for DATABASE_URL.
"""

from __future__ import annotations

import asyncio
import os
import sys

from helpers import Declined, create_bookings, raises, take_bookings
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

URL = os.environ["DATABASE_URL"]
INSERT = text("INSERT INTO booking (name) VALUES (:name)")
engine = create_async_engine(
    URL.replace("://", f"+{sys.argv[1]}://", 1), pool_size=1, max_overflow=0
)
stock = PostgreSQL("stock", engine, auto_enlist="strict")
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[stock])


@coordinator.transactional
async def book(session: AsyncSession, name: str) -> None:
    await session.execute(INSERT, {"name": name})
    async with AsyncSession(engine) as other:
        await other.execute(INSERT, {"name": f"audit of {name}"})
        await other.commit()
    if name == "declined":
        raise Declined
    await session.commit()


async def serve_request(name: str) -> None:
    async with AsyncSession(engine) as session:
        await session.execute(text("SELECT count(*) FROM booking"))
        await book(session, name)


async def main() -> None:
    async with coordinator:
        with raises(Declined):
            await serve_request("declined")
        await serve_request("chair")
    await engine.dispose()


create_bookings(URL)
asyncio.run(main())
assert take_bookings(URL) == {"chair", "audit of chair"}
print("done")
