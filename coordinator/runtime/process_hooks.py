"""Lifetime of process-wide hooks: each one exists only while an open coordinator enables it.

Importing Syncpoint installs no hooks. Two checks against silent data loss need them. A check is
active for the whole process while any open coordinator enables it, and its hooks are removed when
the last such coordinator closes.

- `detect_missing_await` wraps `warnings._warn_unawaited_coroutine` and adds a garbage collector
  callback when a coordinator opens.
- `detect_saga_io` adds that callback and an audit hook for sockets, `http.client`, `smtplib`,
  `subprocess`, `os.system` and `sqlite3` when a saga function starts. It also wraps the functions
  below, which raise no audit event, if the application has imported them.

| Library | Functions |
|---|---|
| psycopg | the `wait` functions of `psycopg.waiting` |
| SQLAlchemy | `Pool.connect` |
| asyncpg | `Pool.acquire` |
| httpx, httpx2 | `HTTPTransport.handle_request`, `AsyncHTTPTransport.handle_async_request` |
| aiohttp | `ClientSession._request` |
| redis | `AbstractConnection.send_packed_command`, synchronous and asynchronous |
| kombu (Celery) | `Producer.publish` |
| aiokafka | `AIOKafkaProducer.send` |
| Django | the name `SynchronousOnlyOperation` in `django.utils.asyncio`, which refuses a query |
| `concurrent.futures` | `ThreadPoolExecutor.submit`, to follow work that a saga function submits |

A wrapper keeps the function's signature and can be pickled. `mock.patch` and OpenTelemetry
instrumentation can be applied before or after it. A mocked function is not checked. If a patch
covers a wrapper when the coordinator closes, the wrapper stays and only delegates.

With both settings off, a forgotten `await` can commit a transaction without that work, and I/O in a
saga function is repeated after a crash. A saga function that names a client library directly is
still rejected when it is defined.

Some hooks outlast `close()`. Python cannot remove an audit hook, so it stays and checks nothing.
The fork and exit handlers stay too, and touch only Syncpoint's own state.

Opening a SQL participant adds listeners to SQLAlchemy's `Engine` and `Session`, or an import hook
that adds them when the application imports SQLAlchemy. Inside a transaction they refuse writes that
were not enlisted, and query each new connection of another engine for its database. They also keep
the SQL of each open PostgreSQL transaction for `enlist`: at most 1,000 statements and a million
characters, and of the parameters only the names of settings. They are not removed, because
SQLAlchemy fails a session whose listeners change during an event. For the same reason, open the
coordinator at startup if your own code listens to these events. Django's connections get a similar
check.
"""

from __future__ import annotations

import inspect
import os
import sys
import threading
from collections.abc import Callable, Collection
from functools import update_wrapper
from types import FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from .import_hook import get_imported


class _Registry:
    """The open coordinators of one process, with the names of the settings that they enable."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.enabled: WeakKeyDictionary[object, Collection[str]] = WeakKeyDictionary()

    def enables(self, hook: ProcessHook) -> bool:
        return any(not hook.settings.isdisjoint(names) for names in self.enabled.values())


_registries: dict[int, _Registry] = {}
"""By process id: a forked child must not use its parent's lock or count its coordinators."""
_installed: set[ProcessHook] = set()


class ProcessHook:
    """A process-wide change that any of the named settings enables.

    `install` is called repeatedly and must be idempotent.
    """

    def __init__(
        self, *settings: str, install: Callable[[], None], uninstall: Callable[[], None]
    ) -> None:
        self.settings = frozenset(settings)
        self._install = install
        self._uninstall = uninstall

    @property
    def is_installed(self) -> bool:
        return self in _installed

    def install_if_enabled(self) -> None:
        """Install the hook if an open coordinator enables it."""
        registry = _current_registry()
        with registry.lock:
            if self in _installed or registry.enables(self):
                _installed.add(self)
                self._install()


def register(coordinator: object, settings: Collection[str]) -> None:
    """Enable the hooks of the named settings until the coordinator is unregistered."""
    registry = _current_registry()
    with registry.lock:
        registry.enabled[coordinator] = settings
        # Hooks may be left from the parent process, or from a coordinator that was never closed.
        _uninstall_unused(registry)


def unregister(coordinator: object) -> None:
    """Forget a coordinator, and uninstall the hooks that no other coordinator enables."""
    registry = _current_registry()
    with registry.lock:
        registry.enabled.pop(coordinator, None)
        _uninstall_unused(registry)


