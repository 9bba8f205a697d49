"""Reject an asynchronous call whose coroutine is discarded by synchronous code.

A forgotten `.blocking` would otherwise lose the call, with only a `RuntimeWarning`. Synchronous
code may also pass a coroutine to an event loop, so the check reads the caller's next instruction.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Callable
from functools import wraps
from inspect import markcoroutinefunction
from opcode import opname
from types import FrameType
from typing import Any, cast

from ..errors import ConfigurationError
from ..runtime import asyncio_compat


def reject_if_discarded(call: str, blocking_call: str) -> None:
    """Raise `ConfigurationError` if synchronous code ignores the result of the calling function."""
    if asyncio_compat.running_loop() is not None:
        return
    frame = sys._getframe(1).f_back
    while frame is not None and _find_next_instruction(frame) == "RETURN_VALUE":
        frame = frame.f_back
    if frame is not None and _find_next_instruction(frame) == "POP_TOP" and not _collects(frame):
        raise ConfigurationError(
            f"{call} is asynchronous, and would never run, because synchronous code discards its "
            f"coroutine. Fix: call {blocking_call}"
        )


def not_discardable[F: Callable[..., Any]](blocking_call: str) -> Callable[[F], F]:
    """Return a decorator that applies `reject_if_discarded` to an asynchronous method."""

    def decorate(method: F) -> F:
        @wraps(method)
        def check(*args: Any, **options: Any) -> Any:
            reject_if_discarded(f"{method.__name__}()", blocking_call)
            return method(*args, **options)

        return cast("F", markcoroutinefunction(check))

    return decorate


def _find_next_instruction(frame: FrameType) -> str:
    """Return the name of the instruction that receives the result of the frame's current call."""
    # Under specialization, `f_lasti` may point into the cache entries that follow the call.
    following = (opname[code] for code in frame.f_code.co_code[frame.f_lasti + 2 :: 2])
    return next((name for name in following if name != "CACHE"), "")


def _collects(frame: FrameType) -> bool:
    """Return True in a call such as `extend(map(...))`, which keeps results and has no frame."""
    *earlier, call = (
        (each.argval, each.positions and (each.positions.lineno, each.positions.col_offset))
        for each in dis.get_instructions(frame.f_code)
        if each.offset <= frame.f_lasti
    )
    # In the source, a method's lookup begins where its call does.
    return any(name in ("extend", "update") for name, start in earlier if start == call[1])
