"""Interrupt a step and a compensation whose remote calls wait for the payments service."""

from __future__ import annotations

import asyncio

from helpers import wait_until
from refunds import coordinator, decline_order, orders, return_order


async def are_calls_queued() -> bool:
    return len(await orders.list(service="payments")) == 4


async def main() -> None:
    async with coordinator:
        await decline_order.with_id("declined").enqueue("declined")
        await return_order.with_id("returned").enqueue("returned")
        await wait_until(are_calls_queued)


asyncio.run(main())
