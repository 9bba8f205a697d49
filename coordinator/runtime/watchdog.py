"""Watchdog that finds the code that blocks an event loop.

A thread checks a few times per second whether the loop's deadline timer is overdue. Only then does
it inspect the stack of the loop's thread.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from time import monotonic

from . import frames
from .timers import get_deadline_timer

POLL_INTERVAL = 0.25
"""Seconds between two checks."""

_last_blocked: dict[asyncio.AbstractEventLoop, tuple[float, str]] = {}
"""For each loop, when and where it was last found blocked."""


class LoopWatchdog:
    """A thread that monitors the running event loop from construction until `stop`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._timer = get_deadline_timer(self._loop)
        self._loop_thread_id = threading.get_ident()
        self._stopped = threading.Event()
        threading.Thread(target=self._poll, name="syncpoint watch", daemon=True).start()

    def stop(self) -> None:
        """Stop monitoring. Idempotent."""
        self._stopped.set()

    def _poll(self) -> None:
        while not self._stopped.wait(POLL_INTERVAL):
            if self._timer.is_overdue and (location := _find_user_location(self._loop_thread_id)):
                _last_blocked[self._loop] = monotonic(), location
        _last_blocked.pop(self._loop, None)


def get_blocking_location(loop: asyncio.AbstractEventLoop, since: float) -> str:
    """Return where the loop was found blocked after the monotonic time `since`, or ""."""
    when, location = _last_blocked.get(loop, (0.0, ""))
    return location if when >= since else ""


def _find_user_location(thread: int) -> str:
    """Return the location of the innermost user code that the thread's event loop is running."""
    frame = sys._current_frames().get(thread)
    while frame is not None and frames.get_package(frame) != "asyncio":
        if frames.is_user_frame(frame):
            return frames.describe_frame(frame)
        frame = frame.f_back
    return ""
