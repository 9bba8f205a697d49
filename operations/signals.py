"""The signal handlers of the commands, which forked children must not inherit.

A child with an event loop's handler ignores the signal, and reports it to its parent through the
shared wakeup descriptor. Terminating a `multiprocessing.Pool` would then hang, or stop the command.
"""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from types import FrameType
from typing import Any, NamedTuple

from syncpoint.coordinator.runtime.posix import register_at_fork

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class _Replacement(NamedTuple):
    number: signal.Signals
    previous: Any
    installed: Any


_replacements: list[_Replacement] = []
_forking_thread = threading.local()


def set_handler(number: signal.Signals, handler: Callable[[int, FrameType | None], object]) -> None:
    """Call `signal.signal` for this process only, if this thread may install handlers."""
    if threading.current_thread() is threading.main_thread():
        _undo_in_children(number, signal.signal(number, handler))


@contextmanager
def handle_stop_signals(callback: Callable[[signal.Signals], object]) -> Iterator[None]:
    """Call `callback` in the running event loop when this process gets SIGINT or SIGTERM."""
    loop = asyncio.get_running_loop()
    for number in STOP_SIGNALS:
        previous = signal.getsignal(number)
        loop.add_signal_handler(number, callback, number)
        _undo_in_children(number, previous)
    try:
        yield
    finally:
        for number in STOP_SIGNALS:
            loop.remove_signal_handler(number)


def _undo_in_children(number: signal.Signals, previous: Any) -> None:
    _register_fork_hooks()
    if previous is None:  # it was not installed from Python
        previous = signal.SIG_DFL
    _replacements.append(_Replacement(number, previous, signal.getsignal(number)))


@cache
def _register_fork_hooks() -> None:
    register_at_fork(
        before=_block_signals, after_in_parent=_restore_mask, after_in_child=_reset_child
    )


def _block_signals() -> None:
    """Keep a signal pending if it reaches the child before `_reset_child` has run."""
    # Read separately, because a call that changes the mask can also raise a handler's exception.
    _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())


def _restore_mask() -> None:
    # It is missing if the hooks were registered during this fork.
    if (mask := vars(_forking_thread).pop("mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _reset_child() -> None:
    """Give the child the handlers that the application would have without the command."""
    try:
        signal.set_wakeup_fd(-1)
        while _replacements:
            number, previous, installed = _replacements.pop()
            if signal.getsignal(number) == installed:
                signal.signal(number, previous)
        if _is_runner_handler(signal.getsignal(signal.SIGINT)):
            signal.signal(signal.SIGINT, signal.default_int_handler)
    finally:
        _restore_mask()


def _is_runner_handler(handler: object) -> bool:
    """Return True for the handler with which `asyncio.run` replaces Python's default one."""
    method = handler.func if isinstance(handler, partial) else handler
    return isinstance(getattr(method, "__self__", None), asyncio.Runner)
