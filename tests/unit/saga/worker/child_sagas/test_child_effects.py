"""A parent is not `COMPENSATED` while the effect of a completed child remains."""

from __future__ import annotations

from contextlib import AsyncExitStack, suppress

import pytest

from syncpoint import (
    CompensationFailed,
    Coordinator,
    SagaCompensated,
    Sagas,
    SagaState,
    Unknown,
)
from syncpoint.saga.core import interventions
from syncpoint.saga.journal.retention import build_tombstone
from syncpoint.saga.journal.store import intervene
from syncpoint.testing import FAST_SETTINGS
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


class Declined(Exception):
    pass


class Travel:
    """Two services. The saga `trip` reaches `flight` as `how` says, and is then declined.

    The words of a flight's plan name its steps. Those after `call` or `start` are a grandchild's.
    """

    def __init__(self, seats, *, has_compensation=False):
        self.seats = seats
        self.coordinator = Coordinator("memory:travel", cluster="travel", settings=FAST_SETTINGS)
        self.sagas = sagas = Sagas(self.coordinator, service="travel")
        self.flight = self._define_flight(sagas)
        self.airline = Coordinator("memory:travel", cluster="travel", settings=FAST_SETTINGS)
        self._define_flight(Sagas(self.airline, service="airline"))

        @sagas.remote("airline", name="flight")
        async def remote_flight(plan: str) -> None: ...

        async def cancel_flight(result: None, plan: str) -> None:
            seats.clear()

        if has_compensation:
            self.flight.compensation(cancel_flight)
            remote_flight.compensation(cancel_flight)
        calls = {"local": self.flight, "remote": remote_flight, **self._define_starting_steps()}

        @sagas.saga(errors=(Declined,))
        async def trip(how: str, plan: str) -> None:
            await calls[how](plan)
            await sagas.event("decline")
            raise Declined

        self.trip = trip

    def _define_flight(self, sagas):
        @sagas.step
        async def hold() -> None:
            self.seats.add("1A")

        @hold.compensation
        async def release(result: Unknown | None) -> None:
            self.seats.clear()

        @sagas.step(exhausted="compensate")
        async def fail() -> None:
            raise KeyError

        @fail.compensation
        async def undo_failure(result: Unknown | None) -> None:
            pass

        @sagas.step(harmless=True)
        async def look() -> None:
            pass

        @sagas.step(pivot=True)
        async def mail() -> None:
            pass

        @sagas.step(harmless=True)
        async def start(plan: str) -> None:
            await flight.with_id(sagas.idempotency_key())(plan)

        @sagas.saga(name="flight", errors=(Declined,))
        async def flight(plan: str) -> None:
            word, _, rest = plan.partition(" ")
            with suppress(Exception):
                if word in ("call", "start"):
                    await (flight if word == "call" else start)(rest)
                elif word != "refuse":
                    await {"hold": hold, "fail": fail, "look": look, "mail": mail}[word]()
            if word == "refuse":
                await hold()
                raise Declined
            if rest == "wait":
                await sagas.event("go")

        return flight

    def _define_starting_steps(self):
        sagas = self.sagas

        async def book(plan: str) -> None:
            await self.flight.with_id("flight")(plan)

        async def book_and_decline(plan: str) -> None:
            await book(plan)
            raise Declined

        async def book_detached(plan: str) -> None:
            await self.flight.with_id("flight").detached()(plan)

        declining = sagas.step(name="declining", errors=(Declined,))(book_and_decline)

        @declining.compensation
        async def unbook(result: Unknown | None, plan: str) -> None:
            self.seats.clear()

        return {
            "harmless": sagas.step(harmless=True)(book),
            "detached": sagas.step(harmless=True)(book_detached),
            "declining": declining,
            "pivot": sagas.step(pivot=True, errors=(Declined,))(book_and_decline),
        }

    @property
    def journal(self):
        return self.sagas._runtime.engine().journal

    async def start_trip(self, how, plan):
        await self.trip.with_id("trip").start(how, plan)

    async def decline_trip(self):
        with suppress(Exception):  # it may have ended
            await self.sagas.send("trip", "decline")
        await self.sagas.handle("trip").result()

    async def until_doing(self, saga, text):
        async def is_doing():
            return text in await self.sagas.handle(saga).doing()

        await until(is_doing)


