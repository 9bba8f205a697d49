"""Sync saga code shares a bounded thread pool, and survives transient resource shortages."""

from __future__ import annotations

import asyncio
import errno
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, Settings, TransactionError, Unknown
from syncpoint.saga.core.model import AttemptFailed, AttemptRetried, JournalEntry, SagaParked
from syncpoint.saga.journal.store import read_entries
from syncpoint.saga.worker.steps import executor
from syncpoint.testing import FAST_SETTINGS, saga_clock
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until, until_blocking

pytestmark = virtual_clock

SAGA_THREAD_PREFIXES = ("syncpoint step", "syncpoint <Loop")
FEW_THREADS = msgspec.structs.replace(FAST_SETTINGS, saga_threads=3)


def make_service(log: str = "memory:") -> tuple[Coordinator, Sagas]:
    coordinator = Coordinator(log, cluster="shop", settings=FEW_THREADS)
    return coordinator, Sagas(coordinator)


@pytest.fixture
async def sagas() -> AsyncIterator[Sagas]:
    coordinator, registry = make_service()
    async with coordinator:
        yield registry


def find_function_threads() -> set[threading.Thread]:
    prefix = SAGA_THREAD_PREFIXES[1]
    return {thread for thread in threading.enumerate() if thread.name.startswith(prefix)}


async def read_journal(sagas: Sagas, saga: str) -> list[JournalEntry]:
    run = await sagas._runtime.engine().journal.find_saga(saga)
    assert run is not None
    return await read_entries(sagas._runtime.engine().journal, run.start.run)


