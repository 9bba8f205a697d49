"""The public saga API on an in-memory coordinator."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from syncpoint import Coordinator, Sagas, TransactionError, Unknown
from syncpoint.coordinator.errors import (
    CompensationFailed,
    ConfigurationError,
    SagaCompensated,
    StepFailed,
)
from syncpoint.coordinator.model import MemberId
from syncpoint.saga.core import interventions
from syncpoint.saga.core.model import SagaState
from syncpoint.saga.journal.store import intervene
from syncpoint.saga.worker.discovery import takeover_rules
from syncpoint.testing import FAST_SETTINGS, assert_atomic, crash_at, lose_response
from tests.support.saga.ordering import Order, Shop, SoldOut
from tests.support.uvloop_reruns import on_uvloop
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    service = Shop()
    async with service.coordinator:
        yield service


@on_uvloop
async def test_saga_completes(shop: Shop) -> None:
    assert await shop.place_order(Order("ada", 2)) == "receipt for 3.0 kg"
    assert shop.did == ["reserve", "charge", "ship"]
    async with shop.coordinator.transaction():
        assert await shop.stock.get("ada") == 2


async def test_declared_error_is_cause_of_compensation(shop: Shop) -> None:
    shop.failing["reserve"] = SoldOut("no seat left")
    with pytest.raises(SagaCompensated, match="SoldOut: no seat left") as raised:
        await shop.place_order(Order("ada"))
    assert isinstance(raised.value.__cause__, SoldOut)
    assert shop.did == ["reserve"], "there is nothing to undo"


@on_uvloop
async def test_step_failure_compensates_earlier_steps(shop: Shop) -> None:
    shop.failing["charge"] = ValueError("no such card")
    with pytest.raises(SagaCompensated) as raised:
        await shop.place_order(Order("ada"))
    assert isinstance(raised.value.__cause__, StepFailed)
    assert raised.value.__cause__.error == "ValueError"
    assert shop.did == ["reserve", "charge", "release"]
    async with shop.coordinator.transaction():
        assert await shop.stock.get("ada") is None


async def test_step_with_unknown_outcome_is_compensated_by_key(shop: Shop) -> None:
    shop.failing["reserve"] = ConnectionError("the answer was lost")
    with pytest.raises(SagaCompensated):
        await shop.place_order(Order("ada"))
    assert shop.did == ["reserve", "release perhaps"]


async def test_retriable_step_keeps_its_idempotency_key(shop: Shop) -> None:
    shop.failing["ship"] = OSError("no van")
    handle = await shop.place_order.start(Order("ada"))
    await until(lambda: shop.did.count("ship") > 2)
    assert await handle.status() is SagaState.RUNNING
    shop.failing.clear()
    assert await handle.result() == "receipt for 1.5 kg"
    assert len(shop.keys["ship"]) == 1


async def test_saga_id_identifies_one_saga(shop: Shop) -> None:
    named = shop.place_order.with_id("order-42")
    first, second = await named.start(Order("ada")), await named.start(Order("ada"))
    assert await first.result() == await second.result()
    assert shop.did == ["reserve", "charge", "ship"]
    assert await second.status() is SagaState.COMPLETED
    with pytest.raises(TransactionError, match="already exists") as raised:
        await named.start(Order("bob"))
    assert "ada" in str(raised.value) and "bob" in str(raised.value)


@on_uvloop
async def test_cancelling_waiter_does_not_cancel_saga(shop: Shop) -> None:
    shop.held["charge"] = asyncio.Event()
    waiter = asyncio.create_task(shop.place_order.with_id("order-42")(Order("ada")))
    await until(lambda: "charge" in shop.did)
    waiter.cancel()
    await asyncio.gather(waiter, return_exceptions=True)
    shop.held["charge"].set()
    handle = await shop.place_order.with_id("order-42").start(Order("ada"))
    assert await handle.result() == "receipt for 1.5 kg"


@on_uvloop
async def test_handle_cancels_saga(shop: Shop) -> None:
    shop.held["reserve"] = asyncio.Event()
    handle = await shop.place_order.start(Order("ada"))
    await until(lambda: shop.did)
    await handle.cancel("changed my mind")
    with pytest.raises(SagaCompensated, match="changed my mind"):
        await handle.result()
    assert shop.did == ["reserve", "release perhaps"]


async def test_step_cancelled_before_it_starts_finishes(shop: Shop) -> None:
    @shop.sagas.step(harmless=True)
    async def ask(whom: str) -> str:
        await shop.do(whom)
        return whom

    @shop.sagas.saga
    async def ask_two() -> tuple[str, bool]:
        second = asyncio.create_task(ask("bob"))
        first = await ask("ada")  # returns immediately, before the other step's task runs
        second.cancel()
        await asyncio.wait([second])
        return first, second.cancelled()

    async with asyncio.timeout(10):
        assert await ask_two() == ("ada", True)
    assert shop.did == ["ada"]


async def test_cancel_is_rejected_after_pivot(shop: Shop) -> None:
    shop.held["ship"] = asyncio.Event()
    handle = await shop.place_order.start(Order("ada"))
    await until(lambda: "ship" in shop.did)
    with pytest.raises(TransactionError, match="pivot"):
        await handle.cancel("changed my mind")
    shop.held["ship"].set()
    assert await handle.result() == "receipt for 1.5 kg"


@on_uvloop
async def test_saga_starts_when_transaction_commits(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        await shop.stock.put("order", "placed")
        handle = await shop.place_order.start(Order("ada"))
        with pytest.raises(TransactionError, match="outside"):
            await handle.result()
        assert not shop.did
    assert await handle.result() == "receipt for 1.5 kg"
    with pytest.raises(LookupError):
        async with shop.coordinator.transaction():
            handle = await shop.place_order.start(Order("bob"))
            raise LookupError
    with pytest.raises(TransactionError, match="aborted"):
        await handle.status()


async def test_saga_survives_lost_log_responses(shop: Shop) -> None:
    lost = [lose_response(shop.coordinator, method, times=2) for method in ("start_saga", "append")]
    with lost[0], lost[1]:
        assert await shop.place_order(Order("ada")) == "receipt for 1.5 kg"
    assert shop.did == ["reserve", "charge", "ship"]


@pytest.mark.parametrize("times", [20, 1_000_000])
async def test_unconfirmed_start_is_found_in_log(times: int, shop: Shop) -> None:
    shop.held["charge"] = asyncio.Event()
    with lose_response(shop.coordinator, "start_saga", times=times) as lost:
        order = asyncio.create_task(shop.place_order(Order("ada")))
        await until(lambda: "charge" in shop.did and lost.struck >= min(times, 25))
        shop.held["charge"].set()
        assert await order == "receipt for 1.5 kg"
    assert shop.did == ["reserve", "charge", "ship"]


async def test_cancelled_start_runs_if_it_was_recorded(shop: Shop) -> None:
    with lose_response(shop.coordinator, "start_saga", times=1_000_000) as lost:
        order = asyncio.create_task(shop.place_order(Order("ada")))
        await until(lambda: lost.struck)
        order.cancel()
        await until(lambda: shop.did == ["reserve", "charge", "ship"])


@on_uvloop
async def test_many_sagas_run_concurrently(shop: Shop) -> None:
    results = await asyncio.gather(*(shop.place_order(Order(f"{n}")) for n in range(100)))
    assert set(results) == {"receipt for 1.5 kg"}
    assert len(shop.did) == 300


@on_uvloop
async def test_close_finishes_current_step_and_reopen_resumes(
    request: pytest.FixtureRequest,
) -> None:
    shop = Shop(f"memory:{request.node.name}")
    shop.held["charge"] = asyncio.Event()
    async with shop.coordinator:
        await shop.place_order.with_id("order-42").start(Order("ada"))
        await until(lambda: "charge" in shop.did)
        asyncio.get_running_loop().call_later(0.05, shop.held["charge"].set)
    assert shop.did == ["reserve", "charge"], "the next step does not begin any more"
    async with shop.coordinator:
        handle = await shop.place_order.with_id("order-42").start(Order("ada"))
        assert await handle.result() == "receipt for 1.5 kg"
    assert shop.did == ["reserve", "charge", "ship"], "what has ended is not repeated"


@pytest.mark.parametrize("point", ["prepare:after", "decide:before", "commit:before"])
async def test_saga_survives_crash_in_transactional_step(point: str) -> None:
    shop = Shop(f"memory:crash at {point}")
    async with shop.coordinator, crash_at(shop.coordinator, point):
        await shop.place_order.with_id("order-42")(Order("ada"))
    async with shop.coordinator:
        handle = await shop.place_order.with_id("order-42").start(Order("ada"))
        assert await handle.result() == "receipt for 1.5 kg"
        await assert_atomic(shop.coordinator)
    assert shop.did.count("reserve") == 1


async def test_stalled_live_owner_is_taken_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(takeover_rules, "INITIAL_TAKEOVER_TIMEOUT", 0.1)
    first, second = Shop("memory:silent"), Shop("memory:silent")
    second.stock.store = first.stock.store
    first.held["reserve"] = asyncio.Event()  # never set
    async with first.coordinator:
        handle = await first.place_order.start(Order("ada"))
        await until(lambda: first.did)
        async with second.coordinator:
            assert await handle.result() == "receipt for 1.5 kg"
    assert first.did == ["reserve"]
    assert second.did == ["reserve", "charge", "ship"]
    assert first.keys["reserve"] == second.keys["reserve"]


async def test_member_that_joins_during_scan_is_not_presumed_dead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    busy, scanner = Shop("memory:joining"), Shop("memory:joining")
    busy.held["reserve"] = asyncio.Event()
    async with scanner.coordinator:
        engine = scanner.sagas._runtime.engine()
        for task in engine.tasks.running:
            task.cancel()
        read = engine.journal.runnable_sagas

        async def join_first(*arguments, **options):
            await busy.coordinator.open()
            await busy.place_order.start(Order("ada"))
            await until(lambda: busy.did)
            return await read(*arguments, **options)

        monkeypatch.setattr(engine.journal, "runnable_sagas", join_first)
        engine.watched.alive = {MemberId("dead")}  # makes the first scan check the owners
        try:
            await engine.scanner._scan()
            assert not engine.drivers
        finally:
            busy.held["reserve"].set()
            await busy.coordinator.close()


async def test_worker_without_step_leaves_saga_to_others() -> None:
    shop, other = Shop("memory:lacking"), Shop("memory:lacking")
    del other.sagas._registry.steps["reserve"]
    shop.held["reserve"] = asyncio.Event()
    async with shop.coordinator:
        await shop.place_order.with_id("order-42").start(Order("ada"))
        await until(lambda: shop.did)
        shop.sagas._runtime.abort(TransactionError("as a process that is killed"))
    async with other.coordinator:
        engine = other.sagas._runtime.engine()
        await until(lambda: any(record.block for _, record in engine.watched.items()))
        assert not engine.drivers
        named = other.place_order.with_id("order-42")
        with pytest.raises(TransactionError, match=r"cannot continue .* has no step reserve"):
            await named(Order("ada"))
    shop.held.clear()
    async with shop.coordinator:
        handle = await shop.place_order.with_id("order-42").start(Order("ada"))
        assert await handle.result() == "receipt for 1.5 kg"
    assert other.did == []


async def test_failed_compensation_is_reported(shop: Shop) -> None:
    sagas = shop.sagas

    @sagas.step(compensation_attempts=1)
    async def book(name: str) -> None:
        await shop.do("book")

    @book.compensation
    async def cancel(booked: Unknown | None, name: str) -> None:
        raise OSError("the hotel does not answer")

    @sagas.saga(errors=(ValueError,))
    async def travel(name: str) -> None:
        await book(name)
        raise ValueError("no visa")

    handle = await travel.start("ada")
    with pytest.raises(CompensationFailed, match="book is parked") as raised:
        await handle.result()
    assert isinstance(raised.value.__cause__, ValueError)
    assert await handle.status() is SagaState.FAILED_TO_COMPENSATE


async def test_result_raises_for_parked_saga(shop: Shop) -> None:
    sagas, available = shop.sagas, {"seat": 3}

    @sagas.step(pivot=True)
    async def board(name: str) -> None: ...

    @sagas.saga
    async def travel(name: str) -> int:
        await board(name)
        return available["window"]

    handle = await travel.with_id("trip").start("ada")
    for _ in range(2):
        with pytest.raises(TransactionError, match=r"trip .* parked, past the pivot .* KeyError"):
            await handle.result()
    available["window"] = 4
    await intervene(
        sagas._runtime.engine().journal,
        "trip",
        lambda state: interventions.resume(state, "eve", "mended"),
    )
    assert await handle.result() == 4


def test_sync_saga_functions() -> None:
    coordinator = Coordinator("memory:", cluster="shop", settings=FAST_SETTINGS)
    sagas = Sagas(coordinator)

    @sagas.step(harmless=True)
    def double(number: int) -> int:
        return 2 * number

    @sagas.saga
    def quadruple(number: int) -> int:
        return double(double(number))

    with coordinator.blocking:
        assert quadruple(3) == 12
        handle = quadruple.with_id("four").start(4)
        assert handle.result() == 16
        assert handle.status() is SagaState.COMPLETED


async def test_keys_and_barriers_require_a_step(shop: Shop) -> None:
    for method in (shop.sagas.idempotency_key, shop.sagas.step_key):
        with pytest.raises(TransactionError, match="belongs to a step"):
            method()
    with pytest.raises(TransactionError, match="belongs to a step"):
        shop.sagas.barrier(None)


async def test_invalid_definition_fails_on_open() -> None:
    coordinator = Coordinator("memory:", cluster="shop", settings=FAST_SETTINGS)
    sagas = Sagas(coordinator)

    @sagas.step
    async def reserve(name: str) -> None: ...

    with pytest.raises(ConfigurationError, match="reserve"):
        await coordinator.open()
    assert coordinator.is_closed
