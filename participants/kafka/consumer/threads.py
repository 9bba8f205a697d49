"""The threads of synchronous handlers.

Like those of a web server, they outlast a call, so that Django's `CONN_MAX_AGE` applies. They are
daemons, so a handler that never returns does not keep its process from exiting.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from queue import SimpleQueue

from syncpoint.coordinator.errors import TransactionAborted
from syncpoint.coordinator.runtime.django_connections import close_connections, recycle_connections

THREAD_NAME = "syncpoint handler"

_JobQueue = SimpleQueue[Callable[[], None] | None]
"""The jobs of one thread. None ends it."""


class HandlerThreads:
    """A pool with as many threads as it has had concurrent calls. Used on one event loop."""

    def __init__(self) -> None:
        self._idle: list[_JobQueue] = []

    async def run[T](self, call: Callable[[], T]) -> T:
        """Run a call in a thread. After a cancellation, that thread ends when the call does."""
        loop = asyncio.get_running_loop()
        context = copy_context()
        result: Future[T] = Future()
        finished = asyncio.Event()

        def job() -> None:
            recycle_connections()
            try:
                result.set_result(context.run(call))
            except BaseException as error:
                result.set_exception(error)
            recycle_connections()
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(finished.set)

        jobs = self._idle.pop() if self._idle else _start_thread()
        jobs.put(job)
        try:
            await finished.wait()
        except BaseException:
            jobs.put(None)
            raise
        self._idle.append(jobs)
        if (error := result.exception()) is not None:  # `result` would ignore one that is false
            raise error
        return result.result()

    def release_idle(self) -> None:
        """End the threads that have no call."""
        while self._idle:
            self._idle.pop().put(None)


def _start_thread() -> _JobQueue:
    jobs: _JobQueue = SimpleQueue()
    try:
        threading.Thread(target=_serve, args=[jobs], name=THREAD_NAME, daemon=True).start()
    except RuntimeError as error:  # it must not use an attempt of the record
        raise TransactionAborted(f"the handler has no thread: {error}", retryable=True) from error
    return jobs


def _serve(jobs: _JobQueue) -> None:
    while job := jobs.get():
        job()
    close_connections()
