"""A saga continues if another process's entry takes the place of its park."""

from __future__ import annotations

import asyncio
import uuid
from contextlib import suppress

import pytest

from syncpoint import Coordinator, Sagas, StepFailed
from syncpoint.saga.core import interventions, marks
from syncpoint.saga.core.interventions import InterventionResult
from syncpoint.saga.core.model import UNLOADED, EventSent, OwnerChanged, SagaParked, SagaState
from syncpoint.saga.journal import codec
from syncpoint.saga.journal.store import intervene, read_entries, read_state
from syncpoint.saga.worker.ownership import find_owner
from syncpoint.testing import FAST_SETTINGS
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

PATIENCE = 2
"""Virtual seconds; less than any timeout after which a saga is taken from a live owner."""

WHY = "ada", "the customer called"
REQUESTS = {
    "cancel": lambda state: interventions.cancel(state, *WHY),
    "compensate": lambda state: interventions.compensate(state, *WHY),
    "skip": lambda state: interventions.skip(state, "notify", *WHY),
    "resume": lambda state: interventions.resume(state, *WHY),
    "retry": lambda state: marks.retry(state, *WHY),
    "succeed": lambda state: marks.succeed(state, "charge", b"null", *WHY),
    "fail": lambda state: marks.fail(state, "charge", *WHY),
    "terminate": lambda state: marks.terminate(state, *WHY),
    "send": lambda state: interventions.send(state, EventSent("paid", "1", b"true", "eve")),
    "unload": lambda _: InterventionResult("", UNLOADED),
    "take over and die": lambda _: InterventionResult("", OwnerChanged("0" * 16)),
}


def is_park(event):
    return isinstance(event, SagaParked) and event.step is None


class Shop:
    """A worker whose order parks while it has a parked step and a running compensation."""

    def __init__(self):
        log = f"memory:{uuid.uuid4().hex}"
        self.worker = Coordinator(log, cluster="shop", settings=FAST_SETTINGS)
        self.web = Coordinator(log, cluster="shop", settings=FAST_SETTINGS)
        self.sagas = sagas = Sagas(self.worker, service="shop")
        self.client = Sagas(self.web, service="shop", run=False)
        self.is_reserved = False
        self.may_retract = asyncio.Event()
        self.held = asyncio.Queue()
        self.holds = []
        """A predicate for an event of each of the next entries to hold."""

        @sagas.step
        async def reserve() -> None:
            self.is_reserved = True
            await asyncio.sleep(0.5)

        @reserve.compensation
        async def release(result: object) -> None:
            self.is_reserved = False

        @sagas.step(harmless=True)
        async def charge() -> None:
            raise KeyError

        @sagas.step(exhausted="compensate")
        async def notify() -> None:
            raise KeyError

        @notify.compensation
        async def retract(result: object) -> None:
            await self.may_retract.wait()

        async def attempt(step):
            with suppress(StepFailed):
                await step()

        async def meet_bug():
            await reserve()
            raise KeyError("price")

        @sagas.saga
        async def order() -> None:
            await asyncio.gather(attempt(charge), attempt(notify), meet_bug())

        self.order = order.with_id("order")

        @sagas.step(harmless=True)
        async def delegate() -> None:
            await self.order()

        @sagas.saga
        async def parent() -> None:
            await delegate()

        self.parent = parent.with_id("parent")

    @property
    def engine(self):
        return self.sagas._runtime.engine()

    @property
    def journal(self):
        return self.client._runtime.engine().journal

    async def hold_park(self, saga):
        """Start a saga, and return the event that lets the write of the order's park proceed."""
        self.holds.append(is_park)
        await saga.start()
        return await self.wait_for_held_write()

    async def wait_for_held_write(self):
        return await asyncio.wait_for(self.held.get(), PATIENCE)

    async def request(self, name):
        result = await intervene(self.journal, "order", REQUESTS[name], self.engine.clock.now_ms)
        assert result.event is not None, result.message

    async def read(self, saga="order"):
        return await read_state(self.journal, await self.journal.find_saga(saga))

    async def settle(self, saga="order"):
        """Return the saga's final state or "parked", and check that the worker holds nothing."""
        self.may_retract.set()
        async with asyncio.timeout(PATIENCE):
            while not ((state := await self.read(saga)).done or state.parked):
                await asyncio.sleep(0.01)
        await asyncio.sleep(PATIENCE)
        assert (await self.read(saga)).entries == state.entries
        assert (await self.journal.find_saga(saga)).start.run not in self.engine.capacity
        assert not (self.engine.drivers or self.engine.executor.running)
        assert not self.engine.watched.needs_scan(driven=())
        assert not [task for task in asyncio.all_tasks() if "SagaDriver" in repr(task.get_coro())]
        return "parked" if state.parked else state.state


