"""Detect I/O that a saga function performs outside its steps, before the I/O happens.

While a saga function runs, its event loop is the running loop of its thread; in a step it is not.
An audit hook checks this for the standard library. Other clients raise no audit event when they
reuse a connection or connect from C, so their entry points are patched. Files and datagrams are
allowed, and so is I/O by log handlers, telemetry exporters, imports and finalizers.
"""

from __future__ import annotations

import os
import socket
import sys
import sysconfig
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, partial
from inspect import iscoroutinefunction
from itertools import takewhile
from types import FrameType
from typing import Any

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime import asyncio_compat
from syncpoint.coordinator.runtime.frames import (
    SYNCPOINT_PACKAGES,
    format_frame,
    get_package,
    iter_frames,
)
from syncpoint.coordinator.runtime.process_hooks import Patch, ProcessHook
from syncpoint.coordinator.transaction.unawaited import GC_HOOK, is_collecting

_AUDIT_EVENTS = (
    *("socket.connect", "http.client.send", "smtplib.send"),
    *("subprocess.Popen", "os.system", "sqlite3.connect"),
)
_ENTRY_POINTS = {
    "psycopg.waiting": "wait wait_async wait_conn wait_conn_async wait_connect wait_connect_async",
    "httpx": "HTTPTransport.handle_request AsyncHTTPTransport.handle_async_request",
    "httpx2": "HTTPTransport.handle_request AsyncHTTPTransport.handle_async_request",
    "sqlalchemy.pool": "Pool.connect",
    "aiohttp": "ClientSession._request",
    "asyncpg.pool": "Pool.acquire",
    "redis.connection": "AbstractConnection.send_packed_command",
    "redis.asyncio.connection": "AbstractConnection.send_packed_command",
    "kombu.messaging": "Producer.publish",
    "aiokafka.producer.producer": "AIOKafkaProducer.send",
}
"""Functions that every request of a library passes through, by module."""

_EXEMPT_MODULES = (
    *("logging.", "structlog.", "loguru.", "opentelemetry.sdk.", "opentelemetry.exporter."),
    *("importlib.", "platform.", "uuid.", "ctypes.util.", "diskcache."),
)
_INFRASTRUCTURE_PACKAGES = SYNCPOINT_PACKAGES | {"asyncio", "contextlib", "threading", "concurrent"}
_LIBRARY_PATHS = tuple(
    {path for name, path in sysconfig.get_paths().items() if name.endswith("lib")}
)


_pool_thread_loop: ContextVar[Any] = ContextVar("syncpoint_pool_thread_loop", default=None)
"""The event loop of the saga function for which a pool thread is working."""
_checked_events: set[str] = set()
"""Empty while detection is off, because Python cannot remove an audit hook."""


def start_detection() -> None:
    """Start detection if it is enabled, and cover libraries imported since the last call."""
    _IO_HOOK.install_if_enabled()


def _install() -> None:
    GC_HOOK.install_if_enabled()
    _add_audit_hook()
    _checked_events.update(_AUDIT_EVENTS)
    for patch in _PATCHES:
        patch.apply()


def _uninstall() -> None:
    _checked_events.clear()
    for patch in _PATCHES:
        patch.remove()


@cache
def _add_audit_hook() -> None:
    sys.addaudithook(_audit)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if event in _checked_events:
        loop = _saga_loop()
        if loop is not None and not _is_allowed(event, args[0]):
            try:
                _reject_io(loop, event)
            except ConfigurationError:
                if event == "socket.connect":
                    args[0].close()  # callers such as create_connection only close it on OSError
                raise


def _saga_loop() -> Any:
    """Return the loop of the saga function that this thread works for, if detection is on."""
    loop = asyncio_compat.running_loop() or _pool_thread_loop.get()
    return loop if _checked_events and getattr(loop, "saga_function", None) is not None else None


