"""The service `orders` with an extra endpoint `/alone`, where each service commits separately.

It is the baseline of `tests.faults.shop.bench`: the same work and calls, without a global
transaction.
"""

from __future__ import annotations

from dataclasses import asdict

import httpx
from orders import PAYMENTS, STOCK, Order, app, coordinator, insert_order

http = httpx.AsyncClient(timeout=10)


@coordinator.transactional(
    timeout=5, idempotency_key=lambda order: f"orders:enter:{order.id}", record_result=True
)
async def enter(order: Order) -> None:
    await insert_order(order)


@app.post("/alone")
async def place_alone(order: Order) -> dict[str, str]:
    await enter(order)
    for service in (f"{PAYMENTS}/payments/alone", f"{STOCK}/reservations/alone"):
        response = await http.post(service, json=asdict(order))
        response.raise_for_status()
    return {"order": order.id}
