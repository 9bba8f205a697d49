"""Event loops with a deterministic virtual clock.

`pytestmark = virtual_clock`, or `@virtual_clock` on one test, runs asynchronous tests and their
fixtures on a `VirtualClockLoop`. Synchronous tests are not affected.
"""

from __future__ import annotations

import asyncio
import functools
import importlib
import itertools
import secrets
import selectors
import sys
import threading
import time
import uuid
from collections.abc import Callable, Coroutine
from types import ModuleType
from typing import Any

import anyio.to_thread
import pytest
from uuid_utils import uuid7

from tests.support.waiting import PATIENCE

virtual_clock = pytest.mark.virtual_clock

_PASSIVE_THREADS = ("syncpoint watch", "asyncio_", "AnyIO worker")
"""The watchdog, and the thread pools of asyncio and AnyIO, whose jobs are counted instead."""

_run_in_anyio_thread = anyio.to_thread.run_sync

_THREAD_POLL_SECONDS = 0.005

_LAZY_MODULES = ("log.memory", "log.sqlite", "members.memory", "members.files", "members.kv")
"""Imported in advance: a module that is first imported during a test keeps the real clock."""


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer, and which fails on a deadlock."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.idle_seconds = 0.0
        super().__init__(_TimeSkippingSelector(self))

    def time(self) -> float:
        return self.now

    def skip(self, seconds: float) -> None:
        self.now += seconds

    def has_outside_work(self) -> bool:
        """Return whether something other than a timer may wake a task."""
        return False


class _TimeSkippingSelector(selectors.SelectSelector):
    def __init__(self, loop: VirtualLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> Any:
        # Read first: a thread that has ended by now has already written to the wakeup socket.
        must_wait = timeout != 0 and self._loop.has_outside_work()
        if must_wait:
            timeout = min(timeout or _THREAD_POLL_SECONDS, _THREAD_POLL_SECONDS)
        if events := super().select(timeout if must_wait else 0):
            return events
        if timeout is None:
            raise AssertionError("deadlock: every task is waiting and no timer is set")
        before = self._loop.now
        self._loop.skip(timeout)
        self._loop.idle_seconds += self._loop.now - before
        return []


class VirtualClockLoop(VirtualLoop):
    """A virtual loop whose clock also drives `time.time`, `time.monotonic` and transaction ids.

    These are replaced in the test's module and in the imported modules of Syncpoint.

    While a socket is registered, an executor job runs, or a thread that the test started is alive
    (a synchronous step, the SQLite writer), the clock advances no faster than real time. A short
    timeout can still race with such work: use `hold_clock_until` or `advance_clock`.
    """

    def __init__(self, test_module: ModuleType | None = None) -> None:
        super().__init__()
        self._earlier_threads = set(threading.enumerate())
        self._jobs: set[asyncio.Future[Any]] = set()
        self._anyio_jobs = 0
        self._patches = pytest.MonkeyPatch()
        self._patches.setattr(anyio.to_thread, "run_sync", self._run_anyio_job)
        for name in _LAZY_MODULES:
            importlib.import_module(f"syncpoint.coordinator.{name}")
        clock = _TimeModule(self)
        replacements = [
            ("time", time, clock),
            ("monotonic", time.monotonic, clock.monotonic),
            ("uuid7", uuid7, clock.uuid7),
        ]
        for module in filter(None, [test_module, *_product_modules(len(sys.modules))]):
            for name, real, replacement in replacements:
                if name in vars(module) and _is_clock(vars(module)[name], real):
                    self._patches.setattr(module, name, replacement)

    def skip(self, seconds: float) -> None:
        """Also reach the timers that asyncio treats as due, so that none fires before its time."""
        self.now += seconds
        horizon = self.now + self._clock_resolution
        self.now = max([self.now, *(t.when() for t in self._scheduled if t.when() < horizon)])

    def has_outside_work(self) -> bool:
        threads = set(threading.enumerate()) - self._earlier_threads
        return (
            bool(self._jobs or self._anyio_jobs)
            or len(self._selector.get_map()) > 1  # the loop has a wakeup socket of its own
            or any(not thread.name.startswith(_PASSIVE_THREADS) for thread in threads)
        )

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        job = super().run_in_executor(executor, func, *args)
        self._jobs.add(job)
        job.add_done_callback(self._jobs.discard)
        return job

    async def _run_anyio_job(self, *args: Any, **options: Any) -> Any:
        """Count a job of AnyIO, which may run in a thread that is older than this loop."""
        self._anyio_jobs += 1
        try:
            return await _run_in_anyio_thread(*args, **options)
        finally:
            self._anyio_jobs -= 1

    def close(self) -> None:
        self._patches.undo()
        super().close()


def _is_clock(value: object, real: object) -> bool:
    """Accept the clock of an earlier loop too, which a test's `monkeypatch` may have restored."""
    return value is real or isinstance(getattr(value, "__self__", value), _TimeModule)


@functools.lru_cache(maxsize=1)
def _product_modules(_module_count: int) -> list[ModuleType]:
    """Return Syncpoint's imported modules. The argument invalidates the cache."""
    return [module for name, module in sys.modules.copy().items() if name.startswith("syncpoint.")]


class _TimeModule:
    """The `time` module on a loop's clock. A reference that outlives the loop reads real time."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop
        self._epoch = time.time() - loop.now
        self._sequence = itertools.count()

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)

    def monotonic(self) -> float:
        return time.monotonic() if self._loop.is_closed() else self._loop.now

    def time(self) -> float:
        return time.time() if self._loop.is_closed() else self._epoch + self._loop.now

    def thread_time(self) -> float:
        """Return the time that the loop has not spent waiting: that of `advance_clock`."""
        loop = self._loop
        return time.thread_time() if loop.is_closed() else loop.now - loop.idle_seconds

    def time_ns(self) -> int:
        return int(self.time() * 1e9)

    def uuid7(self, *args: Any, **options: Any) -> Any:
        if args or options:
            return uuid7(*args, **options)
        prefix = int(self.time() * 1000) << 80 | 7 << 76 | 2 << 62
        return uuid.UUID(int=prefix | next(self._sequence) << 32 | secrets.randbits(32))


def advance_clock(seconds: float) -> None:
    """Move the running virtual loop's clock without running a timer, as a blocking call does."""
    asyncio.get_running_loop().now += seconds


async def hold_clock_until(condition: Callable[[], object]) -> None:
    """Run the virtual loop without advancing its clock, until a thread makes a condition true."""
    deadline = time.monotonic() + PATIENCE
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"the condition is still false after {PATIENCE:g} s")
        await asyncio.sleep(0)


def pytest_asyncio_loop_factories(
    item: pytest.Function,
) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Choose the loop of an asynchronous test. A hook of pytest-asyncio."""
    if item.get_closest_marker("virtual_clock"):
        return {"virtual": functools.partial(VirtualClockLoop, item.module)}
    return {"asyncio": asyncio.new_event_loop}


def virtual(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run a coroutine function as a test on a loop of its own with a virtual clock."""

    @functools.wraps(test)
    def run(*args: Any, **options: Any) -> None:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(test(*args, **options))

    return run
