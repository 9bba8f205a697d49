"""Support for processes in which gevent has replaced threads with greenlets.

Syncpoint's threads, including that of its event loop, are then greenlets in the application's
thread, and yield whenever they wait. asyncio stores the running loop per native thread, so every
other greenlet would see it. A greenlet trace function therefore saves and restores that state at
each switch.

gevent is imported only after the application has applied its patches.
"""

from __future__ import annotations

import asyncio
import os
import selectors
import sys
import threading
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from ..errors import ConfigurationError
from . import asyncio_compat
from .import_hook import get_imported
from .retry import Backoff

_REQUIRED_PATCHES = ("threading", "select", "socket", "queue", "time")
_traced_hubs: WeakSet[Any] = WeakSet()


def is_gevent_active() -> bool:
    """Return True if gevent has replaced threads with greenlets."""
    return _is_patched("threading")


def _is_patched(module: str) -> bool:
    monkey = get_imported("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched(module))


def ensure_supported_patches() -> None:
    """Raise `ConfigurationError` if monkey patches would make waiting for an event loop hang."""
    eventlet = get_imported("eventlet.patcher")
    if eventlet is not None and any(map(eventlet.is_monkey_patched, ("thread", "select"))):
        raise ConfigurationError(
            "eventlet has patched this process, and Syncpoint does not support eventlet: use "
            "gevent, threads or processes as workers"
        )
    missing = [module for module in _REQUIRED_PATCHES if not _is_patched(module)]
    if missing and (_is_patched("threading") or _is_patched("select")):
        raise ConfigurationError(
            f"gevent has patched this process only in part, without {', '.join(missing)}, so one "
            "waiting greenlet would block all others: call gevent.monkey.patch_all() with its "
            "defaults"
        )


def create_event_loop() -> asyncio.AbstractEventLoop:
    """Create an event loop for a new thread, which may be a greenlet.

    Raises `ConfigurationError` as `ensure_supported_patches` does.
    """
    ensure_supported_patches()
    if not is_gevent_active():
        return asyncio.new_event_loop()
    isolate_event_loops()
    # The loop policy is ignored, because uvloop waits in C and would never yield.
    return asyncio.SelectorEventLoop(_create_selector())


def _create_selector() -> selectors.BaseSelector:
    """Create a selector that yields, and that halts its loop in a forked child.

    Unlike threads, greenlets survive a fork. The child's copy of the loop would read from the
    parent's connections and act on the parent's transactions.
    """
    base: Any = import_module("gevent.selectors").GeventSelector
    pid = os.getpid()

    class ParentOnlySelector(base):  # type: ignore[misc]
        def select(self, timeout: float | None = None) -> Any:
            events = super().select(timeout)
            if os.getpid() != pid:
                self.close()
                _suspend_forever()
            if asyncio_compat.running_loop() is None:  # other code has replaced the trace function
                _install_switcher()
                _restore_loop_state(import_module("gevent").getcurrent())
            return events

    return ParentOnlySelector()


_suspended: list[object] = []


def _suspend_forever() -> None:
    _suspended.append(import_module("gevent").getcurrent())  # garbage collection would resume it
    threading.Event().wait()


def isolate_event_loops() -> None:
    """Under gevent, make a running event loop visible only to the greenlet that runs it.

    Idempotent. The trace function stays installed, since a suspended greenlet may depend on it.
    """
    if not is_gevent_active():
        return
    hub = import_module("gevent").get_hub()
    if hub not in _traced_hubs:
        _traced_hubs.add(hub)
        _install_switcher()


def _install_switcher() -> None:
    greenlet = import_module("greenlet")
    hub = import_module("gevent").get_hub()
    greenlet.settrace(_LoopSwitcher(hub, greenlet.gettrace()).on_switch)


class _LoopState(NamedTuple):
    loop: asyncio.AbstractEventLoop
    task: asyncio.Task[Any] | None
    generator_hooks: Any


_saved_states: WeakKeyDictionary[Any, _LoopState] = WeakKeyDictionary()


class _LoopSwitcher:
    """Trace function that saves asyncio's per-thread state while a greenlet waits in the hub.

    Switches that bypass the hub keep the state, which SQLAlchemy's asyncio support relies on.
    """

    def __init__(self, hub: object, previous: Callable[[str, Any], object] | None) -> None:
        self._hub = hub
        self._previous = previous

    def on_switch(self, event: str, greenlets: Any) -> None:
        if event in ("switch", "throw"):
            origin, target = greenlets
            if target is self._hub:
                _save_loop_state(origin)
            elif origin is self._hub:
                _restore_loop_state(target)
        if self._previous is not None:
            self._previous(event, greenlets)


def _save_loop_state(greenlet: Any) -> None:
    loop = asyncio_compat.running_loop()
    if loop is None:
        return
    task = asyncio.current_task(loop)
    if not greenlet.dead:
        _saved_states[greenlet] = _LoopState(loop, task, sys.get_asyncgen_hooks())
    if task is not None:  # the current task is also stored per thread
        asyncio_compat.leave_task(loop, task)
    sys.set_asyncgen_hooks(None, None)
    asyncio_compat.set_running_loop(None)


def _restore_loop_state(greenlet: Any) -> None:
    state = _saved_states.pop(greenlet, None)
    if state is None:
        return
    asyncio_compat.set_running_loop(state.loop)
    sys.set_asyncgen_hooks(*state.generator_hooks)
    if state.task is not None:
        asyncio_compat.enter_task(state.loop, state.task)


def call_in_native_thread[T](function: Callable[..., T], *args: Any) -> T:
    """Call a function that blocks in C. Under gevent, other greenlets run until it returns."""
    if not is_gevent_active():
        return function(*args)
    try:
        pending = import_module("gevent").get_hub().threadpool.spawn(function, *args)
    except RuntimeError:  # no thread can be started, as during interpreter shutdown
        return function(*args)
    result: T = pending.get()
    return result


class CooperativeLock:
    """A lock whose waiters yield to other greenlets even if it was created before the patches.

    `gunicorn --preload` imports the application first. A `threading.Lock` from that time would
    block the whole process, including the greenlet that holds it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()

    def acquire(self) -> None:
        """Wait for the lock."""
        if not is_gevent_active():
            self._lock.acquire()
            return
        backoff = Backoff(0.001, 0.05)
        while not self._lock.acquire(blocking=False):
            time.sleep(backoff.advance())

    def release(self) -> None:
        """Release the lock."""
        self._lock.release()

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()
