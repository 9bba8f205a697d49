"""A burst of threads is rejected only during an overload, and then needs no event loop."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from itertools import islice

import pytest

from syncpoint import AlreadyDecided, Coordinator, Overloaded
from syncpoint.coordinator.engine.overload import QueueWait
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.participants.memory import Memory
from tests.support.waiting import until

THREADS = 100


class PooledStore(Memory):
    at_once = 2


async def test_burst_of_threads_succeeds() -> None:
    store = PooledStore("store")
    coordinator = Coordinator("memory:", cluster="shop", participants=[store])
    release = threading.Event()
    committed = []

    @coordinator.transactional(timeout=120)
    def work() -> None:
        transaction = active_transaction()
        transaction.run(transaction.admit())
        release.wait()

    threads = [threading.Thread(target=lambda: committed.append(work())) for _ in range(THREADS)]
    async with coordinator:
        limiter = coordinator._require_engine().limiter
        for thread in threads:
            thread.start()
        try:
            await until(lambda: limiter.waiting == THREADS - store.at_once)
        finally:
            release.set()
            for thread in threads:
                await asyncio.to_thread(thread.join)
    assert len(committed) == THREADS


async def test_threads_are_rejected_while_the_event_loop_of_an_overloaded_process_lags() -> None:
    timeout = 300
    coordinator = Coordinator("memory:", cluster="shop", participants=[PooledStore("store")])
    pay = coordinator.transactional(timeout=timeout, name="pay")(lambda: None)
    async with coordinator:
        limiter = coordinator._require_engine().limiter
        now = limiter.clock()
        limiter.rule.note_failure(QueueWait("pay", now - timeout, now), now)
        limiter.rule.note_service("pay", timeout / 10, now)
        with ThreadPoolExecutor(THREADS) as threads:
            calls = [threads.submit(pay) for _ in range(THREADS)]
            try:
                # This blocks the event loop.
                first = list(islice(as_completed(calls, timeout=30), THREADS // 2))
            finally:
                await asyncio.gather(*map(asyncio.wrap_future, calls), return_exceptions=True)
    assert all(isinstance(call.exception(), Overloaded) for call in first)
    assert any(call.exception() is None for call in calls)


@pytest.mark.parametrize(("name", "key"), [("report", None), ("pay", "order-1")])
async def test_threads_that_wait_for_no_slot_of_a_function_do_not_get_it_rejected(
    name: str, key: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeout = 30
    coordinator = Coordinator("memory:", cluster="shop", participants=[PooledStore("store")])
    arrived = threading.Semaphore(0)
    run = coordinator.blocking.run

    def note_arrival(*args):
        arrived.release()
        return run(*args)

    def begin_other() -> None:
        with suppress(AlreadyDecided), coordinator.blocking.transaction(name=name, key=key):
            pass

    async with coordinator:
        monkeypatch.setattr(coordinator.blocking, "run", note_arrival)
        limiter = coordinator._require_engine().limiter
        now = limiter.clock()
        limiter.rule.note_failure(QueueWait("pay", now - 300, now), now)
        limiter.rule.note_service("pay", timeout / 4, now)
        with ThreadPoolExecutor(4) as threads:
            others = [threads.submit(begin_other) for _ in range(4)]
            try:
                # This blocks the event loop.
                assert all(arrived.acquire(timeout=30) for _ in others)
                async with coordinator.transaction(name="pay", timeout=timeout):
                    pass
            finally:
                await asyncio.gather(*map(asyncio.wrap_future, others))
