"""A saga whose cancellation skips a step in `finally` does not end as compensated."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import asynccontextmanager

import pytest

from syncpoint import (
    CompensationFailed,
    Coordinator,
    SagaCompensated,
    Sagas,
    SagaState,
    TransactionError,
)
from syncpoint.saga.core import interventions
from syncpoint.saga.core.model import (
    CompensationCause,
    JournalEntry,
    OwnerChanged,
    SagaCompensating,
    SagaParked,
    TakeoverNoted,
)
from syncpoint.saga.journal.store import intervene
from syncpoint.saga.worker.cancellation_replay import find_entries_to_replay
from syncpoint.testing import FAST_SETTINGS
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

SKIPPED = "clean_up was skipped by the cancellation: .* move it into a compensation"
ENDS = SagaState.COMPENSATED, SagaState.FAILED_TO_COMPENSATE


class Shop:
    """One process. Its saga `order` reserves, and waits inside `try` as `kind` says."""

    def __init__(self, log, kind="async", *, timeout=None, run=True):
        self.coordinator = Coordinator(log, cluster="shop", settings=FAST_SETTINGS)
        self.sagas = sagas = Sagas(self.coordinator, service="shop", run=run)
        self.calls = []
        self.is_down = False
        self.can_release = asyncio.Event()
        self.can_release.set()

        @sagas.step
        async def reserve() -> None:
            self.calls.append("reserve")

        @reserve.compensation
        async def release(result: object) -> None:
            self.calls.append("release")
            await self.can_release.wait()

        @sagas.step(harmless=True)
        async def clean_up() -> None:
            self.calls.append("clean_up")
            if self.is_down:
                raise ConnectionError

        @sagas.step(pivot=True, limit=sagas.limit("bank", per_second=0.001))
        async def charge() -> None:
            pass

        def sync_order() -> None:
            reserve()
            try:
                sagas.blocking.event("approved")
            finally:
                clean_up()

        async def async_order() -> None:
            await reserve()
            try:
                await (charge() if kind == "pivot" else sagas.event("approved"))
            finally:
                if kind != "no step":
                    await clean_up()

        self.clean_up = clean_up
        self.order = sagas.saga(timeout=timeout)(sync_order if kind == "sync" else async_order)

    async def start(self):
        start = self.order.with_id("order").start
        if self.order.__name__ == "sync_order":
            await asyncio.to_thread(start)
        else:
            await start()
        handle = self.sagas.handle("order")

        async def is_waiting():
            return "waits for" in str(await handle.doing())

        await until(is_waiting)
        return handle


@pytest.fixture
def log():
    return f"memory:{secrets.token_hex(8)}"


@pytest.mark.parametrize("kind", ["async", "sync"])
async def test_cancelled_saga_compensates_and_names_skipped_step(log, kind):
    shop = Shop(log, kind)
    async with shop.coordinator:
        handle = await shop.start()
        await handle.cancel("not needed")
        with pytest.raises(CompensationFailed, match=SKIPPED):
            await handle.result()
        assert await handle.status() is SagaState.FAILED_TO_COMPENSATE
    assert shop.calls == ["reserve", "release"]


async def test_timed_out_saga_names_skipped_step(log):
    shop = Shop(log, timeout=5)
    async with shop.coordinator:
        with pytest.raises(CompensationFailed, match=SKIPPED):
            await shop.order()


async def test_finally_without_step_is_compensated(log):
    shop = Shop(log, "no step", timeout=5)
    async with shop.coordinator:
        with pytest.raises(SagaCompensated):
            await shop.order()


@pytest.mark.parametrize("kind", ["async", "sync", "pivot"])
async def test_saga_cancelled_without_worker_names_skipped_step(log, kind):
    first, operator, second = Shop(log, kind), Shop(log, kind, run=False), Shop(log, kind)
    async with first.coordinator:
        if kind == "pivot":
            await first.order()  # uses up the limit
        await first.start()
    async with operator.coordinator:
        await operator.sagas.handle("order").cancel("not needed")
    async with second.coordinator:
        with pytest.raises(CompensationFailed, match=SKIPPED):
            await second.sagas.handle("order").result()
    assert second.calls == ["release"]


async def test_skipped_step_survives_a_takeover_during_compensation(log):
    first, second = Shop(log), Shop(log)
    first.can_release.clear()
    async with first.coordinator:
        await (await first.start()).cancel("not needed")
        await until(lambda: "release" in first.calls)
    async with second.coordinator:
        with pytest.raises(CompensationFailed, match=SKIPPED):
            await second.sagas.handle("order").result()


async def test_shutdown_skips_no_step(log):
    first, second = Shop(log), Shop(log)
    async with first.coordinator:
        await first.start()
    async with second.coordinator:
        await second.sagas.send("order", "approved")
        await second.sagas.handle("order").result()
    assert second.calls == ["clean_up"]


async def cancel_during_outage(shop, define):
    """Cancel the saga function `define(notify)` while its step `notify` is retried."""

    @shop.sagas.step(harmless=True)
    async def notify(text: str) -> None:
        shop.calls.append(text)
        if text != "begun":
            raise ConnectionError

    review = shop.sagas.saga(define(notify))
    async with shop.coordinator:
        await review.with_id("order").start()
        await until(lambda: "ended" in shop.calls)
        handle = shop.sagas.handle("order")
        await handle.cancel("not needed")
        await handle.result()


def define_with_finally(notify):
    async def review() -> None:
        try:
            await notify("begun")
        finally:
            await notify("ended")

    return review


def define_with_context_manager(notify):
    @asynccontextmanager
    async def notifying():
        try:
            yield
        finally:
            await asyncio.gather(notify("ended"))

    async def review() -> None:
        async with notifying():
            await notify("begun")

    return review


def define_with_fallback(notify):
    async def review() -> None:
        try:
            await notify("begun")
            raise Declined
        except Declined:
            await notify("ended")

    return review


def define_with_earlier_handler(notify):
    async def review() -> None:
        try:
            await notify("begun")
        except asyncio.CancelledError:
            await notify("cancelled")
            raise
        await notify("ended")

    return review


@pytest.mark.parametrize("define", [define_with_finally, define_with_context_manager])
async def test_cancellation_that_interrupts_a_cleanup_step_names_it(log, define):
    with pytest.raises(CompensationFailed, match="notify was skipped by the cancellation"):
        await cancel_during_outage(Shop(log), define)


@pytest.mark.parametrize("define", [define_with_fallback, define_with_earlier_handler])
async def test_cancellation_that_interrupts_an_ordinary_step_compensates(log, define):
    with pytest.raises(SagaCompensated):
        await cancel_during_outage(Shop(log), define)


@pytest.mark.parametrize("kind", ["async", "sync"])
async def test_cleanup_step_that_a_shutdown_and_a_cancellation_interrupt_is_named(log, kind):
    first, operator, second = Shop(log, kind), Shop(log, kind, run=False), Shop(log, kind)
    first.is_down = second.is_down = True
    async with first.coordinator:
        await first.start()
        await first.sagas.send("order", "approved")
        await until(lambda: "clean_up" in first.calls)
    async with operator.coordinator:
        await operator.sagas.handle("order").cancel("not needed")
    async with second.coordinator:
        with pytest.raises(CompensationFailed, match=SKIPPED):
            await second.sagas.handle("order").result()
    assert second.calls == ["release"]


class Declined(Exception):
    pass


async def test_step_in_finally_of_a_task_that_outlives_the_function_is_named(log):
    shop = Shop(log)

    @shop.sagas.step(harmless=True, errors=(Declined,))
    async def check() -> None:
        raise Declined

    async def wait_for_approval():
        try:
            await shop.sagas.event("approved")
        finally:
            await shop.clean_up()

    @shop.sagas.saga
    async def review() -> None:
        await asyncio.gather(wait_for_approval(), check())

    async with shop.coordinator:
        with pytest.raises(CompensationFailed, match=SKIPPED):
            await review()


async def compensate_when_parked(sagas):
    with pytest.raises(TransactionError, match="parked"):
        await sagas.handle("order").result()
    journal = sagas._runtime.engine().journal
    await intervene(journal, "order", lambda state: interventions.compensate(state, "ada", "bug"))

    async def has_ended():
        return (await sagas.handle("order").status()) in ENDS

    await until(has_ended)
    return await sagas.handle("order").status()


@pytest.mark.parametrize("is_in_other_task", [False, True])
async def test_compensating_a_parked_function_names_only_a_step_that_has_not_run(
    log, is_in_other_task
):
    shop = Shop(log)

    async def wait_for_approval():
        try:
            await (shop.sagas.event("approved") if is_in_other_task else fail())
        finally:
            await shop.clean_up()

    async def fail():
        raise KeyError("price")

    @shop.sagas.saga
    async def review() -> None:
        await asyncio.gather(wait_for_approval(), *([fail()] if is_in_other_task else []))

    async with shop.coordinator:
        await review.with_id("order").start()
        state = await compensate_when_parked(shop.sagas)
    assert shop.calls == ([] if is_in_other_task else ["clean_up"])
    assert state is (SagaState.COMPENSATED if shop.calls else SagaState.FAILED_TO_COMPENSATE)


@pytest.mark.parametrize("has_cleaned_up", [False, True])
async def test_compensating_a_changed_function_names_only_a_step_that_has_not_run(
    log, has_cleaned_up
):
    def deploy(version):
        shop = Shop(log)

        @shop.sagas.step(harmless=True)
        async def check(version: int) -> None:
            shop.calls.append("check")

        @shop.sagas.saga
        async def review() -> None:
            try:
                await check(version)
                if not has_cleaned_up:
                    await shop.sagas.event("approved")
            finally:
                await shop.clean_up()
            await shop.sagas.event("shipped")

        return shop, review

    (old, review), (new, _) = deploy(1), deploy(2)
    async with old.coordinator:
        await review.with_id("order").start()
        await until(lambda: len(old.calls) == 1 + has_cleaned_up)
    async with new.coordinator:
        await new.sagas.send("order", "shipped")
        state = await compensate_when_parked(new.sagas)
    assert state is (SagaState.COMPENSATED if has_cleaned_up else SagaState.FAILED_TO_COMPENSATE)


def test_function_that_crashed_its_workers_is_not_replayed():
    def read(*park):
        cause = CompensationCause("Cancelled", "ada: bug")
        batches = [(OwnerChanged("worker"),), park, (SagaCompensating(cause),)]
        return find_entries_to_replay([JournalEntry("0" * 16, 0, events) for events in batches])

    assert read(SagaParked("a bug"))
    assert not read(TakeoverNoted("worker", "closed"), SagaParked("it crashed its workers"))
