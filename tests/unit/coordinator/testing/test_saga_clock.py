"""The virtual saga clock for tests, and the default retry policy."""

from __future__ import annotations

import asyncio
import errno
from datetime import datetime, timedelta
from types import SimpleNamespace

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, TransactionError
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.saga.serialization.signature import get_definition
from syncpoint.testing import coordinator, saga_clock

DAY = timedelta(days=1)


class Office:
    """Sagas that take days."""

    def __init__(self) -> None:
        self.coordinator = coordinator()
        self.sagas = sagas = Sagas(self.coordinator)
        self.reminded: list[datetime] = []

        @sagas.step(harmless=True, attempts=3, backoff=3600, exhausted="compensate")
        async def remind(whom: str, at: datetime) -> None:
            self.reminded.append(at)
            if whom == "nobody":
                raise OSError("there is nobody")
            if whom == "everybody":
                await asyncio.Event().wait()

        @sagas.saga(timeout=30 * 86400)
        async def remind_daily(whom: str, days: int) -> timedelta:
            started = sagas.now()
            for _ in range(days):
                await asyncio.sleep(86400)
                await remind(whom, sagas.now())
            return sagas.now() - started

        @sagas.saga
        async def approve(order: str) -> str:
            try:
                return await sagas.event("approved", str, timeout=2 * 86400)
            except TimeoutError:
                return "nobody"

        @sagas.saga
        def hibernate(days: int) -> float:
            started = sagas.now()
            sagas.sleep(days * 86400)  # timing: skipped by the saga clock
            return (sagas.now() - started).total_seconds()

        self.remind_daily, self.approve, self.hibernate = remind_daily, approve, hibernate


async def test_saga_clock_skips_days_of_sleep() -> None:
    office = Office()
    async with office.coordinator:
        with saga_clock(office.coordinator):
            assert await office.remind_daily("ada", 3) == 3 * DAY
            first, second, third = office.reminded
            assert second - first == third - second == DAY
            with pytest.raises(SagaCompensated, match="there is nobody"):  # after hours of pauses
                await office.remind_daily("nobody", 1)
            assert len(office.reminded) == 6
            with pytest.raises(SagaCompensated, match="it took longer than 2592000 s"):
                await office.remind_daily("ada", 31)
            with pytest.raises(SagaCompensated, match="remind had not ended"):
                await office.remind_daily("everybody", 1)
        assert await office.remind_daily("ada", 0) == timedelta()


async def test_saga_clock_advances_manually() -> None:
    office = Office()
    with saga_clock(office.coordinator) as clock:
        async with office.coordinator:
            order = await office.remind_daily.start("ada", 10)
            await clock.advance(2.5 * DAY)
            assert len(office.reminded) == 2
            await clock.advance(86400)
            assert len(office.reminded) == 3
            assert await order.result() == 10 * DAY

            first, second = [await office.approve.start(item) for item in ("chair", "table")]
            await clock.advance(2 * DAY - timedelta(seconds=1))
            await office.sagas.send(first.id, "approved", "ada")
            await clock.advance(1)
            assert (await first.result(), await second.result()) == ("ada", "nobody")


def test_saga_clock_applies_to_sync_saga_functions() -> None:
    office = Office()
    with office.coordinator.blocking, saga_clock(office.coordinator) as clock:
        assert office.hibernate(2) == 2 * 86400
        handle = office.hibernate.start(3)
        clock.advance_blocking(3 * DAY)
        assert handle.doing() == []


def test_saga_clock_requires_sagas() -> None:
    with (
        pytest.raises(ConfigurationError, match="no `Sagas`"),
        saga_clock(Coordinator("memory:", cluster="shop")),
    ):
        pass


# Default retries without `attempts`, which take about a minute of virtual time.


class HTTPStatusError(Exception):
    """A stand-in for httpx's exception of this name."""

    def __init__(self, status: int) -> None:
        self.response = SimpleNamespace(status_code=status)


class PaymentFailed(Exception):
    """An application's own exception."""


NETWORK_ERRORS = [
    ConnectionResetError("reset by peer"),
    TimeoutError(),
    OSError(errno.EHOSTUNREACH, "no route to host"),
    HTTPStatusError(500),
    HTTPStatusError(503),
    type("ServerDisconnectedError", (type("ClientConnectionError", (Exception,), {}),), {})(),
]
OTHER_ERRORS = [ValueError("no such card"), HTTPStatusError(400), OSError("out of order")]


@pytest.mark.parametrize("error", NETWORK_ERRORS + OTHER_ERRORS)
async def test_network_errors_are_retried_by_default(error: Exception) -> None:
    shop = coordinator()
    sagas, with_defaults = Sagas(shop), Sagas(shop, attempts=3, backoff=100)
    called: list[str] = []

    def fail(times: int) -> None:
        called.append(sagas.idempotency_key())
        if len(called) <= times:
            try:
                raise error
            except Exception as cause:
                raise PaymentFailed from cause

    @sagas.step(harmless=True)
    async def charge(times: int) -> None:
        fail(times)

    @with_defaults.step(harmless=True)
    async def ask(times: int) -> None:
        fail(times)

    @with_defaults.step(harmless=True, attempts=1)
    async def ask_once(times: int) -> None:
        fail(times)

    @sagas.saga
    async def buy(times: int) -> None:
        await charge(times)

    @with_defaults.saga
    async def quote(times: int, once: bool) -> None:
        await (ask_once if once else ask)(times)

    async with shop:
        with saga_clock(shop):
            if error in NETWORK_ERRORS:
                await buy(20)
                assert len(called) == 21 and len(set(called)) == 1
            else:
                with pytest.raises(TransactionError, match=r"is parked.*PaymentFailed"):
                    await buy(20)
                assert len(called) == 1
            for once, counted in ((False, 3), (True, 1)):
                called.clear()
                with pytest.raises(TransactionError, match=r"is parked.*PaymentFailed"):
                    await quote(99, once)
                assert len(called) == counted


def test_step_defaults_are_validated_and_skipped_where_inapplicable() -> None:
    with pytest.raises(ConfigurationError, match=r"Sagas\(...\): attempts is 0: give 1 to"):
        Sagas(coordinator(), attempts=0)
    sagas = Sagas(coordinator(), attempts=3, timeout=20)

    @sagas.step(pivot=True, timeout=5)
    async def charge(cents: int) -> None: ...

    options = get_definition(charge).options
    assert (options.attempts, options.timeout) == (None, 5)
