"""Mocked steps keep their options, and `retry_limit` fails a test whose step never succeeds."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from syncpoint import (
    ConfigurationError,
    SagaCompensated,
    Sagas,
    TransactionAborted,
    Unknown,
)
from syncpoint.coordinator.transaction.context import current
from syncpoint.testing import (
    RetryLimitExceeded,
    coordinator,
    mock_compensation,
    mock_step,
    retry_limit,
    saga_clock,
)
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class Declined(Exception):
    pass


class Orders:
    """A saga with a compensated step, a pivot and a step after it. The first two may be sync."""

    def __init__(self, *, is_async=True, **reserve_options):
        self.coordinator = coordinator()
        self.sagas = sagas = Sagas(self.coordinator)

        async def reserve_async(sku: str, count: int = 1) -> str:
            return "real"

        def reserve_sync(sku: str, count: int = 1) -> str:
            return "real"

        async def release_async(result: str | Unknown, sku: str, count: int = 1) -> None: ...

        def release_sync(result: str | Unknown, sku: str, count: int = 1) -> None: ...

        self.reserve = sagas.step(name="reserve", **reserve_options)(
            reserve_async if is_async else reserve_sync
        )
        self.release = self.reserve.compensation(release_async if is_async else release_sync)

        @sagas.step(pivot=True, errors=(Declined,))
        async def pay() -> None: ...

        @sagas.step(harmless=True, attempts=1)
        async def notify() -> int:
            return 1

        @sagas.saga
        async def order() -> str:
            reservation = await self.reserve("chair", count=2)
            await pay()
            await notify()
            return reservation

        self.pay, self.notify, self.order = pay, notify, order


async def coroutine_function(sku, count):
    return "mocked"


REPLACEMENTS = {
    "Mock": lambda: Mock(return_value="mocked"),
    "AsyncMock": lambda: AsyncMock(return_value="mocked"),
    "function": lambda: lambda sku, count: "mocked",
    "coroutine function": lambda: coroutine_function,
    "Mock of a coroutine function": lambda: Mock(side_effect=coroutine_function),
}
both_kinds = pytest.mark.parametrize("is_async", [True, False])


@both_kinds
@pytest.mark.parametrize("kind", REPLACEMENTS)
async def test_mock_step_replaces_code_until_end_of_block(kind, is_async):
    orders = Orders(is_async=is_async)
    with mock_step(orders.reserve, REPLACEMENTS[kind]()), mock_step(orders.pay, MagicMock()):
        async with orders.coordinator:
            assert await orders.order() == "mocked"
    async with orders.coordinator:
        assert await orders.order() == "real"


@both_kinds
async def test_mock_step_keeps_attempts_errors_and_compensation(is_async):
    orders = Orders(is_async=is_async, attempts=3, backoff=0.001)
    with (
        mock_step(orders.reserve, side_effect=[OSError(), OSError(), "third"]) as reserve,
        mock_compensation(orders.reserve) as release,
        mock_step(orders.pay, side_effect=Declined()) as pay,
    ):
        async with orders.coordinator:
            with pytest.raises(SagaCompensated, match="Declined"):
                await orders.order()
    assert (reserve.call_count, pay.await_count) == (3, 1)
    reserve.assert_called_with(sku="chair", count=2)
    release.assert_called_once_with("third", "chair", 2)


@both_kinds
async def test_mock_step_keeps_transaction_and_idempotency_key(is_async):
    orders = Orders(is_async=is_async, transactional=True)

    async def describe(sku, count):
        return f"{current() is not None} {orders.sagas.idempotency_key()}"

    async with orders.coordinator:
        with mock_step(orders.reserve, describe):
            assert (await orders.order()).startswith("True 0")


async def test_mock_step_keeps_timeout():
    orders = Orders(timeout=0.01, attempts=1, exhausted="compensate")
    async with orders.coordinator:
        with (
            mock_step(orders.reserve, lambda sku, count: asyncio.Event().wait()),
            pytest.raises(SagaCompensated, match="longer than"),
        ):
            await orders.order()


async def test_mock_step_omits_self_of_method():
    office = coordinator()
    sagas = Sagas(office)

    class Service:
        @sagas.step(harmless=True)
        async def double(self, number: int) -> int:
            return 2 * number

        @sagas.saga
        async def run(self) -> int:
            return await self.double(4)

    service = Service()
    sagas.register(service)
    async with office:
        with mock_step(Service.double, lambda number: -number):
            assert await service.run() == -4


@pytest.mark.parametrize(
    ("create", "message"),
    [
        (lambda orders: mock_step(orders.release), "give its step to mock_compensation"),
        (lambda orders: mock_step(orders.order), "is not a step"),
        (lambda orders: mock_compensation(orders.pay), "has no compensation"),
        (lambda orders: mock_step(orders.pay, "result"), "return_value="),
        (lambda orders: mock_step(orders.pay, Mock(), return_value=1), "only one of them"),
    ],
)
def test_mock_step_rejects_misuse(create, message):
    with pytest.raises(ConfigurationError, match=message):
        create(Orders()).__enter__()


@pytest.mark.parametrize("has_fake_clock", [False, True])
@pytest.mark.parametrize("name", ["pay", "notify"])
async def test_retry_limit_fails_step_that_is_retried_forever(name, has_fake_clock):
    orders, error = Orders(), ValueError("no funds")
    with (
        retry_limit(orders.coordinator, max_attempts=4),
        saga_clock(orders.coordinator) if has_fake_clock else nullcontext(),
        mock_step(getattr(orders, name), side_effect=error) as step,
    ):
        async with orders.coordinator:
            with pytest.raises(
                RetryLimitExceeded, match=f"{name} .*ValueError: no funds"
            ) as raised:
                await orders.order()
    assert (step.call_count, raised.value.__cause__) == (4, error)


@both_kinds
async def test_retry_limit_fails_compensation_for_caller_that_polls(is_async):
    orders = Orders(is_async=is_async)
    with (
        retry_limit(orders.coordinator, max_attempts=3),
        mock_step(orders.pay, side_effect=Declined()),
        mock_compensation(orders.reserve, side_effect=KeyError("chair")),
    ):
        async with orders.coordinator:
            handle = await orders.order.start()
            with pytest.raises(RetryLimitExceeded, match="compensation of step reserve failed 3"):
                while await handle.status():
                    await asyncio.sleep(0.001)


async def test_retry_limit_raises_at_end_of_block_without_waiter():
    orders = Orders()
    with (
        pytest.raises(RetryLimitExceeded, match="pay failed 25 times"),
        retry_limit(orders.coordinator),
        saga_clock(orders.coordinator) as clock,
        mock_step(orders.pay, side_effect=ValueError()),
    ):
        async with orders.coordinator:
            await orders.order.start()
            await clock.advance(3600)


async def test_retry_limit_fails_outage_that_uses_no_attempts():
    orders, outage = Orders(attempts=1), TransactionAborted("deadlock", retryable=True)
    with retry_limit(orders.coordinator, max_attempts=1):
        async with orders.coordinator:
            with mock_step(orders.reserve, side_effect=outage), pytest.raises(RetryLimitExceeded):
                await orders.order()


async def test_retry_limit_fails_pivot_with_unrecordable_result():
    orders = Orders()
    with retry_limit(orders.coordinator), mock_step(orders.pay, return_value=object()):
        async with orders.coordinator:
            with pytest.raises(RetryLimitExceeded, match="pay cannot succeed"):
                await orders.order()


async def test_retry_limit_lets_bounded_step_use_its_attempts():
    orders = Orders(attempts=12, backoff=0.000001)
    with retry_limit(orders.coordinator, max_attempts=2):
        async with orders.coordinator:
            with mock_step(orders.reserve, side_effect=[*[ValueError()] * 11, "last"]):
                assert await orders.order() == "last"


async def test_retry_limit_of_innermost_block_applies():
    orders = Orders()
    with (
        retry_limit(orders.coordinator, max_attempts=2),
        retry_limit(orders.coordinator, max_attempts=None),
        saga_clock(orders.coordinator),
        mock_step(orders.pay, side_effect=[*[ValueError()] * 30, None]),
    ):
        async with orders.coordinator:
            assert await orders.order() == "real"