@contextmanager
def no_threads(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Make saga threads fail to start in the block; yield the names of those attempted."""
    begin, refused = threading.Thread.start, list[str]()

    def refuse(thread: threading.Thread) -> None:
        if not thread.name.startswith(SAGA_THREAD_PREFIXES):
            return begin(thread)
        refused.append(thread.name)
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", refuse)
        yield refused


async def test_parallel_sync_steps_are_bounded_by_pool_size(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "syncpoint.saga.worker.concurrency.thread_pool.INITIAL_STALL_TIMEOUT", 600.0
    )
    coordinator, sagas = make_service()
    active, peak, counting = 0, 0, threading.Lock()

    @sagas.step(harmless=True)
    def ask(number: int) -> int:
        nonlocal active, peak
        with counting:
            active += 1
            peak = max(peak, active)
        until_blocking(lambda: peak > 1)
        time.sleep(0.001)  # lets surplus threads overlap
        with counting:
            active -= 1
        return number

    @sagas.saga
    async def wide(count: int) -> int:
        calls: list[Any] = [ask(index) for index in range(count)]
        return sum(await asyncio.gather(*calls))

    async with coordinator:
        assert await wide(60) == sum(range(60))
    assert 1 < peak <= FEW_THREADS.saga_threads


async def test_interdependent_steps_do_not_deadlock_pool(sagas: Sagas) -> None:
    both = threading.Barrier(FEW_THREADS.saga_threads + 1)

    @sagas.step(harmless=True)
    def meet(number: int) -> int:
        both.wait(30)
        return number

    @sagas.saga
    async def meeting(count: int) -> int:
        calls: list[Any] = [meet(item) for item in range(count)]
        return len(await asyncio.gather(*calls))

    assert await meeting(both.parties) == both.parties


@pytest.mark.parametrize(("timeout", "seconds"), [(None, 60), (40, 20)])
async def test_thread_is_lent_late_and_until_a_stalled_step_ends(timeout, seconds) -> None:
    coordinator = Coordinator("memory:", cluster="shop", settings=Settings(saga_threads=1))
    sagas = Sagas(coordinator)
    loop: Any = asyncio.get_running_loop()
    polling: list[int] = []
    done: list[int] = []

    @sagas.step(harmless=True, timeout=timeout, attempts=1)
    def poll(count: int) -> None:
        polling.append(count)
        until_blocking(lambda: len(done) == count)

    @sagas.step(harmless=True)
    def work(number: int) -> None:
        done.append(number)

    @sagas.saga
    async def batch(count: int) -> None:
        calls: list[Any] = [poll(count), *map(work, range(10))]
        await asyncio.gather(*calls)

    async def skip(seconds: int) -> None:
        for _ in range(seconds):
            loop.skip(1)
            await asyncio.sleep(0.005)

    async with coordinator:
        for count in (10, 20):
            handle = await batch.start(count)
            await until(lambda count=count: count in polling)
            await skip(seconds - 5)
            assert len(done) == count - 10
            await skip(7)
            await handle.result()


async def test_sync_sagas_beyond_pool_size_make_progress() -> None:
    coordinator, sagas = make_service()
    did: list[int] = []

    @sagas.step(harmless=True)
    async def reserve(number: int) -> list[int]:
        did.append(number)
        return [number]

    @sagas.saga
    def nap(number: int) -> tuple[list[int], bool]:
        generated = sagas.uuid()
        result = reserve(number)
        result.append(-number)
        began = sagas.now()
        sagas.sleep(3600)
        result += reserve(number + 100)
        return result, sagas.now() > began and generated != sagas.uuid()

    earlier_threads = find_function_threads()  # a function that catches everything never ends
    with saga_clock(coordinator) as clock:
        async with coordinator:
            handles = [await asyncio.to_thread(nap.start, number) for number in range(12)]
            await until(
                lambda: (
                    len(did) == 12
                    and len(find_function_threads() - earlier_threads) <= FEW_THREADS.saga_threads
                )
            )
            await clock.advance(3600)
            ended = await asyncio.gather(*[asyncio.to_thread(handle.result) for handle in handles])
    assert ended == [([number, -number, number + 100], True) for number in range(12)]
    assert sorted(did) == [*range(12), *range(100, 112)], "no step is called again"


async def test_taken_over_saga_waits_for_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    undone = []

    def define(sagas: Sagas) -> Any:
        @sagas.step
        def reserve(number: int) -> int:
            return number

        @reserve.compensation
        def release(result: int | Unknown, number: int) -> None:
            undone.append(number)

        @sagas.saga
        def nap(number: int) -> int:
            found = reserve(number)
            sagas.blocking.event("wake")
            return found + reserve(number)

        return nap

    first, before = make_service("memory:short of threads")
    second, after = make_service("memory:short of threads")
    nap = define(before)
    async with first:
        await asyncio.to_thread(nap.with_id("nap").start, 21)
        await until(lambda: before._runtime.engine().drivers)
        [driver] = before._runtime.engine().drivers.values()
        await until(
            lambda: any(item.has_ended for item in driver.machine.journal_state.steps.values())
        )
    nap = define(after)
    with no_threads(monkeypatch) as refused:
        await second.open()
        await after.send("nap", "wake")
        await until(lambda: len(refused) > 3)
    handle = await asyncio.to_thread(nap.with_id("nap").start, 21)
    assert await asyncio.to_thread(handle.result) == 42
    entries = await read_journal(after, "nap")
    assert not [event for item in entries for event in item.events if isinstance(event, SagaParked)]
    assert undone == []
    await second.close()


async def test_step_waits_for_thread(sagas: Sagas, monkeypatch: pytest.MonkeyPatch) -> None:
    @sagas.step(harmless=True, timeout=10)
    def ask(number: int) -> int:
        return number

    @sagas.saga
    async def asking(number: int) -> int:
        return await ask(number)  # type: ignore[misc]

    with no_threads(monkeypatch) as refused:
        handle = await asking.start(7)
        await until(lambda: len(refused) > 2)
        await asyncio.sleep(11)  # the wait for a thread does not count toward the step's timeout
    assert await handle.result() == 7


SHORTAGE_ERRORS = [
    OSError(errno.EMFILE, "Too many open files"),
    MemoryError(),
    RuntimeError("can't start new thread"),
    ConnectionError("connection to server failed: FATAL:  sorry, too many clients already"),
]


@pytest.mark.parametrize("error", SHORTAGE_ERRORS, ids=lambda each: type(each).__name__)
@pytest.mark.parametrize("transactional", [False, True])
async def test_transient_shortage_is_not_a_failure(
    sagas: Sagas, error: Exception, transactional: bool
) -> None:
    remaining = {"book": 2, "cancel": 2}

    def use(what: str) -> None:
        remaining[what] -= 1
        if remaining[what] >= 0:
            try:
                raise error
            except Exception as cause:
                raise LookupError("as libraries wrap it") from cause

    @sagas.step(transactional=transactional, backoff=0.001)
    async def book(seat: int) -> int:
        use("book")
        return seat

    @book.compensation
    async def cancel(booked: Any, seat: int) -> None:
        use("cancel")

    @sagas.saga(errors=(ValueError,))
    async def travel(seat: int) -> int:
        await book(seat)
        raise ValueError("no hotel")

    with pytest.raises(SagaCompensated, match="no hotel"):
        await travel.with_id("trip")(3)
    events = [event for item in await read_journal(sagas, "trip") for event in item.events]
    assert not [item for item in events if isinstance(item, AttemptFailed | SagaParked)]
    assert len([item for item in events if isinstance(item, AttemptRetried)]) == 4 * transactional
    assert remaining == {"book": -1, "cancel": -1}


async def test_persistent_shortage_parks_step(
    sagas: Sagas, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(executor, "MAX_SHORTAGE_RETRIES", 3)
    calls = []

    @sagas.step(harmless=True, backoff=0.001)
    async def load(size: int) -> None:
        calls.append(size)
        raise MemoryError("a picture of that size")

    @sagas.saga
    async def show(size: int) -> None:
        await load(size)

    with pytest.raises(TransactionError, match=r"parked, .*MemoryError: a picture"):
        await show(9)
    assert len(calls) == 4


async def test_saga_function_is_retried_after_shortage(sagas: Sagas) -> None:
    remaining = 2

    @sagas.step(harmless=True)
    async def ask(number: int) -> int:
        return number

    @sagas.saga
    async def think(number: int) -> int:
        nonlocal remaining
        result = await ask(number)
        remaining -= 1
        if remaining >= 0:
            raise MemoryError
        return result + await ask(number)

    assert await think(4) == 8


def test_backoff_delay_is_capped() -> None:
    assert [executor.backoff_delay(0.5, failures) for failures in (1, 2, 4, 9000)] == [
        0.5,
        1,
        4,
        30,
    ]
