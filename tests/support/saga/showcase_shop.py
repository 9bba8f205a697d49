"""A shop with typical work and typical incidents: `python -m … CONFIG SERVICE`.

The service `orders` runs sagas, `payments` runs transfers, and `reports` one slow transaction.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
import sys
from contextlib import suppress
from pathlib import Path

import httpx

from syncpoint import Coordinator, Sagas, TransactionAborted, Unknown
from syncpoint._demo.apps.transfer import MOVE
from syncpoint._demo.environment import ACCOUNTS
from syncpoint.coordinator import config
from syncpoint.postgres import PostgreSQL

FAILING_PIVOT, FAILING_COMPENSATION, PARKED = "order-1041", "order-1042", "booking-317"
COMPLETED, COMPENSATED, WAITING = "order-1038", "order-1039", "refund-88"
LONG_ID = "order-marketplace-import-" + "7f3a9c1e" * 8
SAGA_LOCK, PROCESS_LOCK = "stock/desk", "reports/month-end"
ORPHAN_ACCOUNT, SLOW_ACCOUNT = 1, 2
UNSENT_INVOICES = 37


class CardDeclined(Exception):
    """The card was declined, and nothing was charged."""


class InsufficientFunds(Exception):
    """The source account cannot cover a transfer."""


async def post(url, status):
    """Call an imaginary service that responds with `status`."""
    await asyncio.sleep(random.uniform(0.02, 0.25))  # timing: paces the workload
    httpx.Response(status, request=httpx.Request("POST", url)).raise_for_status()


def define_order(sagas):
    @sagas.step(backoff=0.1)
    async def reserve_stock(order: str, sku: str) -> str:
        await post("https://warehouse.example.com/reservations", 201)
        return f"reservation-{order[-4:]}"

    @reserve_stock.compensation
    async def release_stock(reservation: str | Unknown, order: str, sku: str) -> None:
        status = 500 if order == FAILING_COMPENSATION else 204
        await post("https://warehouse.example.com/releases", status)

    @sagas.step(pivot=True, errors=(CardDeclined,), backoff=0.1)
    async def charge_card(order: str, card: str, cents: int) -> str:
        await post("https://payments.example.com/charges", 400 if order == FAILING_PIVOT else 201)
        if card == "expired":
            raise CardDeclined("the card has expired")
        return f"charge-{order[-4:]}"

    @sagas.step(retriable=True)
    async def ship(order: str) -> str:
        await post("https://parcels.example.com/shipments", 201)
        return f"parcel-{order[-4:]}"

    @sagas.saga
    async def place_order(order: str, sku: str, card: str, cents: int) -> str:
        await sagas.lock(f"stock/{sku}", wait=30)
        await reserve_stock(order, sku)
        await charge_card(order, card, cents)
        return await ship(order)

    return place_order


def define_booking(sagas):
    @sagas.step(compensation_attempts=3, backoff=0.1)
    async def book_courier(day: str) -> str:
        await post("https://couriers.example.com/slots", 201)
        return "slot-4471"

    @book_courier.compensation
    async def cancel_courier(slot: str | Unknown, day: str) -> None:
        await post("https://couriers.example.com/cancellations", 409)

    @sagas.step(harmless=True, errors=(httpx.HTTPStatusError,))
    async def check_address(day: str) -> None:
        await post("https://addresses.example.com/checks", 422)

    @sagas.saga
    async def book_delivery(day: str) -> None:
        await book_courier(day)
        await check_address(day)

    @sagas.saga
    async def approve_refund(order: str, cents: int) -> str:
        return await sagas.event("approved", str)

    @sagas.saga(cron="0 3 29 2 *", timezone="Europe/Berlin")
    async def close_leap_day() -> None:
        pass

    return book_delivery, approve_refund


def define_invoice(sagas):
    @sagas.step(pivot=True, backoff=0.3)
    async def mail_invoice(invoice: str) -> None:
        raise KeyError(f"no template for {invoice}")

    @sagas.saga
    async def send_invoice(invoice: str) -> None:
        await mail_invoice(invoice)

    return send_invoice


async def run_orders(coordinator):
    sagas = Sagas(coordinator)
    send_invoice = define_invoice(sagas)
    place_order, (book_delivery, approve_refund) = define_order(sagas), define_booking(sagas)
    async with coordinator:
        for order, sku, card in (
            (COMPLETED, "lamp", "visa"),
            (COMPENSATED, "shelf", "expired"),
            (LONG_ID, "rug", "visa"),
            (FAILING_PIVOT, "desk", "visa"),
            (FAILING_COMPENSATION, "chair", "expired"),
        ):
            await place_order.with_id(order).start(order, sku, card, 24_900)
        await book_delivery.with_id(PARKED).start("Friday")
        await approve_refund.with_id(WAITING).start("order-0977", 4_200)
        for number in range(5200, 5200 + UNSENT_INVOICES):
            await send_invoice.with_id(f"invoice-{number}").start(f"invoice-{number}")
        for number in itertools.count(1043):
            await asyncio.sleep(random.expovariate(0.5))  # timing: paces the workload
            order, card = f"order-{number}", random.choice(["visa"] * 6 + ["expired"])
            await place_order.with_id(order).start(order, f"item-{number}", card, 1_900)


async def run_payments(coordinator, accounts, ledger):
    @coordinator.transactional(labels=lambda source, target, cents: {"source": source})
    async def transfer(source: int, target: int, cents: int) -> None:
        await (await accounts.connection()).execute(MOVE, (-cents, source))
        await (await ledger.connection()).execute(MOVE, (cents, target))
        if cents > 100:
            raise InsufficientFunds(f"account {source} cannot cover {cents} cents")

    async with coordinator:
        for number in itertools.count():
            source, target = random.sample(range(SLOW_ACCOUNT + 1, ACCOUNTS + 1), 2)
            with suppress(InsufficientFunds, TransactionAborted):
                await transfer(source, target, 50_000 if number % 40 == 0 else 7)
            await asyncio.sleep(random.expovariate(8))  # timing: paces the workload


async def run_reports(coordinator, accounts, ledger):
    labels = {"month": "2026-11", "region": "emea"}
    async with (
        coordinator,
        coordinator.lock(PROCESS_LOCK),
        coordinator.transaction(timeout=290, name="close_month", labels=labels),
    ):
        await (await accounts.connection()).execute(MOVE, (-1, SLOW_ACCOUNT))
        await (await ledger.connection()).execute(MOVE, (1, SLOW_ACCOUNT))
        await asyncio.Event().wait()


def main(path, service):
    logging.disable(logging.CRITICAL)  # the failures are intended
    parsed = config.load(path)
    databases = [
        PostgreSQL(item.name, **item.options)
        for item in parsed.participants
        if item.kind == "postgresql"
    ]
    coordinator = Coordinator(
        parsed.log, cluster=parsed.cluster, participants=databases, service=service
    )
    if service == "orders":
        asyncio.run(run_orders(coordinator))
    else:
        run = run_payments if service == "payments" else run_reports
        asyncio.run(run(coordinator, *databases))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
