"""A service's sagas can be tested without its database, its log and the services that it calls."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import (
    RetryLimitExceeded,
    clean_log,
    mock_compensation,
    mock_step,
    saga_clock,
)


@dataclass
class Reservation:
    number: int


class OutOfStock(Exception):
    pass


class Orders:
    def __init__(self, url):
        database = PostgreSQL("db", url)
        self.coordinator = Coordinator(url, cluster="shop", participants=[database])
        self.sagas = sagas = Sagas(self.coordinator, service="orders")

        @sagas.remote("stock", errors=(OutOfStock,))
        async def reserve(sku: str, quantity: int = 1) -> Reservation: ...

        @sagas.remote("stock")
        async def release(number: int) -> None: ...

        @reserve.compensation
        async def undo(held: Reservation, sku: str, quantity: int) -> None:
            await release(held.number)

        @sagas.step(transactional=True, harmless=True)
        async def record(number: int) -> None:
            await database.connection()

        @sagas.step(barrier=database, pivot=True, errors=(KeyError,))
        async def confirm() -> str:
            async with sagas.barrier(None):
                return "real"

        @sagas.saga
        async def order(sku: str) -> str:
            await record((await reserve(sku)).number)
            return await confirm()

        self.reserve, self.release = reserve, release
        self.record, self.confirm = record, confirm
        self.order = order


@pytest.fixture
async def orders(tmp_path):
    orders = Orders(f"postgresql:///orders?host={tmp_path}")  # no server has a socket there
    async with clean_log(orders.coordinator, offline=True), orders.coordinator:
        yield orders
    assert list(orders.sagas._registry.functions) == ["order"]


async def test_mocked_remote_saga_and_database_steps_need_no_server(orders):
    with (
        mock_step(orders.reserve, return_value=Reservation(7)) as reserve,
        mock_step(orders.record) as record,
        mock_step(orders.confirm, return_value="confirmed"),
    ):
        assert await orders.order("chair") == "confirmed"
    reserve.assert_awaited_once_with("chair", 1)
    record.assert_awaited_once_with(7)


async def test_inner_mock_refuses_with_the_declared_class(orders):
    with mock_step(orders.reserve, return_value=Reservation(7)):
        with (
            mock_step(orders.reserve, side_effect=OutOfStock("chair")),
            pytest.raises(SagaCompensated) as compensated,
        ):
            await orders.order("chair")
        assert await orders.reserve("chair") == Reservation(7)
    assert isinstance(compensated.value.__cause__, OutOfStock)


async def test_compensation_calls_a_mocked_remote_saga_or_is_mocked_itself(orders):
    with (
        mock_step(orders.reserve, return_value=Reservation(7)),
        mock_step(orders.release) as release,
        mock_step(orders.record),
        mock_step(orders.confirm, side_effect=KeyError),
    ):
        with pytest.raises(SagaCompensated):
            await orders.order("chair")
        with mock_compensation(orders.reserve) as undo, pytest.raises(SagaCompensated):
            await orders.order("table")
    release.assert_awaited_once_with(7)
    undo.assert_awaited_once_with(Reservation(7), "table", 1)


async def test_mocked_remote_saga_is_enqueued_with_its_transaction(orders):
    with mock_step(orders.release) as release:
        async with orders.coordinator.transaction():
            handle = await orders.release.enqueue(7)
            release.assert_not_awaited()
        await handle.result()
    release.assert_awaited_once_with(7)


@pytest.mark.parametrize("run", [True, False])
async def test_mocked_remote_saga_runs_at_its_start_time(run):
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator, service="web", run=run)

    @sagas.remote("stock")
    async def count(sku: str) -> int: ...

    async with coordinator, asyncio.timeout(60):
        with saga_clock(coordinator) as clock, mock_step(count, return_value=5) as mock:
            handle = await count.at(datetime.now(UTC) + timedelta(days=2)).enqueue("chair")
            await clock.advance(timedelta(days=1))
            mock.assert_not_awaited()
            assert await handle.result() == 5


async def test_synchronous_declaration_is_mocked(orders):
    @orders.sagas.remote("stock")
    def count(sku: str) -> int: ...

    with mock_step(count, len):
        assert await asyncio.to_thread(count, "chair") == 5


@pytest.mark.parametrize("mocked", ["record", "confirm"])
async def test_step_that_is_not_mocked_fails_the_test_with_the_fix(orders, mocked):
    with (
        mock_step(orders.reserve, return_value=Reservation(7)),
        mock_step(getattr(orders, mocked)),
        pytest.raises(RetryLimitExceeded, match=r"offline=True.* mock the step"),
    ):
        await orders.order("chair")
