"""The manual's `attempts=20` retries a step for 3.5 to 7 minutes before it is parked."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator, Sagas, TransactionError
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


async def run_during_fault(minutes):
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator, attempts=20, exhausted="park")
    loop = asyncio.get_running_loop()
    end = loop.time() + 60 * minutes

    @sagas.step(harmless=True)
    async def reserve() -> None:
        if loop.time() < end:
            raise KeyError

    @sagas.saga
    async def checkout() -> str:
        await reserve()
        return "placed"

    async with coordinator:
        return await checkout()


async def test_recommended_attempts_outlast_a_short_fault():
    assert await run_during_fault(3.5) == "placed"


async def test_recommended_attempts_end_in_a_lasting_fault():
    with pytest.raises(TransactionError, match="parked"):
        await run_during_fault(7.1)
