"""The order service, extended with a saga that waits for the approval of a large order.

`uvicorn approvals:app` serves both.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from fastapi import HTTPException
from orders import Order, app, place, sagas
from sqlalchemy.exc import IntegrityError

from syncpoint import SagaPurged

WEEK = 7 * 24 * 3600


@dataclass
class Approval:
    by: str
    granted: bool


class Refused(Exception):
    """The order was not placed. An undeclared error would park it instead."""


@sagas.step(transactional=True, pivot=True, errors=(Refused,))
async def place_approved(order: Order) -> None:
    try:
        await place(order)  # orders, payments and stock commit atomically with this step
    except HTTPException as error:  # declined, or out of stock
        raise Refused(error.detail) from error
    except IntegrityError as error:
        raise Refused("an order with this id exists") from error


@sagas.saga
async def order_with_approval(order: Order) -> str:
    sagas.progress(f"waiting for approval of {order.price}")
    try:
        approval = await sagas.event("approved", Approval, timeout=WEEK)
    except TimeoutError:
        return "no response"
    if not approval.granted:
        return f"rejected by {approval.by}"
    await place_approved(order)
    return f"placed, approved by {approval.by}"


@app.post("/requests", status_code=202)
async def request(order: Order) -> dict[str, str]:
    await order_with_approval.with_id(order.id).start(order)
    return {"request": order.id}


@app.get("/requests/{order}")
async def show(order: str) -> dict[str, Any]:
    saga = sagas.handle(f"{order}@orders")  # works in any process, even without the saga function
    state = await saga.status()
    try:
        result = await saga.result() if state == "COMPLETED" else None
    except SagaPurged:  # it ended more than saga_retention ago
        result = "archived"
    return {"state": state, "progress": await saga.progress(), "result": result}


@app.post("/requests/{order}/approval")
async def approve(order: str, approval: Approval) -> dict[str, str]:
    # With a constant key, the first decision wins.
    await sagas.send(f"{order}@orders", "approved", approval, key="decision")
    return {"request": order}
