"""The checkout saga: reserve the stock, charge the customer, and confirm the order.

A transactional step commits together with the record that it ran, so it happens exactly once. The
charge may be repeated after a crash, always with the same idempotency key.
"""

from __future__ import annotations

import httpx
from sqlalchemy import update

from syncpoint import Sagas

from .database import coordinator, database
from .models import Order, Product
from .schemas import OrderView
from .settings import settings

sagas = Sagas(coordinator)
payments = sagas.limit("payments", concurrency=5)  # for all workers together


class OutOfStock(Exception):
    """Nothing was reserved."""


class Declined(Exception):
    """Nothing was charged."""


async def update_order(order: OrderView, **values: str) -> None:
    session = await database.session()
    await session.execute(update(Order).where(Order.id == order.id).values(**values))


@sagas.step(transactional=True)
async def accept(order: OrderView) -> None:
    await update_order(order, status="processing")


@accept.compensation
async def cancel(result: None, order: OrderView) -> None:
    await update_order(order, status="cancelled")


@sagas.step(transactional=True, errors=(OutOfStock,))
async def reserve(order: OrderView) -> None:
    session = await database.session()
    product = await session.get_one(Product, order.sku, with_for_update=True)
    if product.stock < order.quantity:
        raise OutOfStock(order.sku)
    product.stock -= order.quantity


@reserve.compensation
async def release(result: None, order: OrderView) -> None:
    session = await database.session()
    product = await session.get_one(Product, order.sku, with_for_update=True)
    product.stock += order.quantity


@sagas.step(pivot=True, errors=(Declined,), timeout=30, limit=payments)
async def charge(order: OrderView, payment_method: str) -> str:
    async with httpx.AsyncClient(base_url=str(settings.payments_url), timeout=20) as client:
        response = await client.post(
            "/charges",
            json={"cents": order.cents, "payment_method": payment_method},
            headers={"Idempotency-Key": sagas.idempotency_key()},
        )
    if response.status_code == httpx.codes.PAYMENT_REQUIRED:
        raise Declined(payment_method)
    sagas.retry_after(response.headers.get("Retry-After"))
    return str(response.raise_for_status().json()["id"])


@sagas.step(transactional=True, retriable=True)
async def confirm(order: OrderView, payment_id: str) -> None:
    await update_order(order, status="paid", payment_id=payment_id)


@sagas.saga
async def checkout(order: OrderView, payment_method: str) -> None:
    await accept(order)
    await reserve(order)
    await confirm(order, await charge(order, payment_method))
