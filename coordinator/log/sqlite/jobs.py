"""Jobs for the SQLite writer thread, and delivery of their results."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from syncpoint.coordinator.errors import LogFull, LogUnavailable
from syncpoint.coordinator.log.rows import Insertion
from syncpoint.coordinator.log.sqlite.batched_writes import Rows
from syncpoint.coordinator.log.sqlite.store import Store

Work = Insertion | Callable[[Store], object] | None
"""A proposal, a function of the store, or None to open the file."""


class Job(msgspec.Struct, frozen=True):
    """An operation and the future of its caller.

    Attributes:
        writes: True if the operation needs a write transaction.
        convert: Converts the outcome to the future's result, on the future's event loop.
    """

    future: asyncio.Future[Any]
    work: Work
    writes: bool
    read: Callable[[Any], Any] | None = None


class Batch(msgspec.Struct, frozen=True):
    """Jobs that share one SQLite transaction.

    Attributes:
        rows: Multi-row statements for all jobs, if they can be combined.
        on_done: Called on `loop` with one outcome per job.
    """

    loop: asyncio.AbstractEventLoop
    jobs: Sequence[Job]
    rows: Rows | None
    answered: Callable[[Batch, Sequence[object]], None]


class Failed(msgspec.Struct, frozen=True):
    """The outcome of a job that raised."""

    error: Exception


def unavailable(reason: str, cause: BaseException | None) -> Failed:
    """Build a failure with a new `LogUnavailable`, because each caller adds a traceback to it."""
    return _failed(LogUnavailable(reason), cause)


def full(reason: str, cause: BaseException, *, nothing_written: bool) -> Failed:
    """Build a failure with a new `LogFull`."""
    error = LogFull(reason)
    error.nothing_written = nothing_written
    return _failed(error, cause)


def _failed(error: Exception, cause: BaseException | None) -> Failed:
    error.__cause__ = cause
    return Failed(error)


def refused(error: Exception) -> asyncio.Future[Any]:
    """Return a future that has failed with `error`, for a request that is never queued."""
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    future.set_exception(error)
    return future


def deliver(batch: Batch, outcomes: Sequence[object]) -> None:
    """Pass a batch's outcomes from the writer thread to the batch's event loop."""
    with contextlib.suppress(RuntimeError):  # the loop is closed, so no caller is waiting
        batch.loop.call_soon_threadsafe(batch.answered, batch, outcomes)


def settle(job: Job, outcome: object) -> None:
    """Set the result or exception of a job's future. Must be called on its event loop."""
    future = job.future
    if future.done():
        return  # its caller was cancelled
    if isinstance(outcome, Failed):
        future.set_exception(outcome.error)
        return
    try:
        future.set_result(outcome if job.read is None else job.read(outcome))
    except Exception as error:
        future.set_exception(error)
