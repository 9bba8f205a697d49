"""No attempt or compensation of a step starts while a thread of an earlier attempt runs."""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from anyio.to_thread import run_sync
from asgiref.sync import sync_to_async

from syncpoint import Coordinator, SagaCompensated, Sagas, TransactionError
from syncpoint._operations.admin.saga_summary import iter_operations
from syncpoint.saga.core import interventions
from syncpoint.saga.core.failing import FailureThreshold
from syncpoint.saga.core.model import THREAD_WAIT
from syncpoint.saga.core.timeline import read_timeline
from syncpoint.saga.journal.store import intervene, read_entries
from syncpoint.saga.worker import thread_waits
from syncpoint.saga.worker.concurrency import attempt_threads
from tests.support.held_clock import clock_held
from tests.support.waiting import PATIENCE, until

TIMEOUT = 0.3
"""It expires while the test holds the thread."""


class Declined(Exception):
    pass


async def run_in_own_pool(function):
    pool = ThreadPoolExecutor(1)
    try:
        await asyncio.get_running_loop().run_in_executor(pool, function)
    finally:
        pool.shutdown(wait=False)


RUNNERS = {
    "def": None,
    "to_thread": asyncio.to_thread,
    "executor": run_in_own_pool,
    "anyio": lambda function: run_sync(function, abandon_on_cancel=True),
    "asgiref": lambda function: sync_to_async(function)(),
}
every_runner = pytest.mark.parametrize("runner", RUNNERS.values(), ids=list(RUNNERS))


class Hotel:
    """Its first call of `work` lasts until `proceed` is set."""

    def __init__(self):
        self.coordinator = Coordinator(f"memory:{secrets.token_hex(8)}", cluster="trips")
        self.sagas = Sagas(self.coordinator, backoff=0.01)
        self.calls = []
        self.proceed = threading.Event()

    def work(self):
        self.calls.append("begin")
        self.proceed.wait(PATIENCE)
        self.calls.append("end")

    def define(self, runner, *, saga_timeout=None, block_timeout=None, **options):
        def book_in_thread() -> None:
            self.work()

        async def book_on_loop() -> None:
            await runner(self.work)

        book = self.sagas.step(**options)(book_on_loop if runner else book_in_thread)

        @book.compensation
        async def cancel(result: object) -> None:
            self.calls.append("undo")

        @self.sagas.saga(timeout=saga_timeout)
        async def trip() -> None:
            async with asyncio.timeout(block_timeout):
                await book()

        return trip.with_id("trip")

    async def read_timeline(self):
        journal = self.sagas._runtime.engine().journal
        run = await journal.find_saga("trip")
        return read_timeline(await read_entries(journal, run.start.run))

    async def wait_until_held(self):
        async def is_held():
            timeline = await self.read_timeline()
            assert timeline.ended_ms is None and self.calls == ["begin"]
            return any(work.awaited_limit == THREAD_WAIT for _, work in iter_operations(timeline))

        await until(lambda: self.calls)
        await until(is_held)

    async def expect_compensation(self, handle):
        await self.wait_until_held()
        self.proceed.set()
        with pytest.raises(SagaCompensated):
            await handle.result()


@pytest.fixture
def hotel(monkeypatch):
    monkeypatch.setattr(thread_waits, "NOTE_AFTER_SECONDS", 0.01)
    hotel = Hotel()
    with clock_held(until=lambda: hotel.calls):  # no timeout expires before the thread begins
        yield hotel
    hotel.proceed.set()


@every_runner
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"timeout": TIMEOUT, "attempts": 1, "exhausted": "compensate"},
        {"saga_timeout": TIMEOUT},
        {"block_timeout": TIMEOUT},
    ],
    ids=["cancel", "step timeout", "saga timeout", "asyncio.timeout"],
)
async def test_compensation_waits_for_thread(hotel, runner, options):
    trip = hotel.define(runner, **options)
    async with hotel.coordinator:
        handle = await trip.start()
        await until(lambda: hotel.calls)
        if not options:
            await handle.cancel("not needed")
        await hotel.expect_compensation(handle)
        await until(lambda: not attempt_threads._get_table(os.getpid())[0])
    assert hotel.calls == ["begin", "end", "undo"]