@pytest.fixture
async def deploy():
    seats = set()
    async with AsyncExitStack() as stack:

        async def replace_process(**options):
            await stack.aclose()
            travel = Travel(seats, **options)
            await stack.enter_async_context(travel.coordinator)
            await stack.enter_async_context(travel.airline)
            return travel

        yield replace_process


@pytest.mark.parametrize("how", ["local", "remote"])
@pytest.mark.parametrize("plan", ["hold", "mail", "call call hold", "start hold"])
async def test_child_with_an_effect_parks_until_a_compensation_is_deployed(deploy, how, plan):
    travel = await deploy()
    await travel.start_trip(how, plan)
    with pytest.raises(CompensationFailed, match=r"step (hold|mail) .*flight\.compensation"):
        await travel.decline_trip()

    travel = await deploy(has_compensation=True)
    await intervene(travel.journal, "trip", lambda state: interventions.resume(state, "ada", "-"))

    async def is_compensated():
        return await travel.sagas.handle("trip").status() is SagaState.COMPENSATED

    await until(is_compensated)
    assert not travel.seats


@pytest.mark.parametrize("how", ["local", "remote"])
@pytest.mark.parametrize(
    "plan", ["look", "fail", "refuse", "call call look", "call refuse", "start look", "start mail"]
)
async def test_child_without_an_effect_needs_no_compensation(deploy, how, plan):
    travel = await deploy()
    await travel.start_trip(how, plan)
    with pytest.raises(SagaCompensated):
        await travel.decline_trip()
    assert not travel.seats


async def test_child_that_completes_after_its_parent_was_cancelled_parks_it(deploy):
    travel = await deploy()
    await travel.start_trip("local", "mail wait")
    [child] = await until(lambda: travel.sagas.list(function="flight"))
    await travel.until_doing(child.id, "waits for event go")
    await travel.sagas.handle("trip").cancel("withdrawn")
    await travel.sagas.send(child.id, "go")
    with pytest.raises(CompensationFailed, match="its step mail is not undone"):
        await travel.sagas.handle("trip").result()


@pytest.mark.parametrize("keep", [build_tombstone, None], ids=["journal", "id"])
async def test_purged_child_is_not_taken_for_harmless(deploy, keep):
    travel = await deploy()
    await travel.start_trip("local", "hold")
    await travel.until_doing("trip", "waits for event decline")
    assert await travel.journal.forget_sagas(9, ended_before_ms=2**60, keep=keep) == 1
    with pytest.raises(CompensationFailed, match=r"@flight\.compensation, which may be empty"):
        await travel.decline_trip()


async def test_declared_error_after_a_completed_child_compensates_the_step(deploy):
    travel = await deploy()
    with pytest.raises(SagaCompensated, match="Declined"):
        await travel.trip("declining", "hold")
    assert not travel.seats


@pytest.mark.parametrize("how", ["harmless", "pivot"])
async def test_step_without_a_compensation_reports_the_effect_of_its_child(deploy, how):
    travel = await deploy()
    await travel.start_trip(how, "hold")
    if how == "harmless":
        await travel.until_doing("trip", "waits for event decline")
    with pytest.raises(CompensationFailed, match=r"its step hold is not undone.*detached\(\)"):
        await travel.decline_trip()


@pytest.mark.parametrize(
    ("how", "plan"), [("harmless", "mail"), ("pivot", "mail"), ("detached", "hold")]
)
async def test_step_may_declare_that_its_child_needs_no_undoing(deploy, how, plan):
    travel = await deploy()
    await travel.start_trip(how, plan)
    with pytest.raises(SagaCompensated):
        await travel.decline_trip()
