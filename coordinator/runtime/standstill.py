"""Watchdog that finds the code that blocks an event loop.

A thread checks a few times per second whether the loop's deadline timer is overdue. Only then does
it inspect the stack of the loop's thread.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from time import monotonic

from syncpoint.coordinator.runtime import places
from syncpoint.coordinator.runtime.alarm import alarm_of

LOOK_SECONDS = 0.25
"""Seconds between two checks."""

_seen: dict[asyncio.AbstractEventLoop, tuple[float, str]] = {}
"""For each loop, when and where it was last found blocked."""


class Watch:
    """A thread that monitors the running event loop from construction until `stop`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._alarm = alarm_of(self._loop)
        self._watched = threading.get_ident()
        self._stopped = threading.Event()
        threading.Thread(target=self._look, name="syncpoint watch", daemon=True).start()

    def stop(self) -> None:
        """Stop monitoring. Idempotent."""
        self._stopped.set()

    def _look(self) -> None:
        while not self._stopped.wait(LOOK_SECONDS):
            if self._alarm.is_overdue and (location := _place_of(self._watched)):
                _seen[self._loop] = monotonic(), location
        _seen.pop(self._loop, None)


def place_since(loop: asyncio.AbstractEventLoop, since: float) -> str:
    """Return where the loop was found blocked after the monotonic time `since`, or ""."""
    when, location = _seen.get(loop, (0.0, ""))
    return location if when >= since else ""


def _place_of(thread: int) -> str:
    """Return the location of the innermost user code that the thread's event loop is running."""
    frame = sys._current_frames().get(thread)
    while frame is not None and places.package_of(frame) != "asyncio":
        if places.is_of_a_user(frame):
            return places.named(frame)
        frame = frame.f_back
    return ""
