"""Latency measurement of log requests."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any, TypeVar

LOG_WORK = ("decide", "read", "keep")
"""Kinds of timed requests: writes that transactions wait for, reads, and maintenance.

Operator decisions are not timed.
"""

Watch = Callable[[str, Awaitable[Any]], Awaitable[Any]]
"""Callback that takes a kind from `LOG_OPERATION_KINDS` and an awaitable, and times it."""

_Ask = TypeVar("_Ask", bound=Callable[..., Awaitable[Any]])


def timed(work: str) -> Callable[[_Ask], _Ask]:
    """Decorate a log method so that the log's `watch`, if set, times each call."""

    def decorate(method: _Ask) -> _Ask:
        @wraps(method)
        def wrapper(self: Any, *arguments: Any, **options: Any) -> Awaitable[Any]:
            result = method(self, *arguments, **options)
            return result if self.watch is None else self.watch(work, result)

        return wrapper  # type: ignore[return-value]

    return decorate
