"""Detect a missing `await`, and report it to the enclosing transaction, saga or step.

When a coroutine is discarded without being awaited, Python only emits a warning, which is easy to
miss. This module wraps the function that emits it, which sees the coroutines of every library and
adds no cost to those that are awaited. `AwaitTracker` finds coroutines that are still referenced at
commit time, and each `EnlistmentHandle` that was not awaited. The warning function is wrapped only
while a coordinator is open.
"""

from __future__ import annotations

import asyncio
import gc
import operator
import sys
import threading
import warnings
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from functools import partial
from inspect import CORO_CREATED, getcoroutinestate
from opcode import opmap
from types import CoroutineType, FrameType
from typing import TYPE_CHECKING, Any, NoReturn
from weakref import ref

from ..errors import TransactionAborted, add_advice
from ..runtime import asyncio_compat
from ..runtime.frames import SYNCPOINT_PACKAGES, get_package, iter_frames
from ..runtime.process_hooks import Patch, ProcessHook

HINT = "so that it never ran: write `await`, or close() the coroutine if it is not to run"
ADVICE = f"a call was made without `await`, {HINT}"
"""For logs, since the error's message quotes the call's SQL statement."""

MAX_STATEMENT_LENGTH = 200
_STATEMENT_PARAMETERS = ("query", "statement")
"""The names that psycopg and SQLAlchemy give to the SQL parameter."""

_WARNING_FUNCTION = "_warn_unawaited_coroutine"
_POP_EXCEPT = opmap["POP_EXCEPT"]

_listeners: list[Callable[[str], None]] = []
_gc_thread = 0
"""The thread that is running the garbage collector, which may discard unrelated coroutines."""


def add_listener(listener: Callable[[str], None]) -> None:
    """Register a function to be called with a message wherever a coroutine is dropped unawaited."""
    _listeners.append(listener)


def is_collecting() -> bool:
    """Return True if this thread is running the garbage collector, and so unrelated finalizers."""
    return _gc_thread == threading.get_ident()


def _wrap_warning(original: Callable[[Any], None]) -> Callable[[Any], None]:
    """Return a replacement for the function that Python calls for a never-awaited coroutine."""
    code = getattr(original, "__code__", None)
    is_standard = getattr(code, "co_name", "") == _WARNING_FUNCTION

    def report_unawaited(coro: CoroutineType[Any, Any, Any]) -> None:
        if WARNING_HOOK.is_installed and not is_collecting():
            with suppress(Exception):  # Python's own warning must still be emitted
                discarding_frame = _discarding_frame(report_unawaited, sys._getframe(1))
                if not _was_dropped_with_exception(discarding_frame):
                    reason = _describe_missing_await(coro, discarding_frame)
                    for listener in _listeners:
                        listener(reason)
        if not is_standard or coro.cr_origin is not None:
            original(coro)
            return
        # The standard function would attribute its warning to this wrapper.
        message = f"coroutine '{coro.__qualname__}' was never awaited"
        warnings.warn(message, RuntimeWarning, stacklevel=2, source=coro)

    return report_unawaited


def _discarding_frame(wrapper: object, caller: FrameType) -> FrameType:
    """Return the frame that dropped the coroutine, skipping wrappers installed over this one."""
    outermost = getattr(warnings, _WARNING_FUNCTION)
    if outermost is not wrapper:
        for frame in iter_frames():
            if frame.f_code is getattr(outermost, "__code__", None):
                caller = frame.f_back or caller
    return caller


def _was_dropped_with_exception(discarding_frame: FrameType) -> bool:
    """Return True if the coroutine's receiver failed or was cancelled before it could await it.

    The traceback then holds the coroutine, which is dropped with the exception: at the end of an
    `except` block, or between two steps of the cancelled task.
    """
    offset = discarding_frame.f_lasti
    if _POP_EXCEPT in discarding_frame.f_code.co_code[max(offset - 4, 0) : offset + 1 : 2]:
        return True
    loop = asyncio_compat.running_loop()
    is_between_tasks = loop is not None and asyncio.current_task(loop) is None
    return is_between_tasks and get_package(discarding_frame) == "asyncio"


def format_call(call: Any) -> str:
    """Format an unstarted coroutine or an asynchronous generator, with its SQL statement."""
    frame = getattr(call, "cr_frame", None) or getattr(call, "ag_frame", None)
    arguments = {} if frame is None else frame.f_locals
    statement = next(
        (str(arguments[name]) for name in _STATEMENT_PARAMETERS if name in arguments), ""
    )
    return (
        f"{_strip_locals(call.__qualname__)}({' '.join(statement.split()):.{MAX_STATEMENT_LENGTH}})"
    )


def _strip_locals(name: str) -> str:
    return name.rpartition("<locals>.")[2]


