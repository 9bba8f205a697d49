"""A pytest plugin that ends the run at a test's timeout, and reports all asyncio tasks' stacks.

pytest-timeout prints the stacks of threads, which for a hung coroutine show only the idle loop.
It also continues the run. If a shared server hangs, every later test then times out too, and CI
kills the run before pytest prints any report.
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
from pytest_timeout import Settings

REPEAT_SECONDS = 10
_HAS_EXPIRED = pytest.StashKey[bool]()
_SETTINGS = pytest.StashKey[Settings]()


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_timeout_set_timer(
    item: pytest.Item, settings: Settings
) -> Generator[None, object, object]:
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
        item.stash[_SETTINGS] = settings
        signal.signal(signal.SIGALRM, handler)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Stop repeating the timeout when the phase ends, so that it cannot interrupt the report."""
    try:
        return (yield)
    finally:
        if item.stash.get(_HAS_EXPIRED, False):
            signal.setitimer(signal.ITIMER_REAL, 0)


pytest_runtest_setup = pytest_runtest_call


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Restart the timer, which pytest-timeout cancels when a test fails."""
    if _SETTINGS in item.stash and signal.getsignal(signal.SIGALRM) is signal.SIG_DFL:
        item.ihook.pytest_timeout_set_timer(item=item, settings=item.stash[_SETTINGS])
    return (yield from pytest_runtest_call(item))


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Name a failed test immediately, in case the run is killed before its summary."""
    if report.failed:
        print(f"\nFailure in the {report.when} of {report.nodeid}", flush=True)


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