def list_coordinators() -> list[Any]:
    """Return the coordinators that are open in this process."""
    references = _current_registry().enabled.keyrefs()  # atomic, unlike an iteration
    return [coordinator for each in references if (coordinator := each()) is not None]


def _uninstall_unused(registry: _Registry) -> None:
    for hook in [hook for hook in _installed if not registry.enables(hook)]:
        _installed.discard(hook)
        hook._uninstall()


def _current_registry() -> _Registry:
    pid = os.getpid()
    return _registries.get(pid) or _registries.setdefault(pid, _Registry())


type Function = Callable[..., Any]


class Patch:
    """A removable wrapper around one function or method, named by its module and dotted path.

    Other code can keep a reference to a wrapper, or restore it after `remove`. A wrapper must
    therefore only delegate while its feature is off.
    """

    def __init__(self, module: str, path: str, wrap: Callable[[Function], Function]) -> None:
        self._module = module
        *self._classes, self._name = path.split(".")
        self._wrap = wrap
        self._owner: Any = None
        self._wrapper: Function | None = None
        self._originals: WeakKeyDictionary[Function, Any] = WeakKeyDictionary()

    def apply(self) -> None:
        """Wrap the target, unless it is not imported, is wrapped already, or is a mock."""
        if self._owner is None:
            self._owner = self._find_owner() if self._module in sys.modules else None
        if self._owner is None or vars(self._owner).get(self._name) is self._wrapper:
            return
        holder, name, target = self._locate()
        if target is None or self._is_wrapper(target) or _is_mock(target):
            return
        if self._is_wrapper(inspect.unwrap(target, stop=self._is_wrapper)):
            return
        is_method = isinstance(self._owner, type)
        needs_binding = is_method and not isinstance(target, FunctionType)
        wrapper: Any = self._wrap(_as_method(target) if needs_binding else target)
        update_wrapper(wrapper, target)
        # Instrumentation that removes itself through `__wrapped__` must find its own target.
        wrapper.__wrapped__ = getattr(target, "__wrapped__", target)
        # Pickle looks a function up by these names.
        wrapper.__module__ = self._owner.__module__ if is_method else self._module
        prefix = f"{self._owner.__qualname__}." if is_method else ""
        wrapper.__name__ = self._name
        wrapper.__qualname__ = prefix + self._name
        self._originals[wrapper] = target
        self._wrapper = wrapper
        setattr(holder, name, wrapper)

    def remove(self) -> None:
        """Restore the target, unless other code has replaced the wrapper in the meantime."""
        if self._owner is not None:
            holder, name, target = self._locate()
            if self._is_wrapper(target):
                setattr(holder, name, self._originals[target])
            self._owner = self._wrapper = None

    def _is_wrapper(self, value: Any) -> bool:
        return type(value) is FunctionType and value in self._originals

    def _find_owner(self) -> Any:
        owner = get_imported(self._module)
        if owner is None:
            return None
        for name in self._classes:
            owner = getattr(owner, name, None)
        if not self._classes:
            return owner
        bases = owner.__mro__ if isinstance(owner, type) else ()
        return next((base for base in bases if self._name in vars(base)), None)

    def _locate(self) -> tuple[Any, str, Any]:
        """Return the object and attribute that hold the target, and the target.

        The patch goes below wrapt's proxies: OpenTelemetry only removes a proxy that is on top.
        """
        holder = self._owner
        name = self._name
        target = vars(self._owner).get(self._name)
        proxy: Any = getattr(sys.modules.get("wrapt"), "FunctionWrapper", ())
        while isinstance(target, proxy):
            holder, name, target = target, "__wrapped__", target.__wrapped__
        return holder, name, target


def _is_mock(target: Any) -> bool:
    """Return whether the target is a `unittest.mock` object, whose test expects to find it."""
    mock_type = getattr(sys.modules.get("unittest.mock"), "NonCallableMock", ())
    return isinstance(target, mock_type) or isinstance(getattr(target, "mock", None), mock_type)


def _as_method(target: Any) -> Function:
    """Return a function that binds a class attribute the way attribute access would."""
    bind = getattr(type(target), "__get__", None)

    def method(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        bound = target if bind is None else bind(target, instance, type(instance))
        return bound(*args, **kwargs)

    return method