@pytest.fixture
async def shop(monkeypatch):
    shop = Shop()
    async with shop.worker, shop.web:
        append = shop.engine.journal.append

        async def append_when_allowed(run, number, entry, **options):
            events = codec.decode_entry(entry, run=run, number=number).events
            if shop.holds and any(map(shop.holds[0], events)):
                del shop.holds[0]
                may_write = asyncio.Event()
                shop.held.put_nowait(may_write)
                await may_write.wait()
            return await append(run, number, entry, **options)

        monkeypatch.setattr(shop.engine.journal, "append", append_when_allowed)
        yield shop


@pytest.mark.parametrize(
    ("name", "outcome", "stays_reserved"),
    [
        ("cancel", SagaState.COMPENSATED, False),
        ("compensate", SagaState.COMPENSATED, False),
        ("skip", SagaState.FAILED_TO_COMPENSATE, False),
        ("terminate", SagaState.FAILED_TO_COMPENSATE, True),
        ("resume", "parked", True),
        ("retry", "parked", True),
        ("succeed", "parked", True),
        ("fail", "parked", True),
        ("send", "parked", True),
        ("unload", "parked", True),
        ("take over and die", "parked", True),
    ],
)
async def test_overtaken_saga_ends_or_parks(shop, name, outcome, stays_reserved):
    may_park = await shop.hold_park(shop.order)
    await shop.request(name)
    may_park.set()
    assert (await shop.settle(), shop.is_reserved) == (outcome, stays_reserved)


async def test_cancellation_of_a_parent_overtakes_the_park_of_its_child(shop):
    may_park = await shop.hold_park(shop.parent)
    entries = (await shop.read()).entries
    await shop.client.handle("parent").cancel("the customer called")
    async with asyncio.timeout(PATIENCE):
        while (await shop.read()).entries == entries:
            await asyncio.sleep(0.01)
    may_park.set()
    assert (await shop.settle("parent"), shop.is_reserved) == (SagaState.COMPENSATED, False)


async def test_second_request_overtakes_the_retake(shop):
    may_park = await shop.hold_park(shop.order)
    shop.holds.append(lambda event: isinstance(event, OwnerChanged))
    await shop.request("resume")
    may_park.set()
    may_retake = await shop.wait_for_held_write()
    await shop.request("cancel")
    may_retake.set()
    assert (await shop.settle(), shop.is_reserved) == (SagaState.COMPENSATED, False)


async def test_drained_worker_retakes_its_own_saga(shop, monkeypatch):
    may_park = await shop.hold_park(shop.order)
    is_drained = property(lambda _: True, lambda *_: None)
    monkeypatch.setattr(
        type(shop.engine.transactions.cluster), "is_drained", is_drained, raising=False
    )
    await shop.request("cancel")
    may_park.set()
    assert await shop.settle() is SagaState.COMPENSATED


async def test_retake_leaves_the_saga_to_a_new_live_owner(shop):
    may_park = await shop.hold_park(shop.order)
    await shop.request("cancel")
    peer = shop.web._require_engine().member
    await intervene(shop.journal, "order", lambda _: InterventionResult("", OwnerChanged(peer)))
    may_park.set()
    await asyncio.sleep(PATIENCE)
    run = (await shop.journal.find_saga("order")).start.run
    assert find_owner(await read_entries(shop.journal, run)).owner == peer
    assert not shop.engine.watched.needs_scan(driven=())
