"""Find the calling task or thread, the tasks that wait for it, and the context that it is in.

Python has no public API for the last two. If its internals change, those functions find nothing.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import threading
from collections.abc import Iterator
from contextvars import Context, Token
from typing import Any

from .asyncio_compat import awaited_future, get_group_owner, list_callbacks, running_loop


def get_runner() -> object:
    """Return the current task, or else the current thread."""
    task = asyncio.current_task() if running_loop() else None
    return task or threading.current_thread()


def find_waiting_task(future: asyncio.Future[Any]) -> asyncio.Task[Any] | None:
    """Return a task that awaits a future, also through `gather`, `wait_for` or a `TaskGroup`."""
    pending = [future]
    seen = {future}
    while pending:
        awaited = pending.pop()
        for callback in list_callbacks(awaited):
            owner = getattr(callback, "__self__", None)
            if isinstance(owner, asyncio.Task) and awaited_future(owner) is awaited:
                return owner
            if isinstance(owner, asyncio.TaskGroup):
                return get_group_owner(owner)
            for outer in set(_iter_outer_futures(callback)) - seen:
                seen.add(outer)
                pending.append(outer)
    return None


def _iter_outer_futures(callback: object) -> Iterator[asyncio.Future[Any]]:
    """Yield the futures to which one of asyncio's own callbacks passes a task's result."""
    values: list[object] = []
    if isinstance(callback, functools.partial):
        values += callback.args
        callback = callback.func
    if getattr(callback, "__module__", None) == "asyncio.tasks":
        values += gc.get_referents(*getattr(callback, "__closure__", None) or ())
        for value in values:
            if isinstance(value, asyncio.Future) and not isinstance(value, asyncio.Task):
                yield value


def get_token_context(token: Token[Any]) -> Context | None:
    """Return the context in which a variable was set, where `copy_context` gives only a copy."""
    return next((each for each in gc.get_referents(token) if isinstance(each, Context)), None)


def is_entered(context: Context) -> bool:
    """Return True while any thread is inside `context.run`."""
    try:
        context.run(int)  # runs no bytecode, so no other thread finds the context entered
    except RuntimeError:
        return True
    return False
