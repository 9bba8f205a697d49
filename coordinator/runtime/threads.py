"""Bridge from threads to an event loop, on which the synchronous API is built."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from typing import Any, TypeVar

from syncpoint.coordinator.errors import ConfigurationError

_T = TypeVar("_T")

STILL_SECONDS = 30.0
_SOON_SECONDS = 1.0


class LoopStandsStill(ConfigurationError):
    """An event loop was unresponsive for too long. The coroutine's progress is unknown."""


def run_on(
    loop: asyncio.AbstractEventLoop,
    coroutine: Coroutine[Any, Any, _T],
    seconds: float = STILL_SECONDS,
) -> _T:
    """Run a coroutine on another thread's event loop, and return its result or raise its error.

    The coroutine sees the caller's context variables. It is cancelled if the waiting thread is
    interrupted, for example by Ctrl-C.

    Raises:
        RuntimeError: The loop is closed.
        EventLoopBlocked: The loop ran no callback for `seconds`.
    """
    if loop.is_closed():
        coroutine.close()
        raise RuntimeError("the event loop is closed")
    future = asyncio.run_coroutine_threadsafe(coroutine, loop)
    try:
        return _result(future, loop, seconds)
    except BaseException:
        future.cancel()
        raise


def _result(future: Future[_T], loop: asyncio.AbstractEventLoop, seconds: float) -> _T:
    with suppress(TimeoutError):  # if the coroutine raised it, it is raised again below
        return future.result(_SOON_SECONDS)
    while not future.done():
        responded = threading.Event()
        loop.call_soon_threadsafe(responded.set)
        wait([future], seconds)
        if not (future.done() or responded.is_set()):
            raise LoopStandsStill(
                f"the event loop has been blocked for {seconds:.1f} s, perhaps because it waits "
                "for this thread: wait for threads with `await asyncio.to_thread(...)`, never "
                "with `.result()` or `.join()` in a coroutine"
            )
    return future.result()


class _Executor(ThreadPoolExecutor):
    """Executor that still works after the main thread has ended, when Python's rejects all work.

    It then runs each call inline, which blocks the loop. Otherwise DNS lookups would fail.
    """

    def submit(self, fn: Callable[..., _T], /, *args: Any, **kwargs: Any) -> Future[_T]:
        try:
            return super().submit(fn, *args, **kwargs)
        except RuntimeError:
            future: Future[_T] = Future()
            try:
                future.set_result(fn(*args, **kwargs))
            except Exception as error:
                future.set_exception(error)
            return future


class LoopThread:
    """An event loop that runs in its own daemon thread from construction until `stop`."""

    def __init__(self, name: str) -> None:
        self.loop = asyncio.new_event_loop()
        self.loop.set_default_executor(_Executor(thread_name_prefix=name))
        self._thread = threading.Thread(target=self.loop.run_forever, name=name, daemon=True)
        self._thread.start()

    def run(self, coroutine: Coroutine[Any, Any, _T]) -> _T:
        return run_on(self.loop, coroutine)

    def stop(self) -> None:
        """Stop the loop after the callbacks that are ready, and join its thread."""
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()
