"""Tests of the sagas, on the migrated database, without a payment provider."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import timedelta
from uuid import uuid4

import pytest
from orders import checkout as steps
from orders.checkout import Declined, checkout
from orders.database import create_session, engine
from orders.models import Customer, Order, Product, StockLevel
from orders.repository import create_order
from orders.schemas import OrderView
from orders.worker import coordinator
from sqlalchemy import select

from syncpoint import Coordinator, SagaCompensated
from syncpoint.testing import mock_step, saga_clock

pytest_plugins = ["syncpoint.testing.fixtures"]


@pytest.fixture
def syncpoint_app() -> Coordinator:
    return coordinator  # gets a clean log in each test


@pytest.fixture
async def order() -> AsyncIterator[OrderView]:
    """An order for two of a new product, of which five are in stock."""
    async with create_session(expire_on_commit=False) as session:
        customer = Customer(token_sha256=uuid4().hex)
        product = Product(sku=uuid4().hex, cents=100, stock=5)
        session.add_all([customer, product])
        await session.flush()
        order = OrderView.model_validate(await create_order(session, customer, product, 2))
    async with coordinator:
        yield order
    await engine.dispose()


async def read_status_and_stock(order: OrderView) -> tuple[str, int]:
    async with create_session() as session:
        row = await session.get_one(Order, order.id)
        return row.status, (await session.get_one(Product, order.sku)).stock


async def test_paid_order_takes_stock(order: OrderView) -> None:
    with mock_step(steps.charge, return_value="payment-1") as charge:
        await checkout(order, "visa")
    charge.assert_awaited_once_with(order, "visa")
    assert await read_status_and_stock(order) == ("paid", 3)


async def test_declined_payment_releases_stock(order: OrderView) -> None:
    with mock_step(steps.charge, side_effect=Declined("visa")), pytest.raises(SagaCompensated):
        await checkout(order, "visa")
    assert await read_status_and_stock(order) == ("cancelled", 5)


async def test_missing_stock_is_not_charged(order: OrderView) -> None:
    with mock_step(steps.charge) as charge, pytest.raises(SagaCompensated, match="OutOfStock"):
        await checkout(order.model_copy(update={"quantity": 6}), "visa")
    charge.assert_not_awaited()
    assert await read_status_and_stock(order) == ("cancelled", 5)


async def test_stock_is_recorded_every_night(order: OrderView) -> None:
    with saga_clock(coordinator) as clock:
        await clock.advance(timedelta(hours=25))  # the longest day, when summer time ends
    async with create_session() as session:
        levels = await session.scalars(select(StockLevel.stock).filter_by(sku=order.sku))
        assert set(levels) == {5}
