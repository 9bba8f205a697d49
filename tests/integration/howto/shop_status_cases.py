"""Tests of the shop's status pages, which run in a copy of `examples/shop/orders`."""

from __future__ import annotations

from importlib import import_module
from unittest.mock import patch

import httpx
import pytest
from fastapi import HTTPException
from sqlalchemy.exc import IntegrityError

from syncpoint import ConfigurationError, SagaCompensated, TransactionError
from syncpoint.saga.journal.retention import build_tombstone
from syncpoint.testing import mock_step

orders = import_module("orders")
approvals = import_module("approvals")
pytestmark = pytest.mark.syncpoint(offline=True, max_attempts=None)  # a saga may be parked
ORDER = orders.Order("o1", "ada", "chair", 30)


@pytest.fixture
def syncpoint_app():
    return orders.coordinator


async def get(path: str) -> dict[str, object]:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(orders.app)) as client:
        return dict((await client.get(f"http://orders.invalid{path}")).raise_for_status().json())


async def test_status_pages_describe_purged_and_parked_orders():
    async with orders.coordinator:
        with (
            mock_step(orders.reserve, return_value=orders.Reservation("r1")),
            mock_step(orders.release),
            mock_step(orders.charge) as charge,
            mock_step(orders.confirm) as confirm,
        ):
            await orders.checkout.with_id("placed")(ORDER)
            confirm.side_effect = ConfigurationError("a bad deploy")
            with pytest.raises(TransactionError, match="parked"):
                await orders.checkout.with_id("parked")(ORDER)
            charge.side_effect = orders.Declined("no money")
            with pytest.raises(SagaCompensated):
                await orders.checkout.with_id("declined")(ORDER)
            request = await approvals.order_with_approval.with_id("large").start(ORDER)
            await request.send("approved", approvals.Approval("bob", granted=False))
            await request.result()
            journal = orders.sagas._runtime.engine().journal
            await journal.forget_sagas(10, ended_before_ms=2**47, keep=build_tombstone)

            assert await get("/checkouts/placed") == {"state": "COMPLETED", "detail": "placed"}
            assert await get("/checkouts/declined") == {
                "state": "COMPENSATED",
                "detail": "cancelled",
            }
            assert (await get("/checkouts/parked"))["state"] == "RUNNING"
            assert (await get("/requests/large"))["result"] == "archived"


@pytest.mark.parametrize("error", [HTTPException(409), IntegrityError("INSERT", (), Exception())])
async def test_refusal_ends_an_approved_order(error):
    async with orders.coordinator:
        with patch.object(approvals, "place", side_effect=error):
            request = await approvals.order_with_approval.start(ORDER)
            await request.send("approved", approvals.Approval("bob", granted=True))
            with pytest.raises(SagaCompensated, match="Refused"):
                await request.result()
