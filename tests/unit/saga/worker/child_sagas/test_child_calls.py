"""A saga function calls another saga as its child."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from datetime import timedelta

import msgspec
import pytest

from syncpoint import (
    CompensationFailed,
    Coordinator,
    SagaCompensated,
    Sagas,
    SagaState,
    TransactionError,
    Unknown,
)
from syncpoint.saga.core import marks
from syncpoint.saga.journal.retention import build_tombstone
from syncpoint.saga.journal.store import intervene, read_state
from syncpoint.saga.worker.child_sagas import child_waits
from syncpoint.saga.worker.journal_writer import JournalWriter
from syncpoint.testing import FAST_SETTINGS, saga_clock
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


class NoCarrier(Exception):
    """The child's declared error."""


class ParentSagaService:
    """One process. A child waits for the event `go`, and a parent then for `finish`."""

    def __init__(self, log, calls, *, deadline=None, step_timeout=3, **retention):
        settings = msgspec.structs.replace(
            FAST_SETTINGS, sweep_interval=1.0, saga_threads=1, drain_timeout=1000.0, **retention
        )
        self.coordinator = Coordinator(log, cluster="shop", settings=settings)
        self.sagas = sagas = Sagas(self.coordinator, service="shop", timeout=step_timeout)
        self.calls = calls
        self._define_children()

        @sagas.saga(timeout=deadline, errors=(ValueError,))
        async def order(carts: list[str]) -> list[str]:
            await self.note("pay")
            parcels = await asyncio.gather(*map(self.shipping, carts))
            if await sagas.event("finish") == "raise":
                raise ValueError("withdrawn")
            return parcels

        @sagas.saga
        async def tolerant() -> str:
            try:
                return await self.shipping("cart")
            except SagaCompensated as error:
                await sagas.event("finish")
                return repr(error.__cause__)

        self.order, self.tolerant = order, tolerant

    def _define_children(self):
        sagas, calls = self.sagas, self.calls

        @sagas.step
        async def note(text: str) -> None:
            calls.append(text)

        @note.compensation
        async def erase(result: Unknown | None, text: str) -> None:
            calls.append(f"undo {text}")

        @sagas.step(pivot=True)
        async def hand_over() -> None:
            calls.append("hand over")

        @sagas.saga(errors=(NoCarrier,))
        async def shipping(cart: str) -> str:
            await note(f"pack {cart}")
            if cart == "urgent":
                await hand_over()
            if await sagas.event("go") == "raise":
                raise NoCarrier(cart)
            return f"parcel of {cart}"

        @shipping.compensation
        async def recall(parcel: str, cart: str) -> None:
            calls.append(f"recall {parcel}")

        self.note, self.shipping = note, shipping

    @property
    def journal(self):
        return self.sagas._runtime.engine().journal

    async def find_children(self, count=1):
        """Return the ids of the children, once all of them wait for their event."""

        async def list_children():
            return [saga.id for saga in await self.sagas.list(function="shipping")]

        async def are_waiting():
            doing = [await self.sagas.handle(child).doing() for child in await list_children()]
            return doing == [["waits for event go"]] * count

        await until(are_waiting)
        return await list_children()

    async def until_unloaded(self):
        async def is_marked():
            return (await self.journal.find_saga("order")).due_ms

        await until(is_marked)
        await until(lambda: not self.sagas._runtime.engine().drivers)

    async def until_parent(self, text):
        async def is_doing():
            return text in " ".join(await self.sagas.handle("order").doing())

        await until(is_doing)

    async def kill(self):
        self.sagas._runtime.abort(TransactionError("killed"))
        await self.coordinator.close()


@pytest.fixture
async def open_shop(request):
    calls = []
    async with AsyncExitStack() as stack:

        async def open_process(**options):
            shop = ParentSagaService(f"memory:{request.node.name}", calls, **options)
            await stack.enter_async_context(shop.coordinator)
            return shop

        yield open_process


def now():
    return asyncio.get_running_loop().time()


async def test_equal_calls_start_one_child_each_also_after_a_takeover(open_shop):
    first, second = await open_shop(), await open_shop()
    await first.order.with_id("order").start(["cart"] * 20)
    children = await first.find_children(20)
    await first.kill()
    for child in children:
        await second.sagas.send(child, "go")
    await second.sagas.send("order", "finish")
    assert await second.sagas.handle("order").result() == ["parcel of cart"] * 20
    assert second.calls == ["pay", *["pack cart"] * 20]


