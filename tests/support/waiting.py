"""Wait for a condition instead of a fixed time."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

PATIENCE = 60.0
"""Seconds after which a wait counts as a hang. No passing test should come near it."""

_FIRST_INTERVAL = 0.001
_MAX_INTERVAL = 0.05


async def until(condition: Callable[[], Any], *, timeout: float = PATIENCE) -> Any:
    """Poll a function or coroutine function until its result is true, and return that result.

    The timeout is measured on the running loop's clock, which may be virtual.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + timeout
    interval = 0.0
    while True:
        expired = clock() > deadline  # read first, so that a stall cannot skip the last check
        result = condition()
        if inspect.isawaitable(result):
            result = await result
        if result:
            return result
        assert not expired, _describe(condition, result, timeout)
        await asyncio.sleep(interval)
        interval = _next_interval(interval)


def until_blocking(condition: Callable[[], Any], *, timeout: float = PATIENCE) -> Any:
    """Like `until`, for synchronous code."""
    deadline = time.monotonic() + timeout
    interval = 0.0
    while True:
        expired = time.monotonic() > deadline
        if result := condition():
            return result
        assert not expired, _describe(condition, result, timeout)
        time.sleep(interval)
        interval = _next_interval(interval)


def _next_interval(interval: float) -> float:
    return min(max(interval * 1.5, _FIRST_INTERVAL), _MAX_INTERVAL)


def _describe(condition: Callable[[], Any], result: object, timeout: float) -> str:
    try:
        source = inspect.getsource(condition).strip()
    except OSError, TypeError:
        source = repr(condition)
    return f"still {result!r} after {timeout:g} s: {source}"
