"""Finish the sagas that `leave.py` left, and check every result and the order of the queue."""

from __future__ import annotations

import asyncio

import market
from helpers import Declined, raises, wait_until
from market import OutOfStock, calls, command, orders

from syncpoint import SagaCompensated

QUEUED = ("normal", "express", "queued")
REMAINING = [
    *(f"{step} {name}" for step in ("take", "verify", "charge") for name in QUEUED),
    *(f"{step} parked-child" for step in ("take", "verify", "charge")),
    *("take sold-out", "take fresh", "charge parked-pivot"),
    *("put back on shelf of declined", "put back on shelf of abandoned"),
]


async def is_child_queued() -> bool:
    return bool(await orders.list(service="stock", containing="queued"))


async def is_abandoned_saga_compensated() -> bool:
    return await orders.handle("abandoned").status() == "COMPENSATED"


async def have_parked_sagas_ended() -> bool:
    return not await orders.list(include_ended=False)


async def finish_queued() -> None:
    for name in ("done", *QUEUED):
        assert await orders.handle(name).result() == f"shelf of {name}"
    await orders.handle("fresh@stock").result()
    assert calls.index("take express") < calls.index("take normal"), "a child lost its priority"
    assert calls.index("take queued") < calls.index("take fresh"), "a parent lost its priority"
    with raises(OutOfStock, SagaCompensated) as caught:
        await orders.handle("sold-out").result()
    assert isinstance(caught[0].__cause__ or caught[0], OutOfStock), caught
    await orders.send("declined", "approval", False)
    with raises(Declined, SagaCompensated):
        await orders.handle("declined").result()


async def finish_parked() -> None:
    assert len(await orders.list(state="parked")) == 3, "a step is no longer parked"
    await command("sagas", "compensate", "abandoned", "--reason", "withdrawn")
    await wait_until(is_abandoned_saga_compensated)
    await command("sagas", "resume", "--error", "KeyError", "--reason", "fixed", "--yes")
    await wait_until(have_parked_sagas_ended)
    for name in ("parked-child", "parked-pivot"):
        assert await orders.handle(name).result() == f"shelf of {name}"


async def finish() -> None:
    options = "--id", "fresh", "--service", "stock"
    await command("sagas", "start", "reserve", '{"name": "fresh"}', *options)
    async with market.coordinator:
        await wait_until(is_child_queued)
        async with market.stock_coordinator:
            await finish_queued()
            await finish_parked()


asyncio.run(finish())
assert sorted(calls) == sorted(REMAINING), calls
print("done")
