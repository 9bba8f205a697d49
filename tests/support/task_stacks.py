"""A pytest plugin that adds the stacks of all asyncio tasks to the report of a test's timeout.

pytest-timeout prints the stacks of threads, which for a hung coroutine show only the idle loop.
A timeout also ends the run. If a shared server hangs, each later test would take as long, and CI
would kill the run before pytest prints any report.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import signal
import traceback
from collections.abc import Generator, Iterator
from types import FrameType

import pytest

REPEAT_SECONDS = 10
_HAS_EXPIRED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_timeout_set_timer(item: pytest.Item) -> Generator[None, object, object]:
    """Wrap pytest-timeout's signal handler, since the teardown cancels the tasks."""
    before = signal.getsignal(signal.SIGALRM)
    result = yield
    fail_test = signal.getsignal(signal.SIGALRM)

    def handler(number: int, frame: FrameType | None) -> None:
        __tracebackhide__ = True
        try:
            if _HAS_EXPIRED not in item.stash and (stacks := format_tasks()):
                item.add_report_section("at the timeout", "asyncio tasks", stacks)
        finally:
            item.stash[_HAS_EXPIRED] = True
            item.session.shouldfail = f"stopping after the timeout of {item.nodeid}"
            # asyncio only logs the failure if it is raised in a callback or a background task.
            signal.setitimer(signal.ITIMER_REAL, REPEAT_SECONDS)
            fail_test(number, frame)

    if fail_test is not before and callable(fail_test):
        signal.signal(signal.SIGALRM, handler)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    """Stop repeating the timeout when the phase ends, so that it cannot interrupt the report."""
    try:
        return (yield)
    finally:
        if item.stash.get(_HAS_EXPIRED, False):
            signal.setitimer(signal.ITIMER_REAL, 0)


pytest_runtest_setup = pytest_runtest_teardown = pytest_runtest_call


def format_tasks() -> str:
    """Return the chain of awaits of each unfinished task, on the event loops of all threads."""
    # `all_tasks` needs a loop, and the garbage collector knows the loops of other threads.
    gc.unfreeze()
    loops = [each for each in gc.get_objects() if issubclass(type(each), asyncio.AbstractEventLoop)]
    tasks = [task for loop in loops for task in asyncio.all_tasks(loop)]
    return "\n".join(map(_format_task, sorted(tasks, key=asyncio.Task.get_name)))


def _format_task(task: asyncio.Task[object]) -> str:
    frames = ((frame, frame.f_lineno) for frame in _awaiting_frames(task.get_coro()))
    stack = "".join(traceback.StackSummary.extract(frames).format())
    return f"Task {task.get_name()!r} (most recent call last):\n{stack}"


def _awaiting_frames(awaitable: object) -> Iterator[FrameType]:
    """Yield the frames of a chain of awaits. `Task.get_stack` returns only the outermost one."""
    while awaitable is not None:
        if inspect.iscoroutine(awaitable):
            frame, awaitable = awaitable.cr_frame, awaitable.cr_await
        elif inspect.isasyncgen(awaitable):
            frame, awaitable = awaitable.ag_frame, awaitable.ag_await
        elif inspect.isgenerator(awaitable):
            frame, awaitable = awaitable.gi_frame, awaitable.gi_yieldfrom
        else:  # the objects that `anext` and `__await__` return do not expose their coroutine
            frame, awaitable = None, next(filter(_is_resumable, gc.get_referents(awaitable)), None)
        if frame is not None:
            yield frame


def _is_resumable(value: object) -> bool:
    return inspect.iscoroutine(value) or inspect.isasyncgen(value) or inspect.isgenerator(value)
