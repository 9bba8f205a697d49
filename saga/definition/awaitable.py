"""Let `inspect.iscoroutinefunction` recognize the methods that start an asynchronous saga.

One method serves both kinds of saga, so it is a plain `def`. A framework that inspects its
callback, such as FastAPI for a background task, would call it in a thread and drop its coroutine.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from inspect import markcoroutinefunction
from types import MethodType
from typing import Any, cast


def sometimes_awaitable[F: Callable[..., Any]](method: F) -> F:
    """Make a method count as a coroutine function if its instance has `_is_awaitable`."""
    return cast("F", _AwaitableMethod(method))


class _AwaitableMethod:
    def __init__(self, method: Callable[..., Any]) -> None:
        @functools.wraps(method)
        def marked(*args: Any, **kwargs: Any) -> Any:
            return method(*args, **kwargs)

        self._plain = method
        self._marked = markcoroutinefunction(marked)

    def __get__(self, instance: Any, owner: type | None = None) -> Callable[..., Any]:
        if instance is None:
            return self._plain
        return MethodType(self._marked if instance._is_awaitable else self._plain, instance)
