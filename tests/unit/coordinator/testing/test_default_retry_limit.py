"""The fixture `syncpoint_coordinator` ends endless retries, but lets a simulated outage pass."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from datetime import timedelta

import pytest

from syncpoint import Sagas
from syncpoint.testing import RetryLimitExceeded, saga_clock
from syncpoint.testing.fixtures import syncpoint_coordinator  # noqa: F401
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class Payments:
    """A saga whose pivot fails in its first `failures` calls."""

    def __init__(self, coordinator, failures=float("inf"), **options):
        self.coordinator, self.failures, self.calls = coordinator, failures, 0
        self.result = "paid"
        sagas = Sagas(coordinator)

        @sagas.step(pivot=True, **options)
        async def pay() -> str:
            self.calls += 1
            if self.calls <= self.failures:
                raise ValueError("the bank is down")
            return self.result

        @sagas.saga
        async def order() -> str:
            return await pay()

        self.order = order


@pytest.fixture
def coordinator(request):
    return request.getfixturevalue("syncpoint_coordinator")()


@pytest.fixture
def short_patience(monkeypatch):
    for name, value in {"PATIENCE_SECONDS": 0.1, "REAL_BACKOFF_SECONDS": 0.05}.items():
        monkeypatch.setattr(f"syncpoint.coordinator.testing.retries.{name}", value, raising=False)
    monkeypatch.setattr("syncpoint.coordinator.testing.retries.MAX_BACKOFF_SECONDS", 0.001)


@pytest.mark.parametrize("has_fake_clock", [False, True])
async def test_step_that_fails_100_times_succeeds(coordinator, has_fake_clock, short_patience):
    payments = Payments(coordinator, 100)
    async with coordinator:
        with saga_clock(coordinator) if has_fake_clock else nullcontext():
            assert await payments.order() == "paid"


async def test_outage_of_hours_on_fake_clock_passes(coordinator, short_patience):
    payments = Payments(coordinator)
    async with coordinator:
        with saga_clock(coordinator) as clock:
            handle = await payments.order.start()
            await clock.advance(timedelta(hours=2))
            assert payments.calls > 200
            payments.failures = 0
            assert await handle.result() == "paid"


async def test_first_retries_keep_their_backoff(coordinator):
    payments = Payments(coordinator, backoff=20)
    async with coordinator:
        handle = await payments.order.start()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(handle.result(), 0.2)
        assert payments.calls <= 2


async def test_parked_saga_can_be_inspected(coordinator):
    payments = Payments(coordinator, 0)
    payments.result = object()
    async with coordinator:
        with saga_clock(coordinator) as clock:
            handle = await payments.order.start()
            await clock.advance(1)
            assert payments.calls == 1
            assert await handle.status() != "completed"


@pytest.mark.parametrize("has_fake_clock", [False, True])
async def test_pivot_that_never_succeeds_fails_test(coordinator, has_fake_clock, short_patience):
    payments = Payments(coordinator, backoff=20)
    async with coordinator:
        with (
            saga_clock(coordinator) if has_fake_clock else nullcontext(),
            pytest.raises(RetryLimitExceeded, match=r"pay failed \d+ times.*the bank is down"),
        ):
            await payments.order()
