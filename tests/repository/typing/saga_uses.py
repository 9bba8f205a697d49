"""Correct uses of sagas, with their expected types. Only mypy and pyright read this file."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import datetime
from typing import assert_type
from uuid import UUID

from psycopg import AsyncConnection
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from syncpoint import Coordinator, Sagas, Unknown
from syncpoint.participants.memory import Memory
from syncpoint.saga.handles import BlockingHandle, Handle


@dataclass
class Order:
    id: str


class SoldOut(Exception):
    """The item is out of stock."""


stock = Memory("stock")
sagas = Sagas(Coordinator("memory:", cluster="shop", participants=[stock]))


def services() -> None:
    # Steps keep their parameters and return types; compensations receive the result first.

    @sagas.step(errors=(SoldOut,), attempts=3, backoff=0.1, timeout=10)
    async def reserve(order: Order, count: int = 1) -> str:
        return order.id

    @reserve.compensation
    async def release(reservation: str | Unknown, order: Order, count: int = 1) -> None:
        if not isinstance(reservation, Unknown):
            assert_type(reservation, str)

    @sagas.step
    async def notify(order: Order) -> None: ...

    @notify.compensation
    async def take_back(result: Unknown | None, order: Order) -> None: ...

    @sagas.step(transactional=True)
    async def book(order: Order) -> int:
        return 1

    @book.compensation
    async def unbook(entry: int, order: Order) -> None: ...

    @sagas.step(barrier=stock)
    def count(order: Order, *, by: int) -> int:
        return by

    @count.compensation
    def uncount(counted: int, order: Order, *, by: int) -> None: ...

    @sagas.step(pivot=True, name="pay")
    async def charge(order: Order) -> str:
        return "receipt"

    @sagas.saga
    async def place(order: Order, note: str = "") -> str:
        reservation = await reserve(order, count=2)
        assert_type(reservation, str)
        both = await asyncio.gather(book(order), charge(order))
        assert_type(both, tuple[int, str])
        assert_type(sagas.now(), datetime)
        assert_type(sagas.uuid(), UUID)
        assert_type(sagas.random(), float)
        assert_type(await sagas.version("gift", 2), int)
        return reservation

    @sagas.saga(name="plain", timeout=3600)
    def plain(order: Order) -> int:
        sagas.sleep(5)
        return count(order, by=3)

    async def callers(order: Order) -> None:
        assert_type(await place(order, note="soon"), str)
        assert_type(await place.with_id("1")(order), str)
        assert_type(await place.start(order), Handle[str])
        handle = await place.with_id("1").start(order, note="soon")
        assert_type(handle, Handle[str])
        assert_type(await handle.result(), str)
        await handle.cancel("no longer wanted")
        await release("r", order)

    def blocking_callers(order: Order) -> None:
        assert_type(plain(order), int)
        handle = plain.with_id("1").start(order)
        assert_type(handle, BlockingHandle[int])
        assert_type(handle.result(), int)

    print(take_back, unbook, uncount, callers, blocking_callers)


def events() -> None:
    @sagas.saga
    async def wait() -> Order:
        assert_type(await sagas.event("changed", Order, timeout=60), Order)
        return await sagas.event("changed", Order)

    @sagas.saga
    def wait_here() -> Order:
        return sagas.blocking.event("changed", Order)

    async def send(order: Order) -> None:
        await sagas.send("1", "changed", order, key="7")
        assert_type(await sagas.handle("1").doing(), list[str])

    print(wait, wait_here, send)


def children() -> None:
    @sagas.saga
    async def shipping(order: Order, *, by: str = "") -> int:
        return 1

    @shipping.compensation
    async def recall(parcel: int, order: Order, *, by: str = "") -> None: ...

    @sagas.saga
    def billing(order: Order) -> str:
        return "invoice"

    @billing.compensation
    def void(invoice: str, order: Order) -> None: ...

    @sagas.saga
    async def parent(order: Order) -> None:
        assert_type(await shipping(order, by="air"), int)
        assert_type(await asyncio.gather(shipping(order), shipping(order)), tuple[int, int])

    @sagas.saga
    def plain_parent(order: Order) -> None:
        assert_type(billing(order), str)

    print(recall, void, parent, plain_parent)


def remote_sagas() -> None:
    @sagas.remote("stock", errors=(SoldOut,))
    async def reserve(order: Order, count: int = 1) -> int:
        raise NotImplementedError  # mypy rejects `...` in a function that returns a value

    @sagas.remote("stock")
    async def release(number: int) -> None: ...

    @reserve.compensation
    async def undo(number: int, order: Order, count: int = 1) -> None:
        await release(number)

    @sagas.remote("billing", pivot=True)
    def charge(order: Order) -> str:
        raise NotImplementedError

    async def callers(order: Order) -> None:
        assert_type(await reserve(order, count=2), int)
        assert_type(await reserve.with_id("1").enqueue(order), Handle[int])
        assert_type(charge(order), str)
        assert_type(charge.enqueue(order), BlockingHandle[str])

    print(undo, callers)


class Service:
    @sagas.step
    async def reserve(self, order: Order) -> int:
        return 1

    @reserve.compensation
    async def release(self, result: int | Unknown, order: Order) -> None: ...

    @sagas.saga
    async def place(self, order: Order) -> int:
        return await self.reserve(order)

    @place.compensation
    async def withdraw(self, result: int, order: Order) -> None: ...


async def methods(service: Service, order: Order) -> None:
    assert_type(await service.place(order), int)
    assert_type(await service.place.with_id("1").start(order), Handle[int])
    await service.release(1, order)


async def on_connections(session: Session, connection: AsyncConnection) -> None:
    # The connection decides whether the call is awaited, not the saga function.

    @sagas.saga
    async def place(order: Order) -> str:
        return order.id

    @sagas.saga
    def count(order: Order) -> int:
        return 1

    order = Order("1")
    assert_type(place.using(session).with_id("a").enqueue(order), BlockingHandle[str])
    assert_type(count.with_id("a").using(session).enqueue(order), BlockingHandle[int])
    assert_type(await place.with_id("a").using(connection).enqueue(order), Handle[str])
    assert_type(await count.using(connection).enqueue(order), Handle[int])
    assert_type(await count.using(AsyncSession()).enqueue(order), Handle[int])
