"""Hold a step back until the threads of its attempts have ended, and report such a wait.

A thread cannot be stopped, and work that it did after its step's compensation would remain. The
wait has no time limit. Like a wait for rows, it needs no capacity and delays no shutdown.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from ..core.events import CallStep, RowsAwaited
from ..core.model import THREAD_WAIT
from ..log_records import log_saga
from .concurrency.attempt_threads import find_job
from .row_waits import NOTE_AFTER_SECONDS, NOTE_INTERVAL, RowWaits, noting

if TYPE_CHECKING:
    from .driver import SagaDriver


async def wait_for_threads(
    row_waits: RowWaits, driver: SagaDriver, call: CallStep, note: Callable[[], None]
) -> None:
    """Wait in the task of `call` until its step has no thread. `note` records a long wait."""
    task = asyncio.current_task()
    assert task is not None
    row_waits.tasks.add(task)
    try:
        driver.update_idle()
        with noting(partial(_report, driver, call, task, note), NOTE_AFTER_SECONDS, NOTE_INTERVAL):
            while (job := find_job(driver.run, call.started.step)) is not None:
                await _wait_for_job(job)
    finally:
        row_waits.tasks.discard(task)


def watch_stopped_call(
    row_waits: RowWaits, driver: SagaDriver, call: CallStep, task: asyncio.Task[None]
) -> None:
    """Report the wait for a synchronous call that is no longer wanted, until its task ends."""

    def note() -> None:
        row_waits.tasks.add(task)
        record_wait(driver, call)

    report = partial(_report, driver, call, task, note)
    stack = ExitStack()
    stack.callback(row_waits.tasks.discard, task)
    stack.enter_context(noting(report, NOTE_AFTER_SECONDS, NOTE_INTERVAL))
    task.add_done_callback(lambda _: stack.close())


def record_wait(driver: SagaDriver, call: CallStep) -> None:
    """Record that a call which has been made waits for a thread."""
    driver.post(RowsAwaited(call.started.step, call.operation, THREAD_WAIT))


def _report(
    driver: SagaDriver, call: CallStep, task: asyncio.Task[Any], note: Callable[[], None]
) -> None:
    if task.done() or task.cancelling():  # the operation may have ended
        return
    message = (
        "it waits for a thread of {step}, which still runs after a timeout or a cancellation. If "
        "the thread hangs, restart this process, and set timeouts on the calls in the step"
    )
    step = call.started.name
    log_saga(logging.WARNING, "thread-running", driver.saga_id, driver.run, message, step=step)
    note()


async def _wait_for_job(job: Future[Any]) -> None:
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()

    def wake(_: object) -> None:
        with suppress(RuntimeError):  # the thread has outlived the loop
            loop.call_soon_threadsafe(ended.set)

    job.add_done_callback(wake)
    await ended.wait()