def _describe_missing_await(
    coroutine: CoroutineType[Any, Any, Any], discarding_frame: FrameType
) -> str:
    code = discarding_frame.f_code
    location = ""
    if get_package(discarding_frame) not in (*SYNCPOINT_PACKAGES, "asyncio"):
        location = (
            f" in {_strip_locals(code.co_qualname)}(), "
            f"{code.co_filename}:{discarding_frame.f_lineno},"
        )
    return f"{format_call(coroutine)} was called{location} without `await`, {HINT}"


def _note_collection(phase: str, _: object) -> None:
    global _gc_thread
    _gc_thread = threading.get_ident() if phase == "start" else 0


PRUNE_THRESHOLD = 64


class AwaitTracker:
    """Tracks the awaitables handed to one transaction's body, to find those never awaited.

    References are weak, and tracking a call costs a fraction of a microsecond.
    """

    def __init__(self) -> None:
        self._calls: list[ref[Any]] = []
        self._others: list[Callable[[], str]] = []
        self._prune_at = PRUNE_THRESHOLD

    def track[T](self, coroutine: T) -> T:
        """Track a coroutine until it has started, and return it."""
        calls = self._calls
        calls.append(ref(coroutine))
        if len(calls) > self._prune_at:
            self._calls = [reference for reference in self._calls if _is_unstarted(reference())]
            self._prune_at = 2 * len(self._calls) + PRUNE_THRESHOLD
        return coroutine

    def track_as[T](self, name: str, coroutine: T) -> T:
        """Track a coroutine under the name by which its caller knows it, and return it."""
        coroutine.__qualname__ = name  # type: ignore[attr-defined]
        return self.track(coroutine)

    def track_other(self, describe: Callable[[], str]) -> None:
        """Track an object that is not a coroutine, for which Python emits no warning.

        `describe` returns the object's name, or an empty string once it has started.
        """
        self._others.append(describe)
        if len(self._others) > self._prune_at:
            self._others = [entry for entry in self._others if entry()]
            self._prune_at = 2 * len(self._others) + PRUNE_THRESHOLD

    def describe_unawaited(self) -> str:
        """Return a message that lists the unstarted calls, or an empty string if there are none."""
        alive = filter(None, map(operator.call, self._calls))  # most have been awaited and freed
        unawaited = list(map(format_call, filter(_is_unstarted, alive)))
        unawaited += filter(None, map(operator.call, self._others))
        self._others.clear()
        return f"{', '.join(unawaited)} was called without `await`, {HINT}" if unawaited else ""

    def ensure_all_awaited(self) -> None:
        """Raise `TransactionAborted` if any tracked call has not started."""
        message = self.describe_unawaited()
        if message:
            raise add_advice(TransactionAborted(message), ADVICE)


def _is_unstarted(coroutine: Any) -> bool:
    return coroutine is not None and getcoroutinestate(coroutine) == CORO_CREATED


def _add_gc_callback() -> None:
    if _note_collection not in gc.callbacks:
        gc.callbacks.append(_note_collection)


def _remove_gc_callback() -> None:
    global _gc_thread
    with suppress(ValueError):
        gc.callbacks.remove(_note_collection)
    _gc_thread = 0


def _patch_warning() -> None:
    GC_HOOK.install_if_enabled()
    _WARNING_PATCH.apply()


_WARNING_PATCH = Patch("warnings", _WARNING_FUNCTION, _wrap_warning)
WARNING_HOOK = ProcessHook(
    "detect_missing_await", install=_patch_warning, uninstall=_WARNING_PATCH.remove
)
GC_HOOK = ProcessHook(
    "detect_missing_await",
    "detect_saga_io",
    install=_add_gc_callback,
    uninstall=_remove_gc_callback,
)


class EnlistmentHandle[T]:
    """Awaitable and async context manager for the current transaction's connection or session.

    Methods such as `PostgreSQL.connection()` and `PostgreSQL.session()` return it.

    Args:
        method: The method that the user called, for error messages.
        acquire: Returns the connection or session; the same one on every call.
        handed_out: Tracks awaitables that the user has not awaited.
    """

    __slots__ = ("_acquire", "_method", "_unawaited")

    def __init__(
        self, method: str, acquire: Callable[[], Coroutine[Any, Any, Any]], handed_out: AwaitTracker
    ) -> None:
        self._method = method
        self._unawaited = [method]
        # The callback holds no transaction, which avoids a reference cycle.
        handed_out.track_other(partial("".join, self._unawaited))
        self._acquire: Callable[[], Coroutine[Any, Any, T]] = acquire

    def __await__(self) -> Generator[Any, Any, T]:
        self._unawaited.clear()
        return self._acquire().__await__()

    async def __aenter__(self) -> T:
        return await self

    async def __aexit__(self, *_: object) -> None:
        """Do nothing: the transaction continues after the block."""

    if not TYPE_CHECKING:  # let type checkers report the missing await

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"{self._method} was not awaited, so that it has no {name!r}: write "
                f"`await {self._method}`"
            )
