"""A burst of threads is rejected only during an overload, and then needs no event loop."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor, as_completed
from itertools import islice

from syncpoint import Coordinator, Overloaded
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
