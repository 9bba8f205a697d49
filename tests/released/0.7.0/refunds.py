"""Two services written for 0.7.0, whose remote calls have idempotency keys.

They share the log LOG_URL. NOTE stands for an argument that differs between attempts, such as a
timestamp. KEY_PREFIX changes the keys of `refund`, and SECOND_ITEM that of its repeated call.
"""

from __future__ import annotations

import os
from datetime import date
from decimal import Decimal
from uuid import UUID

from helpers import Declined

from syncpoint import Coordinator, Sagas, Settings

YEARS = 20 * 365 * 24 * 3600
RETENTION = dict.fromkeys(("key_retention", "saga_retention", "saga_id_retention"), YEARS)
SETTINGS = Settings(sweep_interval=0.1, drain_timeout=0.1, own_tasks=True, **RETENTION)
NOTE = os.getenv("NOTE", "")
KEY_PREFIX = os.getenv("KEY_PREFIX", "")
SECOND_ITEM = os.getenv("SECOND_ITEM", "")


def create_coordinator(service: str) -> Coordinator:
    return Coordinator(os.environ["LOG_URL"], cluster="refunds", service=service, settings=SETTINGS)


coordinator = create_coordinator("orders")
payments_coordinator = create_coordinator("payments")
orders = Sagas(coordinator, service="orders")
payments = Sagas(payments_coordinator, service="payments")
payouts: list[str] = []
"""The payments that this process has made."""


@payments.step(pivot=True)
async def pay(subject: str, note: str) -> str:
    payouts.append(f"{subject}: {note}")
    return note


@payments.saga(name="refund")
async def serve_refund(order: str, note: str) -> str:
    return await pay(order, note)


@payments.saga(name="credit")
async def serve_credit(customer: UUID, amount: Decimal, day: date, note: str) -> str:
    return await pay(f"{amount} to {customer.int} on {day}", note)


@orders.remote("payments", idempotency_key=lambda order, note: KEY_PREFIX + order)
async def refund(order: str, note: str) -> str: ...


@orders.remote("payments", idempotency_key=lambda customer, *_, **__: f"crédit/{customer}")
async def credit(customer: UUID, amount: Decimal, day: date, note: str) -> str: ...


@orders.step
async def take_deposit(order: str) -> None:
    pass


@take_deposit.compensation
async def return_deposit(result: object, order: str) -> None:
    await refund(order, NOTE)


@orders.saga(errors=(Declined,))
async def decline_order(order: str) -> None:
    await take_deposit(order)
    raise Declined


@orders.step(pivot=True)
async def refund_two_items(order: str) -> str:
    """Make two calls with the same key, and one whose key is not ASCII."""
    await refund.enqueue(order, NOTE)
    await refund.enqueue(order + SECOND_ITEM, NOTE)
    return await credit(UUID(int=7), Decimal("2.50"), date(2027, 1, 1), note=NOTE)


@orders.saga
async def return_order(order: str) -> str:
    return await refund_two_items(order)
