"""Wrap asynchronous methods of connections, cursors and sessions to detect a missing `await`.

The wrappers behave like the originals, but the transaction tracks each result until it is started.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from contextlib import aclosing
from functools import lru_cache, partial, wraps
from operator import attrgetter
from typing import Any

from psycopg import AsyncServerCursor

from syncpoint.coordinator.transaction.unawaited import format_call

from .base import derive_class

_TRACKER = "connection.terms.handed_out"
CURSOR_METHODS = (
    *("execute", "executemany", "stream", "copy", "results", "set_result"),
    *("fetchone", "fetchmany", "fetchall", "scroll"),
)


def track_methods(cls: type, names: Iterable[str], tracker_path: str) -> dict[str, Any]:
    """Return tracking wrappers of the named methods, for use in a subclass.

    `tracker_path` is the dotted attribute path from an instance to its tracker of awaitables.
    """
    methods = {name: getattr(cls, name) for name in names if hasattr(cls, name)}
    return {name: _track_method(method, tracker_path) for name, method in methods.items()}


def _track_method(method: Callable[..., Any], tracker_path: str) -> Callable[..., Any]:
    # Every statement passes through here, so keep the number of calls minimal.
    if inspect.iscoroutinefunction(method):
        get_call_tracker = attrgetter(f"{tracker_path}.track")

        def ask(self: Any, *args: Any, **options: Any) -> Any:
            return get_call_tracker(self)(method(self, *args, **options))

    else:
        get_other_tracker = attrgetter(f"{tracker_path}.track_other")

        def ask(self: Any, *args: Any, **options: Any) -> Any:
            block = method(self, *args, **options)
            generator = getattr(block, "gen", block)  # contextlib keeps it there
            if inspect.isasyncgen(generator):
                get_other_tracker(self)(
                    partial(_describe_if_unstarted, generator, _instruction_offset(generator))
                )
            return block

    return wraps(method)(ask)


def _describe_if_unstarted(generator: Any, initial_offset: int | None) -> str:
    return format_call(generator) if _instruction_offset(generator) == initial_offset else ""


def _instruction_offset(generator: Any) -> int | None:
    """Return an async generator's bytecode offset, or None once it has finished."""
    return None if generator.ag_frame is None else generator.ag_frame.f_lasti


@lru_cache(maxsize=100)
def tracked_cursor_class(cls: type) -> type:
    """Return a subclass of the cursor class whose asynchronous methods are tracked."""
    original: Any = cls

    @wraps(original.stream)
    async def stream(self: Any, *args: Any, **options: Any) -> Any:
        await self.connection._wait_for_begin()
        async with aclosing(original.stream(self, *args, **options)) as rows:
            async for row in rows:
                yield row

    @wraps(original.execute)
    async def execute(self: Any, *args: Any, **options: Any) -> Any:
        await self.connection._wait_for_begin()
        return await original.execute(self, *args, **options)

    methods = track_methods(cls, CURSOR_METHODS, _TRACKER)
    # These two reject a pipeline before they take the lock, so they could meet that of BEGIN.
    methods["stream"] = _track_method(stream, _TRACKER)
    if issubclass(cls, AsyncServerCursor):
        methods["execute"] = _track_method(execute, _TRACKER)
    return derive_class(cls, methods)
