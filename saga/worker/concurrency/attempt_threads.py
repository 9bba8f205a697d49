"""Track the threads that work for a step, because they outlive a timeout or a cancellation.

A *job* is the call of a synchronous step, or a call that a coroutine passes to another thread. The
jobs are kept for the whole process, since a saga may continue in a new driver or coordinator.

asyncio has no hook for such calls, so `run_in_executor` is wrapped on the loop that runs steps.
That covers `asyncio.to_thread` and asgiref's `sync_to_async`. AnyIO has threads of its own. The
wrappers pass on every call from outside a step, and stay, since coordinators may share a loop.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial
from importlib import import_module
from inspect import iscoroutinefunction
from typing import Any

from syncpoint.coordinator.model import RunId

from ...core.model import StepId
from .thread_pool import StepThread

BACKGROUND_SECONDS = 600.0
"""How long a failed attempt's job is waited for if nothing has cancelled the call.

It may be the step's own work, as in `asyncio.gather`, or the endless job of a client library.
"""

_attempt: ContextVar[AttemptThreads | None] = ContextVar("syncpoint_threads", default=None)


class AttemptThreads:
    """The jobs of the attempt that runs in the current task, and in the tasks that it creates."""

    def __init__(self, run: RunId, step: StepId) -> None:
        self.is_open = True
        self._run = run
        self._step = step
        self._results: dict[Future[Any], asyncio.Future[Any]] = {}
        """The awaitable of each unfinished call to another thread."""
        _attempt.set(self)
        if "anyio" in sys.modules:
            _watch_anyio()

    def add(self, job: Future[Any]) -> None:
        """Make later calls of the step and of its compensation wait for a job."""
        table, lock = _get_table(os.getpid())
        with lock:
            table.setdefault(self._run, {})[job] = self._step
        job.add_done_callback(partial(_forget, self._run))

    def add_executor_job(self, job: Future[Any], result: asyncio.Future[Any]) -> None:
        """Add a job that must no longer start once its `result` is cancelled."""

        def end(_: object) -> None:
            del self._results[job]
            job.cancel()

        self.add(job)
        self._results[job] = result
        result.add_done_callback(end)

    def close(self, thread: StepThread | None, *, has_returned: bool) -> None:
        """End the attempt. `thread` is that of a synchronous function."""
        self.is_open = False
        for job, result in self._results.items():
            if result.done():
                continue
            if has_returned:  # left in the background on purpose
                _forget(self._run, job)
            else:
                self._limit_wait(job, result)
        if thread is not None and thread.job is not None and not thread.job.done():
            self.add(thread.job)

    def _limit_wait(self, job: Future[Any], result: asyncio.Future[Any]) -> None:
        # A substitute, because a wait that has begun ends only with its future.
        substitute: Future[None] = Future()
        self.add(substitute)
        _forget(self._run, job)
        job.add_done_callback(lambda _: substitute.cancel())
        timer = result.get_loop().call_later(BACKGROUND_SECONDS, substitute.cancel)
        result.add_done_callback(lambda _: timer.cancel())


def has_jobs(run: RunId) -> bool:
    """Return whether a thread of this process works for a saga."""
    table, _ = _get_table(os.getpid())
    return run in table


def find_job(run: RunId, step: StepId) -> Future[Any] | None:
    """Return an unfinished job of a step or of its compensation."""
    table, lock = _get_table(os.getpid())
    if run not in table:
        return None
    with lock:
        jobs = table.get(run, {})
        return next((job for job, owner in jobs.items() if owner == step and not job.done()), None)


def _forget(run: RunId, job: Future[Any]) -> None:
    table, lock = _get_table(os.getpid())
    with lock:
        jobs = table.get(run, {})
        jobs.pop(job, None)
        if not jobs:
            table.pop(run, None)


@cache
def _get_table(pid: int) -> tuple[dict[RunId, dict[Future[Any], StepId]], threading.Lock]:
    """Return a process's jobs and their lock. A forked child has none of its parent's threads."""
    return {}, threading.Lock()


def _run_job[T](job: Future[None], function: Callable[..., T], *args: object) -> T | None:
    if not job.set_running_or_notify_cancel():
        return None
    try:
        return function(*args)
    finally:
        job.set_result(None)


class _RecordingExecutor(Executor):
    """Reveals the future of a call and leaves its function alone, which may have to be pickled."""

    job: Future[Any]

    def __init__(self, executor: Executor) -> None:
        self._executor = executor

    def submit[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        self.job = self._executor.submit(function, *args, **kwargs)
        return self.job


def watch_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Track the calls that steps pass to the executors of a loop. Idempotent."""
    original = loop.run_in_executor
    if getattr(original, "func", None) is not _run_in_executor:
        with suppress(AttributeError):  # the loop is an extension type without attributes
            loop.run_in_executor = partial(_run_in_executor, original)  # type: ignore[method-assign, assignment]


def _has_no_effect(func: Callable[..., Any]) -> bool:
    """Return True for a name lookup, and for a coroutine function, which the loop may reject."""
    return func is socket.getaddrinfo or func is socket.getnameinfo or iscoroutinefunction(func)


def _run_in_executor(
    original: Callable[..., asyncio.Future[Any]],
    executor: Executor | None,
    func: Callable[..., Any],
    *args: object,
) -> asyncio.Future[Any]:
    attempt = _attempt.get()
    if attempt is None or not attempt.is_open or _has_no_effect(func):
        return original(executor, func, *args)
    job: Future[Any]
    if executor is None:
        job = Future()
        result = original(None, _run_job, job, func, *args)
    else:
        recorder = _RecordingExecutor(executor)
        result = original(recorder, func, *args)
        job = recorder.job
    attempt.add_executor_job(job, result)
    return result


@cache
def _watch_anyio() -> None:
    """Wrap AnyIO's backend, because applications import `to_thread.run_sync` by name."""
    try:
        backend = import_module("anyio._backends._asyncio").AsyncIOBackend
        original = backend.run_sync_in_worker_thread
    except ImportError, AttributeError:  # before AnyIO 4
        return

    async def run_sync(func: Callable[..., Any], args: tuple[Any, ...], **options: Any) -> Any:
        attempt = _attempt.get()
        if attempt is None or not attempt.is_open:
            return await original(func, args, **options)
        job: Future[None] = Future()
        result = asyncio.get_running_loop().create_future()
        attempt.add_executor_job(job, result)
        try:
            return await original(_run_job, (job, func, *args), **options)
        finally:
            job.cancel()
            result.cancel()

    backend.run_sync_in_worker_thread = staticmethod(run_sync)
