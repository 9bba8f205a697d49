"""The threads in which synchronous steps and saga functions run.

Steps and saga functions each have their own limit, of the same size. A step waits for a free slot.
A saga function keeps its thread while it waits, until another function needs it: then the
longest-waiting one is evicted, and is replayed when it has to continue. A step that waits for
another saga keeps its thread but frees its slot, which that saga may need.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, NoReturn, Protocol, TypeVar

from syncpoint.coordinator.runtime.logs import log_event, retry_level
from syncpoint.coordinator.runtime.shortage import is_short

logger = logging.getLogger("syncpoint.sagas")

PATIENCE_SECONDS = 1.0
"""If no step ends for this long while others queue, they may be deadlocked, so one more starts.

The timeout doubles until a step has ended.
"""
PATIENCE_SECONDS_MOST = 60.0
PAUSE_SECONDS = 0.05
"""Seconds before retrying after the system refused to create a thread. It doubles."""
PAUSE_SECONDS_MOST = 1.0

_T = TypeVar("_T")


class Holder(Protocol):
    """A saga function that occupies a thread."""

    def put_aside(self) -> None:
        """Release the thread."""


class Threads:
    """Limits the threads of synchronous steps and saga functions. Used on one event loop."""

    def __init__(self, limit: int) -> None:
        self._most = limit
        self._functions: dict[Holder, None] = {}
        """In least recently used order."""
        self._at_work = 0
        self._line: deque[asyncio.Future[None]] = deque()
        self._patience = PATIENCE_SECONDS
        self._alarm: asyncio.TimerHandle | None = None

    # For saga functions.

    def hold(self, function: Holder) -> None:
        """Reserve a thread for a function about to run, evicting the least recently used."""
        self._functions.pop(function, None)
        while len(self._functions) >= self._most:
            next(iter(self._functions)).put_aside()
        self._functions[function] = None

    def release(self, function: Holder) -> None:
        """Release the reservation of a function whose thread has ended."""
        self._functions.pop(function, None)

    def put_all_aside(self) -> None:
        """Evict all waiting functions, because the system cannot create more threads."""
        for function in list(self._functions):
            function.put_aside()

    # For steps.

    async def one(self) -> Worker:
        """Wait for a slot and return a new thread for one call of a step."""
        await self._acquire()
        loop, delay, failures = asyncio.get_running_loop(), PAUSE_SECONDS, 0
        try:
            while True:
                try:
                    return Worker(loop, self._acquire, self._ended)
                except (RuntimeError, MemoryError) as error:
                    if not is_short(error):
                        raise
                    failures += 1
                    say_short(failures, "a step waits", error)
                self.put_all_aside()
                await asyncio.sleep(delay)
                delay = min(delay * 2, PAUSE_SECONDS_MOST)
        except BaseException:
            self._ended()
            raise

    async def _acquire(self, *, first: bool = False) -> None:
        """Take a slot; `first` is for a step that already has a thread, so that it ends soon."""
        if self._at_work < self._most and not self._line:
            self._at_work += 1
            return
        waiter = asyncio.get_running_loop().create_future()
        (self._line.appendleft if first else self._line.append)(waiter)
        if self._alarm is None:
            self._watch()
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():
                self._ended()
            raise

    def _ended(self) -> None:
        self._patience = PATIENCE_SECONDS
        if not self._let_one_in():
            self._at_work -= 1
        self._watch()

    def _let_one_in(self) -> bool:
        while self._line:
            waiter = self._line.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return True
        return False

    def _watch(self) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None
        if self._line:
            loop = asyncio.get_running_loop()
            self._alarm = loop.call_later(self._patience, self._one_more)

    def _one_more(self) -> None:
        self._patience = min(self._patience * 2, PATIENCE_SECONDS_MOST)
        self._at_work += self._let_one_in()
        self._watch()


class Worker:
    """A thread for one call of a step. The constructor raises if the system refuses a thread.

    It starts with a slot. `acquire` takes a slot and `release` frees one, both on `loop`.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        acquire: Callable[..., Awaitable[None]],
        release: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._acquire = acquire
        self._release = release
        self._has_slot = True
        self._has_ended = False
        self._waits = 0
        self._wanted: SimpleQueue[Callable[[], object]] = SimpleQueue()
        threading.Thread(target=self._work, name="syncpoint step", daemon=True).start()

    async def call(self, function: Callable[[], _T]) -> _T:
        """Run a synchronous function in the thread and return its result. Call this only once.

        Cancellation ends the wait, but the thread keeps running because it cannot be stopped.
        """
        future: asyncio.Future[Callable[[], _T]] = self._loop.create_future()
        context = copy_context()

        def end(outcome: Callable[[], _T]) -> None:
            if not future.done():
                future.set_result(outcome)

        def run() -> None:
            try:
                outcome: Callable[[], _T] = partial(_return, context.run(function))
            except BaseException as error:
                outcome = partial(_raise, error)
            self._tell(end, outcome)

        self._wanted.put(run)
        return (await future)()

    @asynccontextmanager
    async def without_slot(self) -> AsyncIterator[None]:
        """Free the slot while the thread waits in this block, and queue for one afterwards.

        Blocks may overlap, and may run on the event loop of another coordinator.
        """
        self._tell(self._begin_wait)
        try:
            yield
        finally:
            if not self._loop.is_closed():
                resumed = asyncio.run_coroutine_threadsafe(self._end_wait(), self._loop)
                await asyncio.shield(asyncio.wrap_future(resumed))

    def _begin_wait(self) -> None:
        self._waits += 1
        self._free_slot()

    async def _end_wait(self) -> None:
        self._waits -= 1
        if self._needs_slot():
            await self._acquire(first=True)
            if self._needs_slot():
                self._has_slot = True
            else:
                self._release()

    def _needs_slot(self) -> bool:
        return not (self._has_slot or self._waits or self._has_ended)

    def _free_slot(self) -> None:
        if self._has_slot:
            self._has_slot = False
            self._release()

    def _ended(self) -> None:
        self._has_ended = True
        self._free_slot()

    def dismiss(self) -> None:
        """End the thread, after its call if one is running."""
        self._wanted.put(lambda: None)

    def _work(self) -> None:
        self._wanted.get()()
        self._tell(self._ended)

    def _tell(self, call: Callable[..., None], *args: Any) -> None:
        with suppress(RuntimeError):  # the loop is closed, so nothing waits for this
            self._loop.call_soon_threadsafe(call, *args)


def say_short(failures: int, subject: str, error: BaseException) -> None:
    """Log a resource shortage, at a level that depends on the number of failures."""
    reason = str(error) or type(error).__name__
    message = "%s because this process is short of resources: %s"
    log_event(logger, retry_level(failures), "short", message, subject, reason, error=reason)


def _return(value: _T) -> _T:
    return value


def _raise(error: BaseException) -> NoReturn:
    raise error
