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

LATE_SECONDS = 0.05


class Alarm:
    """Timer that calls callbacks at their deadlines, in an empty context.

    Use `get_deadline_timer` to get the instance of a loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._call_at = loop.call_at
        self._now = loop.time
        self._waiting: dict[object, tuple[float, Callable[[], object]]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._rings_at = 0.0

    @property
    def is_overdue(self) -> bool:
        """True if the loop is late in firing the timer. Safe to read from any thread."""
        return self._timer is not None and monotonic() > self._rings_at + LATE_SECONDS

    def set(self, key: object, deadline: float, callback: Callable[[], object]) -> None:
        """Call `callback` once at `deadline`, in seconds of the loop's clock."""
        self._waiting[key] = deadline, callback
        if self._timer is None or deadline < self._rings_at:
            self._arm(deadline)

    def clear(self, key: object) -> None:
        """Cancel a deadline, if it is still set. The underlying asyncio timer stays armed."""
        self._waiting.pop(key, None)

    def _arm(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._rings_at = when
        self._timer = self._call_at(when, self._ring, context=Context())

    def _ring(self) -> None:
        self._timer = None
        now = self._now()
        expired = [key for key, (deadline, _) in self._waiting.items() if deadline <= now]
        expired.sort(key=lambda key: self._waiting[key][0])
        callbacks = [self._waiting.pop(key)[1] for key in expired]
        if self._waiting:
            self._arm(min(deadline for deadline, _ in self._waiting.values()))
        for callback in callbacks:
            callback()


_alarms: dict[asyncio.AbstractEventLoop, Alarm] = {}


def alarm_of(loop: asyncio.AbstractEventLoop) -> Alarm:
    """Return the loop's shared timer. Must be called on that loop."""
    timer = _alarms.get(loop)
    if timer is None:
        for known_loop in list(_alarms):
            if known_loop.is_closed():
                _alarms.pop(known_loop, None)
        timer = _alarms[loop] = Alarm(loop)
    return timer


async def in_time(
    future: asyncio.Future[_T], seconds: float, on_timeout: Callable[[], object]
) -> _T:
    """Await a future. After `seconds`, call `on_timeout`, which must complete the future."""
    loop = asyncio.get_running_loop()
    timer = alarm_of(loop)
    timer.set(future, loop.time() + seconds, on_timeout)
    try:
        return await future
    finally:
        timer.clear(future)
