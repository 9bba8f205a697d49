"""Stop background tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable
from typing import Any

RECANCEL_SECONDS = 1.0
"""The time that a cancelled task has for its cleanup before it is cancelled again."""


async def stop_tasks(tasks: Iterable[asyncio.Future[Any]], *, grace: float = 0.0) -> None:
    """Cancel the tasks that still run after `grace` seconds, and wait until all have ended.

    The cancellation is repeated, because a task can lose it. Before Python 3.12,
    `asyncio.wait_for`, which drivers use, discards one that coincides with its result. An error in
    a `finally` block replaces one too.

    The tasks' exceptions are discarded. Tasks of another event loop, which has ended, are ignored.
    """
    loop = asyncio.get_running_loop()
    own = [task for task in tasks if task.get_loop() is loop]
    timer: asyncio.TimerHandle

    def cancel() -> None:
        nonlocal timer
        for task in own:
            task.cancel()
        timer = loop.call_later(RECANCEL_SECONDS, cancel)

    if grace:
        timer = loop.call_later(grace, cancel)
    else:
        cancel()
    try:
        await asyncio.gather(*own, return_exceptions=True)
    finally:
        timer.cancel()


async def run_concurrently(*coroutines: Coroutine[Any, Any, None]) -> None:
    """Run the coroutines in tasks. If the caller is cancelled, wait until all have ended.

    A cancelled `asyncio.gather` returns as soon as the first has ended.
    """
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        await asyncio.gather(*tasks)
    except asyncio.CancelledError:
        # `gather` has cancelled them. Another cancellation now would interrupt their cleanup.
        await stop_tasks(tasks, grace=RECANCEL_SECONDS)
        raise
