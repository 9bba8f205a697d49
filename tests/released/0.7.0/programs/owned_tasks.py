"""With `own_tasks=True`, a task stores no part of an aborted transaction."""

from __future__ import annotations

import asyncio
import contextvars
import os

from helpers import Declined, create_bookings, raises, take_bookings

from syncpoint import Coordinator, Settings, TransactionAborted, TransactionError
from syncpoint.postgres import PostgreSQL

URL = os.environ["LEDGER_URL"]
ledger = PostgreSQL("ledger", URL)
coordinator = Coordinator(
    "sqlite:///log.db", cluster="shop", participants=[ledger], settings=Settings(own_tasks=True)
)


@coordinator.transactional
async def book(name: str) -> None:
    connection = await ledger.connection()
    await connection.execute("INSERT INTO booking (name) VALUES (%s)", (name,))


async def book_after(event: asyncio.Event, name: str) -> None:
    await event.wait()
    await book(name)


async def check_commit() -> None:
    ended = asyncio.Event()
    async with coordinator.transaction(), asyncio.TaskGroup() as group:
        group.create_task(book("first"))
        group.create_task(book("second"))
        late = asyncio.create_task(book_after(ended, "late"))
    ended.set()
    await late
    assert take_bookings(URL) == {"first", "second", "late"}


async def check_abort() -> None:
    ended = asyncio.Event()
    with raises(Declined):
        async with coordinator.transaction():
            owned = asyncio.create_task(book_after(ended, "owned"))
            independent = asyncio.create_task(
                book_after(ended, "independent"), context=contextvars.Context()
            )
            await book("first")
            raise Declined
    ended.set()
    with raises(TransactionError):
        await owned
    await independent
    assert take_bookings(URL) == {"independent"}


async def check_return_before_task_ends() -> None:
    begun = asyncio.Event()
    ended = asyncio.Event()

    @coordinator.transactional
    async def book_twice() -> None:
        await book("first")
        begun.set()
        await book_after(ended, "second")

    with raises(TransactionAborted):
        async with coordinator.transaction():
            task = asyncio.create_task(book_twice())
            await begun.wait()
    ended.set()
    with raises(TransactionError):
        await task
    assert take_bookings(URL) == set()


async def main() -> None:
    async with coordinator:
        await check_commit()
        await check_abort()
        await check_return_before_task_ends()


create_bookings(URL)
asyncio.run(main())
print("done")
