"""A saga that reaches a limit of the engine is parked, whatever its function catches."""

from __future__ import annotations

import asyncio
import gc
import inspect
import uuid
from contextlib import suppress
from contextvars import ContextVar

import pytest

from syncpoint import Coordinator, Sagas, TransactionError
from syncpoint.coordinator.errors import ConfigurationError, SagaCompensated, StepFailed
from syncpoint.saga.core import command_limits, interventions, marks, protocol
from syncpoint.saga.journal.store import intervene
from syncpoint.saga.replay import runner
from syncpoint.testing import FAST_SETTINGS
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

LIMIT = 10
LARGE = "x" * 70_000
note: ContextVar[str] = ContextVar("note")


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    monkeypatch.setattr(command_limits, "MAX_STEPS", LIMIT)
    monkeypatch.setattr(protocol, "MAX_STEPS", LIMIT)
    monkeypatch.setattr(command_limits, "MAX_OTHER_COMMANDS", 2 * LIMIT)
    monkeypatch.setattr(runner, "MAX_REFUSALS", LIMIT)


class Shop:
    """One deploy of a saga that reserves, and then runs `body`. Every failure would compensate."""

    def __init__(self, body, log=None, exhausted="compensate", **fetch_options):
        self.log = log or f"memory:{uuid.uuid4().hex}"
        self.coordinator = Coordinator(self.log, cluster="shop", settings=FAST_SETTINGS)
        self.sagas = sagas = Sagas(
            self.coordinator, service="shop", exhausted=exhausted, undeclared_errors="compensate"
        )
        sagas.context_variable(note, str)
        self.calls = []

        @sagas.step
        async def reserve() -> None: ...

        @reserve.compensation
        async def release(result: object) -> None:
            self.calls.append("release")

        @sagas.step(pivot=True)
        async def charge() -> None: ...

        @sagas.step(harmless=True)
        async def poll(text: str = "") -> None:
            self.calls.append("poll")

        @sagas.step(retriable=True)
        async def ship() -> None: ...

        is_pivot = fetch_options.get("pivot", False)

        @sagas.step(harmless=not is_pivot, **fetch_options)
        async def fetch() -> str:
            self.calls.append("fetch")
            return LARGE

        @sagas.saga
        async def child(text: str = "") -> None: ...

        async def order() -> str | None:
            await reserve()
            return await body(self)

        def blocking_order() -> None:
            reserve()
            body(self)

        is_async = inspect.iscoroutinefunction(body)
        self.order = sagas.saga(name="order")(order if is_async else blocking_order).with_id("1")
        self.charge = charge
        self.poll = poll
        self.ship = ship
        self.fetch = fetch
        self.child = child

    async def apply(self, action, *arguments):
        engine = self.sagas._runtime.engine()
        result = await intervene(
            engine.journal, "1", lambda state: action(state, *arguments, "operator", "test")
        )
        assert result.event is not None, result.message


async def poll_with_large_context(shop):
    note.set(LARGE)
    await shop.poll()


async def report(shop, value):
    shop.sagas.progress(value)


async def wait_for_many_events(shop):
    waits = [asyncio.ensure_future(shop.sagas.event("approved")) for _ in range(3 * LIMIT)]
    await asyncio.wait(waits)


async def report_often(shop):
    for number in range(3 * LIMIT):
        shop.sagas.progress(number)
    await shop.poll()


ACTIONS = {
    "steps": (lambda shop: shop.poll(), "limit of 10 steps: split the work"),
    "children": (lambda shop: shop.child(), "limit of 10 steps"),
    "locks": (lambda shop: shop.sagas.lock("stock"), "limit of 10 steps"),
    "sleeps": (lambda shop: asyncio.sleep(1), "limit of 20 sleeps and timeouts"),
    "events": (wait_for_many_events, "limit of 20 waits for events"),
    "versions": (lambda shop: shop.sagas.version(str(shop.sagas.uuid())), "20 version checks"),
    "progress": (report_often, "limit of 20 progress reports"),
    "arguments": (lambda shop: shop.poll(LARGE), "too large to record: the input of .*pass an id"),
    "child arguments": (lambda shop: shop.child(LARGE), "too large to record: the input of"),
    "context": (poll_with_large_context, "too large to record: context variable"),
    "large progress": (lambda shop: report(shop, LARGE), "too large to record: sagas.progress"),
}


@pytest.mark.parametrize("is_past_pivot", [False, True])
@pytest.mark.parametrize("action", ACTIONS)
async def test_limit_parks_a_loop_that_catches_everything(action, is_past_pivot):
    act, reason = ACTIONS[action]

    async def body(shop):
        if is_past_pivot:
            await shop.charge()
        while True:
            with suppress(BaseException):
                await act(shop)
                if action == "large progress":
                    await shop.poll()

    shop = Shop(body)
    async with shop.coordinator:
        with pytest.raises(TransactionError, match=f"is parked, .*{reason}"):
            await shop.order()
    gc.collect()  # must not run the loop again
    assert "release" not in shop.calls


def sleep_briefly(shop):
    shop.sagas.sleep(0.001)  # timing: only the number of sleeps matters


@pytest.mark.parametrize(
    ("act", "reason"),
    [
        (lambda shop: shop.poll(), "limit of 10 steps"),
        (sleep_briefly, "limit of 20 sleeps"),
        (lambda shop: shop.poll(LARGE), "too large to record"),
    ],
)
def test_limit_parks_a_synchronous_loop_that_catches_everything(act, reason):
    def body(shop):
        while True:
            with suppress(BaseException):
                act(shop)

    shop = Shop(body)
    with shop.coordinator.blocking, pytest.raises(TransactionError, match=f"is parked, .*{reason}"):
        shop.order()


