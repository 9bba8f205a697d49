"""Three services with two problems: `python -m … LOG_URL`.

`payments` parks its charges, and `stock` has no worker. `orders` also has slow transactions.
"""

from __future__ import annotations

import asyncio
import logging
import sys

from syncpoint import Coordinator, Sagas

PARKED, WAITING, WITHDRAWN, COMPLETED = "ORD-300", "ORD-400", "ORD-200", "ORD-100"
SLOW_TRANSACTIONS = 3
ERROR = "LookupError: no table receipt"


def define_payments(sagas):
    @sagas.step(harmless=True)
    async def book(order: str) -> None:
        if order.startswith("ORD-3"):
            raise LookupError("no table receipt")

    @sagas.saga
    async def charge(order: str) -> None:
        await book(order)


def define_orders(sagas):
    @sagas.remote("payments")
    async def charge(order: str) -> None: ...

    @sagas.remote("stock")
    async def reserve() -> None: ...

    @sagas.remote("stock")
    async def release() -> None: ...

    @sagas.step
    async def accept() -> None:
        pass

    @accept.compensation
    async def withdraw(result: object) -> None:
        await release()

    @sagas.saga
    async def place_order(order: str) -> None:
        await accept()
        sagas.progress("charging")
        await charge(order)
        if order == WITHDRAWN:
            raise TimeoutError
        if order != COMPLETED:
            await reserve()

    return place_order


async def hold_transaction(coordinator, number):
    async with coordinator.transaction(timeout=290, name="export", labels={"part": str(number)}):
        await asyncio.Event().wait()


async def run(log):
    orders, payments = (Coordinator(log, cluster="shop") for _ in range(2))
    place_order = define_orders(Sagas(orders, service="orders"))
    define_payments(Sagas(payments, service="payments"))
    async with orders, payments, asyncio.TaskGroup() as group:
        for order in (COMPLETED, WITHDRAWN, PARKED, "ORD-301", WAITING, "ORD-401"):
            await place_order.with_id(order).start(order)
        for number in range(SLOW_TRANSACTIONS):
            group.create_task(hold_transaction(orders, number))
        while True:  # fills the charts
            async with orders.transaction():
                await asyncio.sleep(0.2)  # timing: paces the workload


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)  # the failures are intended
    asyncio.run(run(sys.argv[1]))
