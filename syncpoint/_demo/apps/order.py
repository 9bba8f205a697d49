"""An order saga across three services.

As a child process, it places one order and stops after the payment, before that is journaled.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Coroutine
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from syncpoint._demo.kill import wait_to_be_killed
from syncpoint.coordinator import Coordinator, config
from syncpoint.coordinator.runtime import failpoint
from syncpoint.participants.postgres import PostgreSQL
from syncpoint.saga import Sagas
from syncpoint.saga.definition.saga import SagaFunction
from syncpoint.saga.handles import Handle

DECLINED_CARD = "expired"

PlaceOrder = SagaFunction[
    [str, str], Coroutine[None, None, str], Coroutine[None, None, Handle[str]]
]


class CardDeclined(Exception):
    """The payment service has definitely declined the card."""


def charge(payments: str, card: str, key: str) -> None:
    """Charge a card. Repeated calls with the same key charge it only once."""
    request = Request(payments, card.encode(), {"Idempotency-Key": key})
    try:
        urlopen(request, timeout=5).close()
    except HTTPError as error:
        error.close()
        if error.code == 402:
            raise CardDeclined(f"the card is {card}") from error
        raise


def define_saga(
    coordinator: Coordinator, stock: PostgreSQL, deliveries: PostgreSQL, payments: str
) -> PlaceOrder:
    """Define the saga as a service author would. `payments` is the URL of an external service."""
    sagas = Sagas(coordinator)

    @sagas.step(transactional=True)
    async def reserve(order: str) -> None:
        connection = await stock.connection()
        await connection.execute("UPDATE stock SET pieces = pieces - 1")

    @reserve.compensation
    async def put_back(reserved: None, order: str) -> None:
        connection = await stock.connection()
        await connection.execute("UPDATE stock SET pieces = pieces + 1")

    @sagas.step(pivot=True, errors=(CardDeclined,), timeout=10)
    async def pay(order: str, card: str) -> str:
        await asyncio.to_thread(charge, payments, card, sagas.idempotency_key())
        return f"receipt for {order}"

    @sagas.step(transactional=True, retriable=True)
    async def deliver(order: str) -> None:
        connection = await deliveries.connection()
        await connection.execute("INSERT INTO delivery VALUES (%s)", (order,))

    @sagas.saga
    async def place_order(order: str, card: str) -> str:
        await reserve(order)
        receipt = await pay(order, card)
        await deliver(order)
        return receipt

    return place_order


def build_service(path: Path, payments: str) -> tuple[Coordinator, PlaceOrder]:
    """Build the service from the demo's configuration file."""
    parsed = config.load(path)
    options = {participant.name: participant.options for participant in parsed.participants}
    stock, deliveries = (PostgreSQL(name, **options[name]) for name in ("accounts", "ledger"))
    coordinator = Coordinator(
        parsed.log, cluster=parsed.cluster, participants=[stock, deliveries], service="orders"
    )
    return coordinator, define_saga(coordinator, stock, deliveries, payments)


async def _order_and_stop(path: Path, payments: str, order: str, card: str) -> None:
    completed_calls = 0

    def stop(reached: str) -> None:
        nonlocal completed_calls
        completed_calls += reached == "call:after"
        if completed_calls == 2:  # the stock, then the payment
            wait_to_be_killed()

    coordinator, place_order = build_service(path, payments)
    async with coordinator:
        failpoint.install(stop)
        await place_order.with_id(order)(order, card)


if __name__ == "__main__":
    asyncio.run(_order_and_stop(Path(sys.argv[1]), *sys.argv[2:]))
