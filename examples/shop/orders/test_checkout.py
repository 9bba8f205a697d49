"""Unit tests of the saga, without a database or the other services. Run `pytest` here."""

from __future__ import annotations

import orders
import pytest

from syncpoint import SagaCompensated
from syncpoint.testing import mock_step

ORDER = orders.Order("o1", "ada", "chair", 30)


@pytest.fixture
def syncpoint_app():
    return orders.coordinator


@pytest.mark.syncpoint(offline=True)
async def test_declined_payment_releases_reservation():
    async with orders.coordinator:
        with (
            mock_step(orders.reserve, return_value=orders.Reservation("r1")),
            mock_step(orders.charge, side_effect=orders.Declined("no money")),
            mock_step(orders.release) as release,
            pytest.raises(SagaCompensated, match="Declined"),
        ):
            await orders.checkout(ORDER)
    release.assert_awaited_once_with("r1")


@pytest.mark.syncpoint(offline=True)
async def test_paid_order_is_confirmed():
    async with orders.coordinator:
        with (
            mock_step(orders.reserve, return_value=orders.Reservation("r1")),
            mock_step(orders.charge) as charge,
            mock_step(orders.confirm) as confirm,
        ):
            await orders.checkout(ORDER)
    charge.assert_awaited_once_with("o1", "ada", 30)
    confirm.assert_awaited_once_with(ORDER)