async def test_compensation_waits_for_step_whose_cancellation_anyio_delays(hotel):
    trip = hotel.define(run_sync)
    async with hotel.coordinator:
        handle = await trip.start()
        await until(lambda: hotel.calls)
        await handle.cancel("not needed")
        await until(lambda: any(task.cancelling() for task in asyncio.all_tasks()))
        hotel.proceed.set()
        with pytest.raises(SagaCompensated):
            await handle.result()
    assert hotel.calls == ["begin", "end", "undo"]


@every_runner
async def test_resumed_step_waits_for_thread(hotel, runner):
    trip = hotel.define(runner, timeout=TIMEOUT)
    async with hotel.coordinator:
        handle = await trip.start()
        with pytest.raises(TransactionError, match="parked"):
            await handle.result()
        journal = hotel.sagas._runtime.engine().journal
        await intervene(journal, "trip", lambda state: interventions.resume(state, "ada", "again"))
        await hotel.wait_until_held()
        hotel.proceed.set()
        await handle.result()
    assert hotel.calls[:4] == ["begin", "end", "begin", "end"]


async def test_retry_waits_for_thread_after_the_coordinator_reopens(hotel):
    trip = hotel.define(None, timeout=TIMEOUT, attempts=20)
    async with hotel.coordinator:
        await trip.start()
        await hotel.wait_until_held()
    assert hotel.calls == ["begin"], "the shutdown did not wait"
    async with hotel.coordinator:
        await until(lambda: hotel.sagas._runtime.engine().row_waits.tasks)
        assert hotel.calls == ["begin"]
        hotel.proceed.set()
        await trip()
    assert hotel.calls[:4] == ["begin", "end", "begin", "end"]


async def test_compensation_waits_for_its_own_earlier_attempt(hotel):
    @hotel.sagas.step(timeout=TIMEOUT)
    async def book() -> None:
        pass

    @book.compensation
    def cancel(result: object) -> None:
        hotel.work()

    @hotel.sagas.saga(errors=(Declined,))
    async def trip() -> None:
        await book()
        raise Declined

    async with hotel.coordinator:
        await hotel.expect_compensation(await trip.with_id("trip").start())
    assert hotel.calls[:4] == ["begin", "end", "begin", "end"]


@pytest.mark.parametrize("name", ["to_thread", "anyio", "asgiref"])
@pytest.mark.parametrize("declines", [False, True])
async def test_saga_end_waits_for_thread_that_the_step_gave_up(hotel, name, declines):
    async def give_up(function):
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                loop = asyncio.get_running_loop()

                def expire_and_work():
                    loop.call_soon_threadsafe(timeout.reschedule, 0)
                    function()

                await RUNNERS[name](expire_and_work)

    @hotel.sagas.step(errors=(Declined,))
    async def book() -> None:
        await give_up(hotel.work)
        if declines:
            raise Declined

    @book.compensation
    async def cancel(result: object) -> None:
        hotel.calls.append("undo")

    @hotel.sagas.saga(errors=(Declined,))
    async def trip() -> None:
        await book()
        raise Declined

    async with hotel.coordinator:
        await hotel.expect_compensation(await trip.with_id("trip").start())


async def test_background_job_and_harmless_step_delay_no_compensation(hotel):
    @hotel.sagas.step
    async def book() -> None:
        asyncio.get_running_loop().run_in_executor(None, hotel.work)

    @book.compensation
    async def cancel(result: object) -> None:
        pass

    @hotel.sagas.step(harmless=True, timeout=TIMEOUT, attempts=1, exhausted="compensate")
    def look_up() -> None:
        hotel.work()

    @hotel.sagas.saga
    async def trip() -> None:
        await book()
        await look_up()

    async with hotel.coordinator:
        with pytest.raises(SagaCompensated):
            await trip()
    assert "end" not in hotel.calls
    hotel.proceed.set()


