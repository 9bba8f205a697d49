"""Keep suspended saga functions from the garbage collector, and close abandoned ones.

The collector would close a coroutine in whatever context is current, where `ContextVar.reset` in
its `finally` blocks fails. That affects programs that never close their coordinator. Their saga
functions are closed here instead: when sagas are next opened, or when the process exits.
"""

from __future__ import annotations

import asyncio
import atexit
import os
from collections.abc import Callable
from functools import cache

from syncpoint.coordinator.runtime import asyncio_compat

from .thread_pool import Evictable

_suspended: dict[Evictable, tuple[int, asyncio.AbstractEventLoop]] = {}
"""The process id and the event loop that drive each function."""


def register(function: Evictable) -> None:
    """Keep `function`, which the running event loop drives, until `unregister`."""
    loop = asyncio_compat.running_loop()
    if loop is not None:
        _register_exit_handler()
        _suspended[function] = os.getpid(), loop


def unregister(function: Evictable) -> None:
    """Release a function that has ended or was closed."""
    _suspended.pop(function, None)


def close_abandoned() -> None:
    """Close the saga functions whose event loop is closed."""
    _close_where(lambda loop: loop.is_closed())


def _close_where(is_abandoned: Callable[[asyncio.AbstractEventLoop], bool]) -> None:
    pid = os.getpid()  # a forked child lacks the threads of synchronous saga functions
    for function, (owner, loop) in _suspended.copy().items():
        if owner == pid and is_abandoned(loop) and _suspended.pop(function, None) is not None:
            function.evict()


@cache
def _register_exit_handler() -> None:
    atexit.register(_close_where, lambda loop: not loop.is_running())
