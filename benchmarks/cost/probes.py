"""The instruments inside the application's process: a stopwatch and a bytecode tracer."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any, NamedTuple
from unittest import mock

from tests.support.held_clock import clock_held

_HARNESS = ("benchmarks.", "tests.")
_WATCHDOG_THREAD = "syncpoint watch"
_DAY = 86_400


class Times(NamedTuple):
    elapsed: float
    cpu: float


class Stopwatch:
    """Measures an operation's seconds, with the CPU time of all threads."""

    def start(self) -> None:
        self._started = Times(time.perf_counter(), time.process_time())

    def stop(self) -> Times:
        elapsed, cpu = self._started
        return Times(time.perf_counter() - elapsed, time.process_time() - cpu)


class Trace(NamedTuple):
    """Counts by `module:function`."""

    bytecodes: Counter[str]
    calls: Counter[str]


class Tracer:
    """Counts the Python work of the calling thread, and of threads that start after construction.

    Those other threads stay traced after `stop`. Work that they finish late therefore counts
    toward the next operation, and is not lost.
    """

    def __init__(self) -> None:
        self._has_started = False
        # Unlike incrementing a counter, appending is atomic.
        self._bytecodes: list[str] = []
        self._calls: list[str] = []
        threading.settrace(self._trace_call)

    def start(self) -> None:
        gc.disable()  # a collection would run the finalizers of earlier operations
        self._has_started = True
        sys.settrace(self._trace_call)

    def stop(self) -> Trace:
        sys.settrace(None)
        return Trace(Counter(drain(self._bytecodes)), Counter(drain(self._calls)))

    def _trace_call(self, frame: FrameType, *_: object) -> Any:
        if not self._has_started or threading.current_thread().name == _WATCHDOG_THREAD:
            return None
        function = f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}"
        if function.startswith(_HARNESS):
            return None
        self._calls.append(function)
        frame.f_trace = partial(self._trace_opcode, function)
        frame.f_trace_lines = False
        frame.f_trace_opcodes = True
        return frame.f_trace

    def _trace_opcode(self, function: str, frame: FrameType, event: str, _: object) -> Any:
        if event == "opcode":
            self._bytecodes.append(function)
        return frame.f_trace


def drain(items: list[Any]) -> list[Any]:
    """Remove and return the items of a list to which other threads append."""
    taken = items[:]
    del items[: len(taken)]
    return taken


@contextmanager
def time_held() -> Iterator[None]:
    """Keep timers from firing and caches from expiring, so that a slow run does no extra work."""
    call_at = asyncio.BaseEventLoop.call_at

    def call_tomorrow(loop: asyncio.BaseEventLoop, when: float, *args: Any, **kwargs: Any) -> Any:
        return call_at(loop, when + _DAY, *args, **kwargs)

    with clock_held(), mock.patch.object(asyncio.BaseEventLoop, "call_at", call_tomorrow):
        yield
