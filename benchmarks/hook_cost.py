"""Measure the CPU cost of `detect_saga_io` as a ratio to a process that has it off.

    python -m benchmarks.hook_cost

An audit hook cannot be removed, so each sample runs in its own forked process.
"""

from __future__ import annotations

import asyncio
import copy
import inspect
import logging
import multiprocessing
import os
import sys
import time
from functools import partial

from syncpoint import Coordinator, Sagas, Settings
from syncpoint.testing import Memory

ROUNDS = 7
ORDER = {"id": 7, "lines": [{"item": "tea", "count": count} for count in range(5)]}


async def seconds_per_call(function, count):
    start = time.process_time()
    if inspect.iscoroutinefunction(function):
        for _ in range(count):
            await function()
    else:
        for _ in range(count):
            function()
    return (time.process_time() - start) / count


async def measure(enabled):
    stock, settings = Memory("stock"), Settings(detect_saga_io=enabled)
    coordinator = Coordinator("memory:", cluster="shop", participants=[stock], settings=settings)
    sagas = Sagas(coordinator)
    logger = logging.Logger("shop")
    logger.addHandler(logging.FileHandler(os.devnull))

    @sagas.step(harmless=True)
    async def reserve() -> None: ...

    @sagas.saga
    async def order() -> None:
        await reserve()

    async def saga():
        await order()

    async def transaction():
        async with coordinator.transaction():
            await stock.put("sold", 1)

    async with coordinator:
        await order()
        workloads = {
            "audit event": (partial(sys.audit, "shop.event"), 100_000),
            "log record": (partial(logger.warning, "sold"), 3000),
            "deepcopy": (partial(copy.deepcopy, ORDER), 1000),
            "transaction": (transaction, 500),
            "saga": (saga, 200),
        }
        return {name: await seconds_per_call(*workload) for name, workload in workloads.items()}


def sample(enabled):
    return asyncio.run(measure(enabled))


def main():
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        samples = pool.map(sample, [False, True] * ROUNDS, chunksize=1)
    for name in samples[0]:
        off, on = (min(times[name] for times in samples[first::2]) for first in (0, 1))
        print(f"{name:12} off {off * 1e6:8.2f} us   on {on * 1e6:8.2f} us   ratio {on / off:.2f}")


if __name__ == "__main__":
    main()
