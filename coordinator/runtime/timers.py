"""One shared timer for all deadlines on an event loop.

Almost every timeout is cancelled before it fires, and asyncio creates and compares its timers in
Python. Here, setting or clearing a deadline is one dictionary operation.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from time import monotonic
from typing import TypeVar

_T = TypeVar("_T")

OVERDUE_TOLERANCE = 0.05


class DeadlineTimer:
    """Timer that calls callbacks at their deadlines, in an empty context.

    Use `get_deadline_timer` to get the instance of a loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._call_at = loop.call_at
        self._now = loop.time
        self._deadlines: dict[object, tuple[float, Callable[[], object]]] = {}
        self._handle: asyncio.TimerHandle | None = None
        self._fires_at = 0.0

    @property
    def is_overdue(self) -> bool:
        """True if the loop is late in firing the timer. Safe to read from any thread."""
        return self._handle is not None and monotonic() > self._fires_at + OVERDUE_TOLERANCE

    def set(self, key: object, deadline: float, callback: Callable[[], object]) -> None:
        """Call `callback` once at `deadline`, in seconds of the loop's clock."""
        self._deadlines[key] = deadline, callback
        if self._handle is None or deadline < self._fires_at:
            self._arm(deadline)

    def clear(self, key: object) -> None:
        """Cancel a deadline, if it is still set. The underlying asyncio timer stays armed."""
        self._deadlines.pop(key, None)

    def _arm(self, when: float) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._fires_at = when
        self._handle = self._call_at(when, self._fire, context=Context())

    def _fire(self) -> None:
        self._handle = None
        now = self._now()
        expired = [key for key, (deadline, _) in self._deadlines.items() if deadline <= now]
        expired.sort(key=lambda key: self._deadlines[key][0])
        callbacks = [self._deadlines.pop(key)[1] for key in expired]
        if self._deadlines:
            self._arm(min(deadline for deadline, _ in self._deadlines.values()))
        for callback in callbacks:
            callback()


_timers: dict[asyncio.AbstractEventLoop, DeadlineTimer] = {}


def get_deadline_timer(loop: asyncio.AbstractEventLoop) -> DeadlineTimer:
    """Return the loop's shared timer. Must be called on that loop."""
    timer = _timers.get(loop)
    if timer is None:
        for known_loop in list(_timers):
            if known_loop.is_closed():
                _timers.pop(known_loop, None)
        timer = _timers[loop] = DeadlineTimer(loop)
    return timer


async def wait_with_timeout(
    future: asyncio.Future[_T], seconds: float, on_timeout: Callable[[], object]
) -> _T:
    """Await a future. After `seconds`, call `on_timeout`, which must complete the future."""
    loop = asyncio.get_running_loop()
    timer = get_deadline_timer(loop)
    timer.set(future, loop.time() + seconds, on_timeout)
    try:
        return await future
    finally:
        timer.clear(future)
