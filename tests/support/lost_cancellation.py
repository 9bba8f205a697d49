"""A request that loses a cancellation, as one in a driver that discards it can."""

from __future__ import annotations

import asyncio
from contextlib import suppress


class LosesCancellation:
    """A coroutine function that hangs, and ignores the first cancellation of each call."""

    def __init__(self) -> None:
        self.callers: list[asyncio.Task[object] | None] = []

    async def __call__(self, *_: object) -> None:
        self.callers.append(asyncio.current_task())
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()
