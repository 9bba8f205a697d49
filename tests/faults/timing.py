"""The uses of real time in fault runs: pacing, and waits whose expiry is not an error."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable
from contextlib import suppress

import psycopg

from tests.support.waiting import until, until_blocking


async def pace(seconds: float) -> None:
    """Space out a workload's operations or samples, or let a fault last.

    No check may assume that anything has happened meanwhile.
    """
    await asyncio.sleep(seconds)  # timing: a longer pause only changes the workload


def pace_blocking(seconds: float) -> None:
    """Like `pace`, for synchronous code."""
    time.sleep(seconds)  # timing: a longer pause only changes the workload


async def holds_within(condition: Callable[[], object], seconds: float) -> bool:
    """Poll a function or coroutine function, and return whether it became true in time.

    For aiming a fault, and for runs that must go on so that their checker reports the failure.
    """
    deadline = time.monotonic() + seconds
    holds = False

    async def is_over() -> bool:
        nonlocal holds
        is_expired = time.monotonic() > deadline
        result = condition()
        holds = bool(await result if inspect.isawaitable(result) else result)
        return holds or is_expired

    await until(is_over, timeout=2 * seconds)
    return holds


def holds_within_blocking(condition: Callable[[], object], seconds: float) -> bool:
    """Like `holds_within`, for synchronous code. A connection error counts as false."""
    deadline = time.monotonic() + seconds
    holds = False

    def is_over() -> bool:
        nonlocal holds
        is_expired = time.monotonic() > deadline
        with suppress(psycopg.OperationalError):
            holds = bool(condition())
        return holds or is_expired

    until_blocking(is_over, timeout=2 * seconds)
    return holds
