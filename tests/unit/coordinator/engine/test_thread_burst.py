"""A burst of threads that finishes within its timeouts is not taken for overload."""

from __future__ import annotations

import asyncio
import threading

from syncpoint import Coordinator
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
        limiter = coordinator.engine().limiter
        for thread in threads:
            thread.start()
        try:
            await until(lambda: limiter.waiting == THREADS - store.at_once)
        finally:
            release.set()
            for thread in threads:
                await asyncio.to_thread(thread.join)
    assert len(committed) == THREADS
