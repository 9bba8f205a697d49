"""Detect that the event loop has stalled, and find the step that blocked it.

A *stall* is a period without a turn of the loop, so long that other members may presume this one
dead. A late timer reveals it afterwards. A coroutine's time between two suspensions is measured, so
its blocking calls are attributed to it. A task that it creates, or a thread that holds the GIL,
looks the same as other code or a paused process, so such a step is only a *suspect*.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Coroutine, Generator
from contextvars import Context
from time import perf_counter
from typing import Any

from syncpoint.coordinator.runtime.log_setup import emit

from ...log_records import logger
from ..ownership import BLOCKING_FIX

TICK_SECONDS = 0.5


class StallMonitor:
    """Watches the event loop while steps run. A delay of `threshold` seconds is a stall."""

    def __init__(self, loop: asyncio.AbstractEventLoop, threshold: float) -> None:
        self._loop = loop
        self._threshold = threshold
        self._calls: set[MonitoredCall] = set()
        self._ended: defaultdict[str, float] = defaultdict(float)
        """The busy seconds of the calls that have ended since the last tick, by name."""
        self._timer: asyncio.TimerHandle | None = None
        self._ticked_at = 0.0

    def add(self, name: str, *, is_threaded: bool) -> MonitoredCall:
        """Watch a call until the `with` block of the result ends."""
        self.check()  # an earlier stall does not concern this call
        call = MonitoredCall(self, name, is_threaded=is_threaded)
        self._calls.add(call)
        if self._timer is None:
            self._restart()
        return call

    def remove(self, call: MonitoredCall) -> None:
        """Stop watching a call that has ended."""
        self.check()
        self._calls.remove(call)
        self._ended[call.name] += call.busy_seconds

    def check(self) -> None:
        """Account for a stall that has just ended, since other callbacks may precede the tick."""
        if self._timer is None:
            return
        # Both clocks must agree, because tests advance or hold that of the loop.
        elapsed = perf_counter() - self._ticked_at
        delay = min(self._loop.time() - self._timer.when(), elapsed)
        if delay >= self._threshold:
            self._attribute(delay)
            self._timer.cancel()
            self._restart()

    def _tick(self) -> None:
        timer = self._timer
        self.check()
        if self._timer is timer:
            self._restart()

    def _restart(self) -> None:
        self._ended.clear()
        for call in self._calls:
            call.busy_seconds = 0.0
        self._ticked_at = perf_counter()
        self._timer = None
        if self._calls:
            self._timer = self._loop.call_later(TICK_SECONDS, self._tick, context=Context())

    def _attribute(self, seconds: float) -> None:
        """Log the cause of a stall, and note in each running call how it was involved."""
        least = min(self._threshold, seconds / 2)
        busy = self._ended.copy()  # many short calls of one step can add up to a stall
        for call in self._calls:
            busy[call.name] += call.busy_seconds
            call.has_blocked |= call.busy_seconds >= least
        culprits = [name for name in busy if busy[name] >= least]
        for name in culprits:
            message = "{step} blocked the event loop for {seconds:.0f} s: {fix}"
            emit(
                logger,
                logging.ERROR,
                "loop-blocked",
                message,
                step=name,
                seconds=busy[name],
                fix=BLOCKING_FIX,
            )
        if culprits:
            for call in self._calls:
                call.lost_seconds += max(seconds - call.busy_seconds, 0.0)
        else:
            self._report_suspects(seconds)

    def _report_suspects(self, seconds: float) -> None:
        calls = [call for call in self._calls if call.name]
        suspects = [call for call in calls if call.is_threaded] or calls
        names = sorted({call.name for call in suspects})
        for call in suspects:
            call.is_suspect |= len(names) == 1
        if suspects:
            message = (
                "the event loop did not run for {seconds:.0f} s. Unless the process was paused or "
                "other code blocked it, look in {steps}: {fix}"
            )
            emit(
                logger,
                logging.WARNING,
                "loop-stalled",
                message,
                seconds=seconds,
                steps=" or ".join(names),
                fix=BLOCKING_FIX,
            )


class MonitoredCall:
    """The part that one call of a step or compensation has had in stalls.

    Attributes:
        name: Its name in messages. Empty if it runs no application code.
        busy_seconds: Its time on the event loop since the last tick.
        lost_seconds: Its time in stalls that steps have caused, apart from its own busy time.
        has_blocked: It has caused a stall.
        is_suspect: Its step was the only suspect in a stall.
    """

    def __init__(self, monitor: StallMonitor, name: str, *, is_threaded: bool) -> None:
        self._monitor = monitor
        self.name = name
        self.is_threaded = is_threaded
        self.busy_seconds = 0.0
        self.lost_seconds = 0.0
        self.has_blocked = False
        self.is_suspect = False

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self._monitor.remove(self)

    @property
    def is_victim(self) -> bool:
        """True if it was delayed by a stall, and is not known to have caused one."""
        return self.lost_seconds > 0 and not self.has_blocked

    def measure(self, coroutine: Coroutine[Any, Any, bytes]) -> Awaitable[bytes]:
        """Return an awaitable that runs the call's coroutine and counts its busy time."""
        if self.is_threaded or not self.name:
            return coroutine
        return _MeasuredCoroutine(coroutine, self)

    def read_lost_seconds(self) -> float:
        """Return `lost_seconds`, including a stall that has just ended."""
        self._monitor.check()
        return self.lost_seconds


class _MeasuredCoroutine(Generator[Any, Any, bytes]):
    def __init__(self, coroutine: Coroutine[Any, Any, bytes], call: MonitoredCall) -> None:
        self._coroutine = coroutine
        self._call = call

    def __await__(self) -> Generator[Any, Any, bytes]:
        return self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)  # debuggers follow `cr_await`

    def send(self, value: Any = None) -> Any:
        started_at = perf_counter()
        try:
            return self._coroutine.send(value)
        finally:
            self._call.busy_seconds += perf_counter() - started_at

    # The inherited methods would add their frames to the step's tracebacks.
    __next__ = send

    def close(self) -> None:
        self._coroutine.close()

    def throw(self, *error: Any) -> Any:
        started_at = perf_counter()
        try:
            return self._coroutine.throw(*error)
        finally:
            del error  # its traceback has this frame, which would form a reference cycle
            self._call.busy_seconds += perf_counter() - started_at
