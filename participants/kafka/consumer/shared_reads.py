"""Let the partitions of one fetch share the reads with which they validate their records."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Any


class SharedReads:
    """Combines equal calls that are made at the same time.

    A caller joins only a read that has not begun. Its result is therefore no older than its call,
    and it never waits for an earlier read that hangs.
    """

    def __init__(self) -> None:
        self._scheduled: dict[Hashable, asyncio.Task[Any]] = {}
        self._callers: dict[asyncio.Task[Any], int] = {}

    async def read[T](self, function: Callable[..., Awaitable[T]], *arguments: Hashable) -> T:
        """Return the result of `function(*arguments)`, which the caller must not modify."""
        key = function, arguments

        async def begin() -> T:
            await asyncio.sleep(0)  # with an eager task factory, the task is not yet listed
            del self._scheduled[key]
            return await function(*arguments)

        if key not in self._scheduled:
            self._scheduled[key] = asyncio.create_task(begin())
        task: asyncio.Task[T] = self._scheduled[key]
        self._callers[task] = self._callers.get(task, 0) + 1
        try:
            return await asyncio.shield(task)
        finally:
            self._callers[task] -= 1
            if not self._callers[task]:
                del self._callers[task]
                if self._scheduled.get(key) is task:
                    del self._scheduled[key]
                if task.cancel():
                    await asyncio.gather(task, return_exceptions=True)