async def test_failed_child_raises_its_cause_in_the_parent_and_in_a_replay(open_shop):
    first, second = await open_shop(), await open_shop()
    await first.tolerant.with_id("order").start()
    await first.sagas.send(*await first.find_children(), "go", "raise")
    await first.until_parent("waits for event finish")
    await first.kill()
    await second.sagas.send("order", "finish")
    assert await second.sagas.handle("order").result() == "NoCarrier('cart')"
    assert second.calls == ["pack cart", "undo pack cart"]


async def test_failed_child_cancels_its_sibling_before_the_parent_compensates(open_shop):
    shop = await open_shop()
    order = await shop.order.start(["cart", "cart"])
    await shop.sagas.send((await shop.find_children(2))[0], "go", "raise")
    with pytest.raises(SagaCompensated, match="NoCarrier"):
        await order.result()
    assert shop.calls[3:] == ["undo pack cart", "undo pack cart", "undo pay"]


async def test_completed_child_is_undone_by_its_compensation_even_after_its_purge(open_shop):
    shop = await open_shop()
    order = await shop.order.with_id("order").start(["cart"])
    await shop.sagas.send(*await shop.find_children(), "go")
    await shop.until_parent("waits for event finish")
    assert await shop.journal.forget_sagas(9, ended_before_ms=2**60, keep=build_tombstone) == 1
    await shop.sagas.send("order", "finish", "raise")
    with pytest.raises(SagaCompensated):
        await order.result()
    assert shop.calls[2:] == ["recall parcel of cart", "undo pay"]


async def test_cancelled_parent_awaits_a_child_past_its_pivot_and_undoes_it(open_shop):
    shop = await open_shop()
    order = await shop.order.with_id("order").start(["urgent"])
    [child] = await shop.find_children()
    await shop.until_unloaded()
    await order.cancel("withdrawn")
    await shop.until_parent("waits for child saga")
    await shop.sagas.send(child, "go")
    with pytest.raises(SagaCompensated):
        await order.result()
    assert shop.calls[2:] == ["hand over", "recall parcel of urgent", "undo pay"]


async def test_deadline_of_an_unloaded_parent_cancels_its_child(open_shop):
    shop = await open_shop(deadline=90)
    order = await shop.order.with_id("order").start(["cart"])
    await shop.until_unloaded()
    with pytest.raises(SagaCompensated, match="longer than 90 s"):
        await order.result()
    assert shop.calls[2:] == ["undo pack cart", "undo pay"]


async def test_long_wait_takes_no_memory_and_ends_with_the_child(open_shop):
    first, second = await open_shop(), await open_shop()
    order = await first.order.with_id("order").start(["cart"])
    await first.sagas.send("order", "finish")
    await first.until_unloaded()
    began = now()
    await second.sagas.send(*await second.find_children(), "go")
    assert await order.result() == ["parcel of cart"]
    assert now() - began < child_waits.MIN_RECHECK_SECONDS / 10
    state = await read_state(first.journal, await first.journal.find_saga("order"))
    assert not any(step.failure for step in state.steps.values()), "no step timeout applies"


@pytest.mark.parametrize("has_old_release", [False, True])
async def test_parent_continues_if_the_childs_process_does_not_load_it(
    open_shop, monkeypatch, has_old_release
):
    monkeypatch.setattr(child_waits.ChildWaits, "on_ended", lambda *args: None)
    if has_old_release:
        monkeypatch.setattr(JournalWriter, "must_wake_parent", lambda *args: False)
    shop = await open_shop()
    order = await shop.order.with_id("order").start(["cart"])
    await shop.sagas.send("order", "finish")
    await shop.until_unloaded()
    began = now()
    await shop.sagas.send(*await shop.find_children(), "go")
    assert await order.result() == ["parcel of cart"]
    assert (now() - began > child_waits.MIN_RECHECK_SECONDS / 2) == has_old_release


async def test_terminated_child_wakes_its_parent_which_fails_to_compensate(open_shop):
    shop = await open_shop()
    order = await shop.order.with_id("order").start(["cart"])
    [child] = await shop.find_children()
    await shop.until_unloaded()
    await intervene(shop.journal, child, lambda state: marks.terminate(state, "ada", "lost"))
    assert not (await shop.journal.find_saga("order")).due_ms
    with pytest.raises(CompensationFailed, match="of child saga"):
        await order.result()
    assert shop.calls[2:] == ["undo pay"]


