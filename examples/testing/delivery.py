"""The saga under test: reserve an item at an external warehouse, then take the payment."""

from __future__ import annotations

import shop

from syncpoint import Sagas, Unknown

sagas = Sagas(shop.coordinator, service="shop")


class Warehouse:
    async def reserve(self, sku: str, key: str) -> None: ...  # an HTTP call, with the key

    async def release(self, sku: str, key: str) -> None: ...


class InsufficientFunds(Exception):
    pass


warehouse = Warehouse()


@sagas.step
async def reserve(sku: str) -> None:
    await warehouse.reserve(sku, sagas.idempotency_key())


@reserve.compensation
async def release(result: Unknown | None, sku: str) -> None:
    await warehouse.release(sku, sagas.step_key())  # the key of the step that it undoes


@sagas.step(transactional=True, pivot=True, errors=(InsufficientFunds,))
async def pay(name: str, price: int) -> None:
    if await shop.balance(name) < price:
        raise InsufficientFunds(name)
    await shop.transfer(name, "shop", price)


@sagas.saga
async def order(name: str, sku: str, price: int) -> None:
    await reserve(sku)
    await pay(name, price)
