"""Take and use the slots of a concurrency limiter."""

from __future__ import annotations

import asyncio

from syncpoint.coordinator.engine.limiter import (
    ConcurrencyLimiter,
    ConcurrencySlot,
)

FOREVER = 1e6


def taken(limiter: ConcurrencyLimiter, name: str) -> ConcurrencySlot:
    token = limiter.try_acquire(name)
    assert token is not None
    return token


async def work(token: ConcurrencySlot, statements: int, seconds: float) -> None:
    for _ in range(statements):
        token.busy()
        await asyncio.sleep(seconds)  # timing: callers run on the virtual clock
        token.idle()