async def test_result_that_was_purged_unread_parks_the_parent(open_shop, monkeypatch):
    monkeypatch.setattr(child_waits.ChildWaits, "on_ended", lambda *args: None)
    monkeypatch.setattr(JournalWriter, "must_wake_parent", lambda *args: False)
    shop = await open_shop()
    order = await shop.order.with_id("order").start(["cart"])
    [child] = await shop.find_children()
    await shop.sagas.send("order", "finish")
    await shop.until_unloaded()
    await shop.sagas.send(child, "go")
    await shop.sagas.handle(child).result()
    assert await shop.journal.forget_sagas(9, ended_before_ms=2**60, keep=build_tombstone) == 1
    with pytest.raises(TransactionError, match="its result was purged"):
        await order.result()
    await intervene(
        shop.journal, "order", lambda state: marks.succeed(state, "", b'"found"', "ada", "asked")
    )
    assert await order.result() == ["found"]
    assert shop.calls == ["pay", "pack cart"]


async def test_child_whose_id_has_expired_is_not_started_again(open_shop, monkeypatch):
    monkeypatch.setattr(child_waits, "MIN_RECHECK_SECONDS", 30)
    monkeypatch.setattr(child_waits.ChildWaits, "on_ended", lambda *args: None)
    monkeypatch.setattr(JournalWriter, "must_wake_parent", lambda *args: False)
    shop = await open_shop(saga_retention=20.0, saga_id_retention=20.0)
    order = await shop.order.with_id("order").start(["cart"])
    [child] = await shop.find_children()
    await shop.until_unloaded()
    await shop.sagas.send(child, "go")
    await shop.sagas.handle(child).result()
    assert await shop.journal.forget_sagas(9, ended_before_ms=2**60) == 1
    with pytest.raises(TransactionError, match="may have run"):
        await asyncio.wait_for(order.result(), 60)
    assert shop.calls == ["pay", "pack cart"]


async def test_closing_does_not_wait_for_a_called_child(open_shop):
    shop = await open_shop()
    await shop.order.start(["cart"])
    await shop.find_children()
    began = now()
    await shop.coordinator.close()
    assert now() - began < 1000


async def test_synchronous_methods_call_and_undo_a_child_with_one_thread(open_shop):
    shop = await open_shop(step_timeout=None)  # with a thread, the clock runs in real time
    sagas = shop.sagas

    class Depot:
        @sagas.saga
        def deliver(self, cart: str) -> int:
            shop.note(cart)
            return 7

        @deliver.compensation
        def fetch(self, parcel: int, cart: str) -> None:
            shop.calls.append(f"fetch {parcel} {cart}")

        @sagas.saga(errors=(ValueError,))
        def sell(self) -> None:
            raise ValueError(self.deliver("a") + self.deliver("b"))

    sagas.register(depot := Depot())
    with pytest.raises(SagaCompensated, match="14"):
        await asyncio.to_thread(depot.sell)
    assert shop.calls == ["a", "b", "fetch 7 b", "fetch 7 a"]


async def test_child_with_an_id_parks_the_saga_function_that_calls_it(open_shop):
    shop = await open_shop()

    @shop.sagas.saga
    async def parent() -> None:
        await shop.note("pay")
        await shop.shipping.with_id("mine")("cart")

    with pytest.raises(TransactionError, match="can only call it plainly"):
        await parent()
    assert shop.calls == ["pay"]


async def test_saga_clock_moves_a_sleeping_child_only_when_asked(open_shop):
    shop = await open_shop()

    @shop.sagas.saga
    async def child() -> None:
        await shop.note("asleep")
        await asyncio.sleep(86_400)

    @shop.sagas.saga
    async def parent() -> None:
        await child()

    with saga_clock(shop.coordinator) as clock:
        handle = await parent.start()
        await until(lambda: shop.calls)
        await clock.advance(timedelta(hours=23))
        assert await handle.status() is SagaState.RUNNING
        assert not shop.sagas._runtime.engine().outcomes.waiters
        await clock.advance(timedelta(hours=2))
        assert await handle.status() is SagaState.COMPLETED
