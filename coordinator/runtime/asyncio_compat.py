"""All uses of asyncio's private names, and helpers that check those of any library before use.

Transactions need `running_loop` and the functions that `callers` imports. The rest serves the event
loop of saga functions, which calls `verify` first. The contract test is
`tests/unit/coordinator/runtime/test_asyncio_compat.py`.
"""

from __future__ import annotations

import asyncio
import inspect
import platform
from collections.abc import Callable, Mapping
from types import CodeType, FrameType
from typing import Any

from ..errors import ConfigurationError


def class_uses(cls: type, name: str) -> bool:
    """Return True if the class has the attribute, or one of its methods refers to it.

    This finds instance attributes without creating an instance, which could have side effects.
    """
    if hasattr(cls, name):
        return True
    members = (member for base in cls.__mro__ for member in vars(base).values())
    methods = map(inspect.unwrap, filter(inspect.isfunction, members))
    return any(name in method.__code__.co_names for method in methods)


def require_names(library: str, version: str, present: Mapping[str, bool], fix: str) -> None:
    """Raise `ConfigurationError` that lists the names for which `present` is False, if any."""
    missing = [name for name, is_present in present.items() if not is_present]
    if missing:
        raise ConfigurationError(
            f"{library} {version} is not supported by this release of Syncpoint: it has removed or "
            f"changed {', '.join(missing)}. Fix: upgrade Syncpoint, or {fix}"
        )


running_loop: Callable[[], asyncio.AbstractEventLoop | None] = asyncio._get_running_loop
"""Return this thread's running event loop, or None. asyncio exports it despite the underscore."""


def verify() -> None:
    """Raise `ConfigurationError` if this Python lacks a private name that sagas need."""
    owners = {
        "asyncio._set_running_loop": asyncio,
        "asyncio.tasks._enter_task": asyncio.tasks,
        "asyncio.tasks._leave_task": asyncio.tasks,
        "asyncio.futures._set_result_unless_cancelled": asyncio.futures,
        "asyncio.Handle._run": asyncio.Handle,
        "asyncio.Task._log_traceback": asyncio.Task,
        "asyncio.Task._fut_waiter": asyncio.Task,
        "asyncio.Task._must_cancel": asyncio.Task,
        "asyncio.AbstractEventLoop._timer_handle_cancelled": asyncio.AbstractEventLoop,
    }
    require({name: hasattr(owner, name.rpartition(".")[2]) for name, owner in owners.items()})


def require(present: dict[str, bool]) -> None:
    """Raise `ConfigurationError` for the parts of asyncio for which `present` is False."""
    require_names("Python", platform.python_version(), present, "run sagas on an earlier Python")


def set_running_loop(loop: asyncio.AbstractEventLoop | None) -> None:
    """Make `loop` the running event loop of this thread."""
    asyncio._set_running_loop(loop)


def enter_task(loop: asyncio.AbstractEventLoop, task: asyncio.Task[Any]) -> None:
    """Make `task` the current task."""
    asyncio.tasks._enter_task(loop, task)


def leave_task(loop: asyncio.AbstractEventLoop, task: asyncio.Task[Any]) -> None:
    """Undo `enter_task`, so that another task can run in this thread."""
    asyncio.tasks._leave_task(loop, task)


def run_handle(handle: asyncio.Handle) -> None:
    """Call the handle's callback; an exception goes to the loop's exception handler."""
    handle._run()


def is_sleep_callback(callback: object) -> bool:
    """Return True if a timer with this callback belongs to `asyncio.sleep`, not to a timeout."""
    return callback is vars(asyncio.futures)["_set_result_unless_cancelled"]


def awaited_future(task: asyncio.Task[Any]) -> asyncio.Future[Any] | None:
    """Return the future at which the task is suspended, if any."""
    return task._fut_waiter  # type: ignore[attr-defined, no-any-return]


def list_callbacks(future: asyncio.Future[Any]) -> list[object]:
    """Return the callbacks that a future will call when it is done."""
    return [callback for callback, _ in getattr(future, "_callbacks", None) or ()]


def get_group_owner(group: asyncio.TaskGroup) -> asyncio.Task[Any] | None:
    """Return the task that has entered a `TaskGroup`."""
    return getattr(group, "_parent_task", None)


def has_cancelled_itself() -> bool:
    """Return True if the current task will be cancelled when it next yields."""
    return getattr(asyncio.current_task(), "_must_cancel", False)


def has_unretrieved_exception(task: asyncio.Task[Any]) -> bool:
    """Return True if the task has failed and its exception was never retrieved."""
    return task._log_traceback


def suppress_unretrieved_exception(task: asyncio.Task[Any]) -> None:
    """Prevent "Task exception was never retrieved" when the task is deleted."""
    task._log_traceback = False


class TimerAwareLoop(asyncio.AbstractEventLoop):
    """Base class of event loops that need to know when a timer is cancelled."""

    def on_timer_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """React to `handle.cancel()`."""

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        self.on_timer_cancelled(handle)


def _code(function: object) -> CodeType | None:
    return getattr(function, "__code__", None)


_ENSURE_FUTURE = _code(asyncio.ensure_future)
_AS_COMPLETED = _code(getattr(asyncio.tasks, "_AsCompletedIterator", object).__init__)
_ARGUMENT = "aws"


def as_completed_argument(frame: FrameType) -> Any:
    """Return the awaitables given to `asyncio.as_completed`, if it is creating a task; else None.

    `frame` is the caller of the loop's `create_task`. No name reveals a change in these frames, so
    `saga.loop.verify_asyncio` checks the result.
    """
    caller = frame.f_back if frame.f_code is _ENSURE_FUTURE else None
    if caller is None or caller.f_code is not _AS_COMPLETED:
        return None
    return caller.f_locals.get(_ARGUMENT)