async def test_loop_over_a_rejected_step_is_parked():
    async def body(shop):
        while True:
            with suppress(ConfigurationError):
                await shop.ship()

    shop = Shop(body)
    async with shop.coordinator:
        with pytest.raises(TransactionError, match="limit of 10 steps"):
            await shop.order()


async def return_large(shop):
    return LARGE


async def pass_large(shop):
    await shop.poll(LARGE)


@pytest.mark.parametrize("body", [return_large, pass_large])
async def test_uncaught_large_value_parks_until_an_operator_compensates(body, caplog):
    shop = Shop(body)
    async with shop.coordinator:
        handle = await shop.order.start()
        with pytest.raises(TransactionError, match=r"is parked, a value is too large"):
            await handle.result()
        assert not shop.calls and "does not declare" not in caplog.text
        await handle.cancel("too large")
        with pytest.raises(SagaCompensated):
            await handle.result()
    assert shop.calls == ["release"]


@pytest.mark.parametrize("exhausted", ["park", "compensate"])
async def test_step_with_large_result_runs_once_and_can_be_marked(exhausted):
    async def body(shop):
        with suppress(StepFailed):
            return await shop.fetch()

    shop = Shop(body, exhausted=exhausted, attempts=5)
    async with shop.coordinator:
        with pytest.raises(TransactionError, match=r"is parked, .*the result of .*pass an id"):
            await shop.order()
        assert shop.calls == ["fetch"]
        await shop.apply(marks.succeed, "fetch", b'"document 17"')
        assert await shop.order() == "document 17"
    assert shop.calls == ["fetch"]


async def fetch(shop):
    return await shop.fetch()


async def use_too_many_steps(shop):
    for _ in range(LIMIT):
        await shop.poll()


async def fetch_past_pivot(shop):
    await shop.charge()
    return await shop.fetch()


@pytest.mark.parametrize(
    ("body", "options"),
    [
        (fetch, {"exhausted": "park"}),
        (fetch, {"exhausted": "compensate", "attempts": 1}),
        (fetch, {"exhausted": "park", "pivot": True}),
        (fetch, {"exhausted": "park", "retriable": True}),
        (fetch_past_pivot, {"exhausted": "park"}),
    ],
    ids=["default", "compensate", "pivot", "retriable", "past the pivot"],
)
async def test_only_an_operator_repeats_a_step_with_a_large_result(body, options):
    log = f"memory:{uuid.uuid4().hex}"
    parked = r"is parked, .*the result of .*`succeed`"
    for expected_calls in (["fetch"], [], []):
        shop = Shop(body, log, **options)
        async with shop.coordinator:
            with pytest.raises(TransactionError, match=parked):
                await shop.order()
            await asyncio.sleep(3)  # timing: virtual, for the worker to take the saga over
        assert shop.calls == expected_calls

    shop = Shop(body, log, **options)
    async with shop.coordinator:
        await shop.apply(interventions.resume)
        with pytest.raises(TransactionError, match=parked):
            await shop.order()
        await shop.apply(marks.succeed, "fetch", b'"document 17"')
        assert await shop.order() == "document 17"
    assert shop.calls == ["fetch"]


@pytest.mark.parametrize("body", [fetch, use_too_many_steps])
async def test_saga_at_a_limit_is_cancelled_after_a_restart(body):
    first = Shop(body)
    async with first.coordinator:
        with pytest.raises(TransactionError, match="is parked"):
            await first.order()
    shop = Shop(body, first.log)
    async with shop.coordinator:
        handle = await shop.order.start()
        await asyncio.sleep(3)  # timing: virtual, for the worker to take the saga over
        await handle.cancel("at a limit")
        with pytest.raises(SagaCompensated):
            await handle.result()
    assert shop.calls == ["release"]


async def test_each_resume_allows_as_many_steps_again(caplog):
    async def body(shop):
        await shop.charge()
        for _ in range(2 * LIMIT + 5):
            with suppress(Exception):
                await shop.poll()

    shop = Shop(body)
    async with shop.coordinator:
        for polls in (LIMIT - 2, 2 * LIMIT - 2):
            with pytest.raises(TransactionError, match="`resume` allows as many again"):
                await shop.order()
            assert len(shop.calls) == polls
            await shop.apply(interventions.resume)
        await shop.order()
    assert len(shop.calls) == 2 * LIMIT + 5
    assert "Split the work" in caplog.text


async def use_all_steps(shop):
    for _ in range(LIMIT - 1):
        await shop.poll()


async def sleep_often(shop):
    for _ in range(3 * LIMIT):
        await asyncio.sleep(1)


@pytest.mark.parametrize(
    ("recorded", "caught"),
    [(use_all_steps, ""), (lambda shop: shop.poll(), LARGE), (sleep_often, LARGE)],
    ids=["caught step limit", "caught size limit", "too many timers"],
)
async def test_journal_that_has_passed_a_limit_replays(recorded, caught, monkeypatch):
    async def without_limits(shop):
        await recorded(shop)
        shop.sagas.progress("waiting")
        await shop.sagas.event("approved")

    async def body(shop):
        await recorded(shop)
        try:
            await shop.poll(caught)
        except ConfigurationError, TransactionError:
            return await shop.sagas.event("approved", str)

    first = Shop(without_limits)
    with monkeypatch.context() as patch:
        patch.setattr(command_limits, "MAX_OTHER_COMMANDS", 1000)
        async with first.coordinator:
            handle = await first.order.start()
            await until(handle.progress)
    shop = Shop(body, first.log)
    async with shop.coordinator:
        handle = await shop.order.start()
        await handle.send("approved", "yes")
        assert await handle.result() == "yes"
    assert not shop.calls
