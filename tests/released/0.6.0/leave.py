"""Leave the market's sagas waiting, parked and queued."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import market
from helpers import wait_for_activity, wait_until
from market import checkout, orders


async def wait_for_count(count: int, **filters: str) -> None:
    async def is_reached() -> bool:
        return len(await orders.list(**filters)) == count

    await wait_until(is_reached)


async def leave_begun() -> None:
    market.broken.update(("take parked-child", "charge parked-pivot", "verify abandoned"))
    await checkout.with_id("done")("done")
    await wait_for_activity(await checkout.with_id("declined").start("declined"), "approval")
    for name in ("parked-child", "parked-pivot", "abandoned"):
        await checkout.with_id(name).start(name)
    await wait_for_count(2, service="orders", state="parked")
    await wait_for_count(1, service="stock", state="parked")


async def leave_queued_children() -> None:
    count = len(await orders.list(service="stock"))
    for name, hours in (("normal", 0), ("sold-out", 0), ("express", 1)):
        await checkout.with_id(name).ahead(timedelta(hours=hours)).enqueue(name)
        count += 1
        await wait_for_count(count, service="stock")


async def main() -> None:
    async with market.coordinator:
        async with market.stock_coordinator:
            await leave_begun()
        await leave_queued_children()
    options = "--id", "queued", "--service", "orders", "--ahead", "1h"
    await market.command("sagas", "start", "checkout", '{"name": "queued"}', *options)


asyncio.run(main())