def _guarded(display_name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **options: Any) -> Any:
        loop = _saga_loop()
        if loop is not None:
            _reject_io(loop, display_name)
        return function(*args, **options)

    async def call_later(*args: Any, **options: Any) -> Any:
        return await call(*args, **options)

    # Mocks of a library inspect which of its functions are coroutine functions.
    return call_later if iscoroutinefunction(function) else call


def _wrap_django_error(error_type: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the error with which Django refuses a query while a loop runs, before any I/O."""

    def create(*args: Any) -> Any:
        loop = _saga_loop()
        if loop is None:
            return error_type(*args)
        _reject_io(loop, "django.db")
        return error_type(
            "a log handler or other instrumentation cannot use Django's ORM in a saga function: "
            "log in a step instead"
        )

    return create


def _wrap_submit(submit: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `ThreadPoolExecutor.submit` to attribute the submitted work to the saga function."""

    def call(pool: Any, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        loop = _saga_loop()
        if loop is not None and not _is_exempt(_saga_frames()):
            function = partial(_run_for_saga, loop, function)
        return submit(pool, function, *args, **options)

    return call


def _run_for_saga(loop: Any, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    token = _pool_thread_loop.set(loop)
    try:
        return function(*args, **options)
    finally:
        _pool_thread_loop.reset(token)


def _is_allowed(event: str, target: Any) -> bool:
    """Return whether the target is a datagram socket, as metrics use, or an in-memory database."""
    if event == "socket.connect":
        return bool(target.type != socket.SOCK_STREAM)
    is_path = isinstance(target, str | bytes | os.PathLike)
    return event == "sqlite3.connect" and is_path and ":memory:" in os.fsdecode(target)


def _saga_frames() -> list[FrameType]:
    """Return the frames of the saga function and of everything that it has called."""
    return list(
        takewhile(
            lambda frame: frame.f_globals.get("__name__") != "syncpoint.saga.replay.loop",
            iter_frames(),
        )
    )


def _is_exempt(stack: list[FrameType]) -> bool:
    return is_collecting() or any(
        f"{frame.f_globals.get('__name__')}.".startswith(_EXEMPT_MODULES) for frame in stack
    )


def _reject_io(loop: Any, operation: str) -> None:
    """Raise `ConfigurationError` naming the call and its location, unless the I/O is exempt."""
    stack = _saga_frames()
    if _is_exempt(stack):
        return
    called = operation
    location = ""
    saga_package = [
        get_package(caller)
        for caller in stack
        if get_package(caller) not in _INFRASTRUCTURE_PACKAGES
    ][-1:]
    for frame in stack:
        if get_package(frame) in saga_package or not _is_library(frame):
            location = f" at {format_frame(frame)}"
            break
        if get_package(frame) not in _INFRASTRUCTURE_PACKAGES:
            called = f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}"
    loop.io_violation = loop.io_violation or (
        f"{loop.saga_function} called {called}(){location}, outside of a step. A saga "
        "function runs "
        "again after a crash, and would do it again: call it in a function with @sagas.step, which "
        "is harmless=True if there is nothing to undo"
    )
    if _pool_thread_loop.get() is not None and loop.is_dropped:
        return  # a pool thread outlived the function, so nothing would see the error
    raise ConfigurationError(loop.io_violation)


def _is_library(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    return get_package(frame) in _INFRASTRUCTURE_PACKAGES or file.startswith(
        (*_LIBRARY_PATHS, "<frozen ")
    )


_PATCHES = (
    *(
        Patch(module, path, partial(_guarded, f"{module}.{path}"))
        for module, paths in _ENTRY_POINTS.items()
        for path in paths.split()
    ),
    Patch("django.utils.asyncio", "SynchronousOnlyOperation", _wrap_django_error),
    Patch("concurrent.futures.thread", "ThreadPoolExecutor.submit", _wrap_submit),
)
_IO_HOOK = ProcessHook("detect_saga_io", install=_install, uninstall=_uninstall)
