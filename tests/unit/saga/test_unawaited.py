"""A call without `await` never runs, so its saga or transaction must not succeed."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import suppress
from typing import Any

import pytest

from syncpoint import Coordinator, Sagas, TransactionAborted, Unknown
from syncpoint.coordinator.errors import TransactionError
from syncpoint.saga.core.model import SagaState
from syncpoint.saga.worker.discovery import takeover_rules
from syncpoint.testing import FAST_SETTINGS, Memory
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

UNAWAITED = (
    "ignore:.* was never awaited:RuntimeWarning",
    "ignore::pytest.PytestUnraisableExceptionWarning",
)
pytestmark = [virtual_clock, pytest.mark.filterwarnings(*UNAWAITED)]


@pytest.fixture(autouse=True)
def collect_garbage() -> Iterator[None]:
    """Collect unawaited coroutines now, so that they do not warn in a later test."""
    yield
    gc.collect()


async def nothing() -> None:
    """Do nothing; tests call this with or without `await`."""


async def cancel_before_start(calls: list[Coroutine[Any, Any, None]]) -> None:
    """Cancel the calls before they start, as a timeout does to work queued behind a limit."""

    async def take_turn(call: Coroutine[Any, Any, None]) -> None:
        await asyncio.sleep(60)
        await call

    try:
        await asyncio.wait_for(take_turn(calls.pop()), 0.01)
    except TimeoutError as late:
        str(late)
    with suppress(TimeoutError):
        async with asyncio.timeout(0.01):
            await take_turn(calls.pop())
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as together:
            together.create_task(take_turn(calls.pop()))
            await asyncio.sleep(0)
            raise ValueError


class Orders:
    """A service for sagas that omit an `await`; `did` records the steps that ran."""

    def __init__(self, log: str = "memory:") -> None:
        self.stock = Memory("stock")
        self.coordinator = Coordinator(
            log, cluster="x", participants=[self.stock], settings=FAST_SETTINGS
        )
        self.sagas = sagas = Sagas(self.coordinator)
        self.did: list[str] = []
        self.held = ""

        @sagas.step
        async def charge(order: str) -> None:
            await self.do("charge")

        @charge.compensation
        async def refund(result: Unknown | None, order: str) -> None:
            self.did.append("refund")

        @sagas.step(pivot=True)
        async def ship(order: str) -> None:
            await self.do("ship")

        @sagas.step(retriable=True)
        async def thank(order: str) -> None:
            self.did.append("thank")

        self.charge, self.ship, self.thank = charge, ship, thank

    async def do(self, what: str) -> None:
        self.did.append(what)
        if what == self.held:
            await asyncio.Event().wait()  # blocks indefinitely


@pytest.fixture
async def orders() -> AsyncIterator[Orders]:
    service = Orders()
    async with service.coordinator:
        yield service


async def test_unawaited_call_prevents_pivot(orders: Orders) -> None:
    charge, ship, sagas = orders.charge, orders.ship, orders.sagas

    @sagas.saga
    async def step(order: str) -> None:
        charge(order)
        await ship(order)

    @sagas.saga
    async def helper(order: str) -> None:
        async def both() -> None:
            await charge(order)

        both()
        await ship(order)

    @sagas.saga
    async def sleep(order: str) -> None:
        asyncio.sleep(5)
        await ship(order)

    @sagas.saga
    async def version(order: str) -> None:
        sagas.version("gift")
        await ship(order)

    @sagas.saga
    async def swallows(order: str) -> None:
        charge(order)
        try:
            await ship(order)
        except TransactionError:
            return

    @sagas.saga
    async def at_the_end(order: str) -> None:
        late = charge(order)  # noqa: F841

    kept = []

    @sagas.saga
    async def keeps(order: str) -> None:
        kept.append(charge(order))

    @sagas.saga
    def ordinary(order: str) -> None:
        asyncio.sleep(5)
        ship(order)

    for saga in (step, helper, sleep, version, swallows, at_the_end, keeps):
        with pytest.raises(TransactionError, match=r"parked, .*\(\) was called.* without `await`"):
            await saga("o1")
    kept.pop().close()
    with pytest.raises(TransactionError, match=r"parked, .* without `await`"):
        await asyncio.to_thread(ordinary, "o1")
    assert orders.did == []

    @sagas.saga
    async def twice(order: str) -> None:
        await charge(order)
        charge(order)

    with pytest.raises(TransactionError, match=r"charge\(\) was called in twice\(\), .*\.py:"):
        await twice("o1")
    assert orders.did == ["charge"]


async def test_unawaited_call_after_pivot_parks_saga(orders: Orders) -> None:
    ship, thank = orders.ship, orders.thank

    @orders.sagas.saga
    async def place(order: str) -> None:
        await ship(order)
        thank(order)

    handle = await place.start("o1")
    with pytest.raises(TransactionError, match=r"parked, past the pivot .* thank\(\) was called"):
        await handle.result()
    assert await handle.status() is not SagaState.COMPLETED


@pytest.mark.parametrize(
    ("held", "told", "did"),
    [
        ("charge", "parked, the saga function .* without `await`", ["charge"]),
        ("ship", "parked, past the pivot .* without `await`", ["ship"]),
    ],
)
async def test_unawaited_call_is_detected_in_legacy_journal(
    held: str, told: str, did: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """An unawaited call leaves no journal entry, so a function without one writes the journal."""
    monkeypatch.setattr(takeover_rules, "INITIAL_TAKEOVER_TIMEOUT", 0.1)
    forgets = False

    def define(orders: Orders) -> Any:
        @orders.sagas.saga
        async def place(order: str) -> None:
            if forgets:
                orders.thank(order)
            await orders.charge(order)
            await orders.ship(order)

        return place.with_id("o1")

    before, after = Orders(f"memory:{held}"), Orders(f"memory:{held}")
    before.held = held
    places = define(before), define(after)
    async with before.coordinator:
        await places[0].start("o1")
        await until(lambda: held in before.did)
        forgets = True
        async with after.coordinator:
            with pytest.raises(TransactionError, match=told):
                await places[1]("o1")
    assert after.did == did


async def test_deliberately_discarded_call_is_allowed_in_saga(orders: Orders) -> None:
    charge, ship = orders.charge, orders.ship

    @orders.sagas.saga
    async def careful(order: str) -> None:
        charge(order).close()
        never = asyncio.create_task(charge(order))
        never.cancel()
        await cancel_before_start([charge(order), charge(order), charge(order)])
        later = ship(order)
        await asyncio.sleep(0)
        await later

    await careful("o1")
    assert orders.did == ["ship"]


async def test_unawaited_call_in_step_fails_step(orders: Orders) -> None:
    sagas, did = orders.sagas, orders.did

    @sagas.step
    async def plain(order: str) -> None:
        nothing()

    @plain.compensation
    async def undo(result: Unknown | None, order: str) -> None:
        did.append("undone")

    @sagas.step
    async def undone_badly(order: str) -> None:
        did.append("done")

    @undone_badly.compensation
    async def forget(result: Unknown | None, order: str) -> None:
        nothing()

    @sagas.step(harmless=True)
    def ordinary(order: str) -> None:
        nothing()

    @sagas.step(transactional=True, harmless=True)
    async def transactional(order: str) -> None:
        await orders.stock.put(order, 1)
        orders.stock.put("other", 1)

    @sagas.step(pivot=True)
    async def pivot(order: str) -> None:
        nothing()

    def calls(step: Any) -> Any:
        @sagas.saga(name=f"calls {step.name}")
        async def saga(order: str) -> None:
            await step(order)

        return saga

    for step in (plain, ordinary, transactional):
        with pytest.raises(TransactionError, match=r"parked, .*NeverAwaited: .* without `await`"):
            await calls(step)("o1")
    assert did == []
    assert orders.stock.committed == {}
    with pytest.raises(TransactionError, match="parked, pivot would be retried indefinitely"):
        await calls(pivot)("o1")


async def test_unawaited_call_aborts_transaction(orders: Orders) -> None:
    stock, transaction = orders.stock, orders.coordinator.transaction
    with pytest.raises(TransactionAborted, match=r"stock\.put\(\) was called"):
        async with transaction():
            await stock.put("a", 1)
            kept = stock.put("b", 1)
    kept.close()
    with pytest.raises(ZeroDivisionError):  # the original exception is more informative
        async with transaction():
            stock.put("a", 1)
            raise ZeroDivisionError
    assert stock.committed == {}


async def test_deliberately_discarded_call_is_allowed_in_transaction(orders: Orders) -> None:
    stock = orders.stock

    async def cycle() -> None:
        """Stay unawaited in a reference cycle until the garbage collector runs."""

    own: list[Any] = [cycle()]
    own.append(own)
    async with orders.coordinator.transaction():
        stock.put("b", 1).close()
        never = asyncio.create_task(stock.put("b", 1))
        never.cancel()
        await asyncio.gather(*(stock.put(f"a{index}", index) for index in range(100)))
        await asyncio.wait_for(asyncio.create_task(stock.put("a", 1)), 5)
        await cancel_before_start([stock.put("c", index) for index in range(3)])
        after = nothing()
        del own
        gc.collect()
    await after
    assert len(stock.committed) == 101
