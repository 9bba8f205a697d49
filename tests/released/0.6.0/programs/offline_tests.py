"""A service's tests without any server: a mocked remote saga, a parked step and a search."""

from __future__ import annotations

import asyncio
from datetime import timedelta

from helpers import Declined, raises, wait_until

from syncpoint import Coordinator, SagaCompensated, Sagas
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import clean_log, mock_step

URL = "postgresql:///unused?host=/nonexistent"
coordinator = Coordinator(URL, cluster="shop", participants=[PostgreSQL("orders", URL)])
sagas = Sagas(coordinator, service="orders", exhausted="park")


@sagas.remote("stock")
async def reserve(item: str) -> int: ...


@sagas.remote("stock")
async def release(item: str) -> None: ...


@reserve.compensation
async def undo_reserve(result: int, item: str) -> None:
    await release(item)


@sagas.step(pivot=True, errors=(Declined,))
async def charge(item: str, price: int) -> int:
    if item == "piano":
        raise Declined
    return price


@sagas.step(harmless=True)
async def verify(item: str) -> None:
    if item == "unknown":
        raise KeyError(item)


@sagas.saga
async def checkout(item: str) -> int:
    await verify(item)
    return await charge(item, await reserve(item))


async def is_parked() -> bool:
    return [saga.id for saga in await sagas.list(state="parked")] == ["third"]


async def main() -> None:
    async with clean_log(coordinator, offline=True), coordinator:
        with mock_step(reserve, return_value=30), mock_step(release) as released:
            urgent = await checkout.with_id("first").ahead(timedelta(hours=1)).enqueue("armchair")
            assert await urgent.result() == 30
            with raises(SagaCompensated):
                await checkout.with_id("second")("piano")
        released.assert_awaited_once_with("piano")
        await checkout.with_id("third").start("unknown")
        await wait_until(is_parked)
        found = await sagas.list(function="checkout", containing="chair")
        assert [saga.id for saga in found] == ["first"]


asyncio.run(main())
print("done")