@pytest.mark.parametrize("runner", [None, asyncio.to_thread], ids=["def", "to_thread"])
async def test_hung_thread_needs_attention_and_delays_no_other_saga(hotel, runner, caplog):
    trip = hotel.define(runner)

    @hotel.sagas.step(harmless=True)
    def look_up() -> int:
        return 1

    @hotel.sagas.saga
    def quote() -> int:
        return look_up()

    async with hotel.coordinator:
        handle = await trip.start()
        await until(lambda: hotel.calls)
        await handle.cancel("not needed")
        await hotel.wait_until_held()
        assert await asyncio.to_thread(quote) == 1
        assert f"waits for {THREAD_WAIT}" in str(await handle.doing())
        (waiting,) = (await hotel.read_timeline()).retrying
        threshold = FailureThreshold()
        assert not threshold.is_reached(waiting, waiting.since_ms + 1000)
        assert threshold.is_reached(waiting, waiting.since_ms + 1000 * threshold.seconds)
        assert waiting.summary.endswith(f"waits for {THREAD_WAIT}")
        assert "waits for a thread of book" in caplog.text
    assert hotel.calls == ["begin"], "the shutdown did not wait"
    hotel.proceed.set()  # asyncio joins its executor's threads when the loop closes


@pytest.mark.parametrize("name", ["to_thread", "executor", "anyio"])
@pytest.mark.parametrize("fails", [False, True])
async def test_background_thread_of_a_client_does_not_hold_the_saga_forever(
    hotel, monkeypatch, name, fails
):
    monkeypatch.setattr(attempt_threads, "BACKGROUND_SECONDS", 0.05 if fails else 600)
    pollers = []

    @hotel.sagas.step
    async def book() -> None:
        if not pollers:
            pollers.append(asyncio.create_task(RUNNERS[name](hotel.work)))
            await until(lambda: hotel.calls)
            if fails:
                raise ConnectionError

    @book.compensation
    async def cancel(result: object) -> None:
        hotel.calls.append("undo")

    @hotel.sagas.saga(errors=(Declined,))
    async def trip() -> None:
        await book()
        raise Declined

    async with hotel.coordinator:
        with pytest.raises(SagaCompensated):
            await trip()
    assert hotel.calls == ["begin", "undo"]
    hotel.proceed.set()
    await pollers[0]


async def test_compensation_waits_for_shielded_thread(hotel):
    trip = hotel.define(lambda work: asyncio.shield(asyncio.to_thread(work)), saga_timeout=TIMEOUT)
    async with hotel.coordinator:
        await hotel.expect_compensation(await trip.start())
    assert hotel.calls == ["begin", "end", "undo"]


async def test_name_lookup_of_a_cancelled_call_delays_no_compensation(hotel, monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: hotel.work())
    loop = asyncio.get_running_loop()
    loop.set_debug(False)
    trip = hotel.define(lambda _: loop.getaddrinfo("localhost", 80), saga_timeout=TIMEOUT)
    async with hotel.coordinator:
        with pytest.raises(SagaCompensated):
            await trip()
    assert hotel.calls == ["begin", "undo"]
    hotel.proceed.set()


async def test_parked_saga_stays_loaded_while_its_thread_runs(hotel, monkeypatch):
    monkeypatch.setattr("syncpoint.saga.worker.unloading.UNLOAD_AFTER", 0)
    monkeypatch.setattr("syncpoint.saga.worker.unloading.UNLOAD_AFTER_PER_ENTRY", 0)
    trip = hotel.define(None, timeout=TIMEOUT)
    async with hotel.coordinator:
        with pytest.raises(TransactionError, match="parked"):
            await trip()
        engine = hotel.sagas._runtime.engine()
        (driver,) = engine.drivers.values()
        await until(lambda: driver.machine.idle_until_ms and not driver.is_busy(()))
        assert not engine._unloader._should_unload(driver)
        hotel.proceed.set()
        await until(lambda: not engine.drivers)
