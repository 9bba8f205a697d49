"""Operator actions on stuck sagas, with a real worker."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import dataclass
from uuid import uuid4

import pydantic
import pytest

from syncpoint import (
    CompensationFailed,
    Coordinator,
    SagaCompensated,
    Sagas,
    SagaTerminated,
    StepFailed,
    TransactionError,
    Unknown,
)
from syncpoint._operations.admin.interventions import (
    VERBS,
    Intervention,
    apply_intervention,
    list_choices,
)
from syncpoint._operations.admin.sagas import SagaReader, build_saga_view
from syncpoint.coordinator.model import SagaStart
from syncpoint.coordinator.runtime import failpoint
from syncpoint.saga.core.model import SagaFinished
from syncpoint.saga.journal import codec
from syncpoint.saga.worker.discovery import takeover_rules
from syncpoint.testing import FAST_SETTINGS
from tests.models.saga_simulation.faults import Options
from tests.models.saga_simulation.world import World
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


@dataclass
class Reservation:
    number: int


class Receipt(pydantic.BaseModel):
    cents: int

    @pydantic.field_validator("cents")
    @classmethod
    def is_positive(cls, cents: int) -> int:
        if cents <= 0:
            raise ValueError("must be positive")
        return cents


class StuckOrderService:
    """A saga whose operations fail or hang while they are in `failing` or `hanging`."""

    def __init__(self, *failing, log=None, transactional=False):
        self.log = log or f"memory:{uuid4()}"
        self.coordinator = Coordinator(self.log, cluster="shop", settings=FAST_SETTINGS)
        self.sagas = sagas = Sagas(self.coordinator, service="shop", backoff=30)
        self.failing, self.hanging, self.calls = set(failing), set(), []

        @sagas.step(attempts=5, transactional=transactional)
        async def reserve() -> Reservation:
            await self.do("reserve")
            return Reservation(1)

        async def release(reservation: Reservation | Unknown) -> None:
            self.released = reservation
            await self.do("release")

        async def release_exactly(reservation: Reservation) -> None:
            await release(reservation)

        reserve.compensation(release_exactly if transactional else release)

        @sagas.step(pivot=True, transactional=transactional, attempts=5 if transactional else None)
        async def charge() -> Receipt:
            await self.do("charge")
            return Receipt(cents=42)

        @sagas.step(retriable=True)
        async def ship() -> None:
            await self.do("ship")

        @sagas.saga
        async def order() -> int:
            await sagas.lock("customer/7")
            await reserve()
            receipt = await charge()
            await ship()
            return receipt.cents

        self.order = order

    async def do(self, name):
        self.calls.append(name)
        if name in self.hanging:
            await asyncio.Event().wait()
        if name in self.failing:
            raise RuntimeError("400 Bad Request")

    @property
    def journal(self):
        return self.coordinator._require_engine().log

    async def start(self):
        """Start the saga, and return its handle once an operation has failed or hangs."""
        handle = await self.order.with_id("o").start()
        await until(lambda: self.hanging.intersection(self.calls) or self.has_failed())
        return handle

    def has_failed(self, saga="o"):
        drivers = [
            d for d in self.sagas._runtime.current_engine.drivers.values() if d.saga_id == saga
        ]
        return any(d.expects_entries and d.machine.is_written for d in drivers)

    async def act(self, verb, step="", result=None, saga="o", **options):
        request = Intervention(verb, "ada", "ticket 7", step, result)
        return await apply_intervention(self.journal, saga, request, **options)

    async def timeline(self, saga="o"):
        return await SagaReader(self.journal, {}).line(await self.journal.find_saga(saga))

    async def wait_until_parked(self):
        async with asyncio.timeout(30):
            while not (parked := (await self.timeline()).parked):
                await asyncio.sleep(0.01)
        return parked


def outcome(handle):
    """Wait for less than the shortest backoff."""
    return asyncio.wait_for(handle.result(), 12)


modes = pytest.mark.parametrize("transactional", [False, True])


@modes
async def test_retry_ends_backoff(transactional):
    shop = StuckOrderService("charge", transactional=transactional)
    async with shop.coordinator:
        handle = await shop.start()
        shop.failing.clear()
        await shop.act("retry")
        assert await outcome(handle) == 42
        timeline = await shop.timeline()
    assert shop.calls == ["reserve", "charge", "charge", "ship"]
    assert [(s.by, s.what, s.reason) for s in timeline.said] == [("ada", "retry", "ticket 7")]
    assert timeline.owners == 1


@modes
async def test_succeed_rejects_unfit_results_until_one_is_correct(transactional):
    shop = StuckOrderService("charge", transactional=transactional)
    async with shop.coordinator:
        handle = await shop.start()
        unfit = await shop.act("succeed", result={"euros": 1})
        assert unfit.is_rejected and "cents" in unfit.message
        assert (await shop.act("succeed", "charge", {"cents": "500"})).event
        assert await outcome(handle) == 500
        timeline = await shop.timeline()
    assert shop.calls == ["reserve", "charge", "ship"]
    assert (timeline.steps[2].marked_by, timeline.said[0].outcome) == ("ada", "")


async def test_result_that_the_worker_rejects_is_correctable():
    shop = StuckOrderService()
    shop.hanging.add("charge")  # it never failed, so the journal has no schema
    async with shop.coordinator:
        handle = await shop.start()
        await shop.act("succeed", result={"cents": -1})
        assert "must be positive" in await shop.wait_until_parked()
        await shop.act("succeed", result={"cents": 5})
        assert await outcome(handle) == 5
        assert [bool(said.outcome) for said in (await shop.timeline()).said] == [True, False]
    assert shop.calls == ["reserve", "charge", "ship"]


@modes
async def test_failed_pivot_compensates_with_marked_result(transactional):
    shop = StuckOrderService("reserve", "charge", transactional=transactional)
    async with shop.coordinator:
        handle = await shop.start()
        await shop.act("succeed", result={"number": 9})
        await until(lambda: "charge" in shop.calls)
        assert "`fail` compensates" in (await shop.act("cancel")).message
        assert "`fail` compensates" in (await shop.act("skip", "charge")).message
        preview = await shop.act("fail", dry_run=True)
        assert "These steps are compensated, latest first: reserve." in preview.consequences
        await shop.act("fail")
        with pytest.raises(SagaCompensated, match="MarkedAsFailed: ada: ticket 7") as raised:
            await outcome(handle)
        charge = (await shop.timeline()).steps[2]
    assert isinstance(raised.value.__cause__, StepFailed)
    assert (shop.calls, shop.released) == (["reserve", "charge", "release"], Reservation(9))
    assert (charge.state, charge.marked_by) == ("failed", "ada")


async def test_fail_after_pivot_parks_and_terminate_ends():
    shop = StuckOrderService("ship")
    async with shop.coordinator:
        handle = await shop.start()
        await shop.act("fail")
        assert "past the pivot" in await shop.wait_until_parked()
        assert "`terminate`" in (await shop.act("succeed")).message
        await shop.act("terminate")
        with pytest.raises(SagaTerminated):
            await outcome(handle)
    assert shop.calls == ["reserve", "charge", "ship"]


@modes
@pytest.mark.parametrize(
    ("verb", "error"), [("succeed", SagaCompensated), ("fail", CompensationFailed)]
)
async def test_marked_compensation_is_not_called_again(transactional, verb, error):
    shop = StuckOrderService("charge", "release", transactional=transactional)
    async with shop.coordinator:
        handle = await shop.start()
        await shop.act("fail")
        await until(lambda: "release" in shop.calls)
        await shop.act(verb, "reserve")
        with pytest.raises(error):
            await outcome(handle)
        timeline = await shop.timeline()
    assert shop.calls == ["reserve", "charge", "release"]
    assert [said.operation for said in timeline.said] == ["step", "compensation"]
    assert timeline.steps[1].compensation.marked_by == "ada"


@pytest.mark.parametrize(
    ("verb", "result", "stuck", "step", "next_operation"),
    [
        ("succeed", {"cents": 1}, "charge", "", "ship"),
        ("fail", None, "charge", "", "release"),
        ("fail", None, "reserve", "reserve", "release"),
    ],
)
async def test_repeated_mark_spares_the_next_operation(verb, result, stuck, step, next_operation):
    shop = StuckOrderService(stuck)
    shop.hanging.add(next_operation)
    async with shop.coordinator:
        await shop.start()
        preview = await shop.act(verb, step, result, dry_run=True)
        assert preview.proposal.startswith(f"would have its step {preview.event.step} marked as")
        await shop.act(verb, step, result)
        await until(lambda: next_operation in shop.calls)
        repeated = await shop.act(verb, step)
        assert repeated.is_rejected and "already had" in repeated.message
        assert len((await shop.timeline()).said) == 1
        name = "ship" if next_operation == "ship" else "reserve"
        deliberate = Intervention(verb, "ada", "this one hangs too", name)
        assert (await apply_intervention(shop.journal, "o", deliberate)).event


async def test_committed_attempt_wins_over_mark(monkeypatch):
    shop = StuckOrderService(transactional=True)
    operator = StuckOrderService(log=shop.log)

    def crash(point, driver=None, *_):
        if point == "call:after" and shop.calls[-1:] == ["charge"]:
            driver.drop()

    monkeypatch.setattr(failpoint, "reach", crash)
    async with shop.coordinator:
        await shop.order.with_id("o").start()
        await until(
            lambda: "charge" in shop.calls and not shop.sagas._runtime.current_engine.drivers
        )
        await shop.act("fail")
    monkeypatch.undo()
    async with operator.coordinator:
        assert await outcome(operator.sagas.handle("o")) == 42
        assert "already succeeded" in (await operator.timeline()).said[0].outcome


@pytest.mark.parametrize(("verb", "result"), [("retry", None), ("succeed", {"cents": 42})])
async def test_request_takes_saga_from_hung_owner(monkeypatch, verb, result):
    monkeypatch.setattr(takeover_rules, "REQUEST_TIMEOUT", 0.1)
    hung = StuckOrderService("charge")
    other = StuckOrderService(log=hung.log)
    async with hung.coordinator, other.coordinator:
        await hung.start()
        hung.sagas._runtime.current_engine.abort(
            TransactionError("it hangs, and its heartbeats continue")
        )
        await other.act(verb, result=result)
        assert await outcome(other.sagas.handle("o")) == 42


async def test_mark_ends_wait_for_hung_thread_and_spares_siblings():
    shop, proceed, sibling_ends = StuckOrderService(), threading.Event(), asyncio.Event()

    @shop.sagas.step(harmless=True)
    def blocked() -> int:
        shop.calls.append("blocked")
        return int(proceed.wait(60))

    @shop.sagas.step(harmless=True)
    async def sibling() -> int:
        shop.calls.append("sibling")
        return int(await sibling_ends.wait())

    @shop.sagas.saga
    async def both() -> int:
        first, second = asyncio.ensure_future(blocked()), asyncio.ensure_future(sibling())
        return await first + await second

    async with shop.coordinator:
        handle = await both.with_id("o").start()
        await until(lambda: len(shop.calls) == 2)
        assert "name one of" in (await shop.act("succeed", result=10)).message
        await shop.act("succeed", "blocked", 10)
        sibling_ends.set()
        assert await outcome(handle) == 11
    proceed.set()
    assert sorted(shop.calls) == ["blocked", "sibling"]


async def test_terminate_releases_locks_without_a_worker():
    shop = StuckOrderService("charge")
    async with shop.coordinator:
        await shop.start()
    operator = Coordinator(shop.log, cluster="shop", settings=FAST_SETTINGS)
    sagas = Sagas(operator)
    async with operator:
        journal, request = (
            operator._require_engine().log,
            Intervention("terminate", "ada", "a test"),
        )
        preview = await apply_intervention(journal, "o", request, dry_run=True)
        assert preview.consequences[1:5] == (
            "These steps stay done and are not compensated: reserve.",
            "These steps may have taken effect and are not compensated: charge.",
            "An attempt that is in flight, or that starts before the worker reads this request, "
            "may still take effect.",
            "The saga releases the lock customer/7.",
        )
        assert (await journal.find_saga("o")).ended_ms is None
        await apply_intervention(journal, "o", request)
        async with operator.lock("customer/7"):
            with pytest.raises(SagaTerminated, match="by ada: a test; not compensated: reserve"):
                await sagas.handle("o").result()


async def test_terminated_child_fails_its_parent():
    shop = StuckOrderService("charge")

    @shop.sagas.step(harmless=True, exhausted="compensate")
    async def place() -> int:
        return await shop.order.with_id("o")()

    @shop.sagas.saga
    async def parent() -> int:
        return await place()

    async with shop.coordinator:
        handle = await parent.with_id("parent").start()
        await until(shop.has_failed)
        preview = await shop.act("terminate", saga="parent", dry_run=True)
        assert any("continue on their own" in sentence for sentence in preview.consequences)
        await shop.act("terminate")
        with pytest.raises(CompensationFailed, match="of child saga o"):
            await outcome(handle)


class Reversed:
    def encode(self, data):
        return data[::-1]

    decode = encode


async def test_terminate_works_without_the_payload_codec():
    log = f"memory:{uuid4()}"
    service = Coordinator(log, cluster="shop", settings=FAST_SETTINGS, payload_codec=Reversed())
    sagas, operator = Sagas(service), StuckOrderService(log=log)

    @sagas.saga
    async def wait() -> None:
        await sagas.event("never")

    async with service, operator.coordinator:
        handle = await wait.with_id("o").start()
        await operator.act("terminate")
        with pytest.raises(SagaTerminated):
            await outcome(handle)
        assert (await operator.timeline()).terminated


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_every_reachable_state_can_be_ended(is_damaged):
    """Take every prefix of simulated journals, in which operators also act."""
    operator = Coordinator("memory:", cluster="shop")
    sagas, ended = Sagas(operator), 0
    async with operator:
        journal = operator._require_engine().log
        for seed in range(30):
            world = World(Options(seed, dropped=("deletion",)))
            world.run()
            entries = world.entries(next(iter(world.checkers)))
            has_ended = isinstance(entries[-1].events[-1], SagaFinished)
            for length in range(len(entries) + (not has_ended)):
                run = operator._require_engine().ids.generate()
                body = codec.encode_start(codec.SagaStartRecord(b"{}", ""), run=run)
                await journal.start_saga(SagaStart(run, run, "plan", body))
                for number, entry in enumerate(entries[:length]):
                    data = codec.encode_entry(entry, run=run, number=number)
                    await journal.append(run, number, data[:-1] if is_damaged else data)
                choices = await list_choices(journal, await journal.find_saga(run))
                assert {choice.verb for choice in choices} <= set(VERBS)
                for choice in choices:
                    request = Intervention(choice.verb, "ada", "why", choice.step)
                    preview = await apply_intervention(journal, run, request, dry_run=True)
                    assert preview.event and preview.consequences, (seed, length, preview)
                await apply_intervention(journal, run, Intervention("terminate", "ada", "why"))
                saga_run = await journal.find_saga(run)
                assert saga_run.ended_ms is not None
                assert await sagas.handle(run).status() == "FAILED_TO_COMPENSATE"
                if is_damaged:  # the simulation's declared errors cannot be displayed
                    view = await build_saga_view(SagaReader(journal, {}), saga_run)
                    assert (view.terminated, view.parked, view.doing) == (True, "", [])
                ended += 1
    assert ended > 100
