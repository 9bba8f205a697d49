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
| `concurrent.futures` | `ThreadPoolExecutor.submit`, to follow work that a saga function submits |

A wrapper keeps the function's signature and can be pickled. `mock.patch` and OpenTelemetry
instrumentation can be applied before or after it. A mocked function is not checked. If a patch
covers a wrapper when the coordinator closes, the wrapper stays and only delegates.

With both settings off, a forgotten `await` can commit a transaction without that work, and I/O in a
saga function is repeated after a crash. A saga function that names a client library directly is
still rejected when it is defined.

Some hooks outlast `close()`. Python cannot remove an audit hook, so it stays and checks nothing.
The fork and exit handlers stay too, and touch only Syncpoint's own state.

If SQLAlchemy is imported, opening a PostgreSQL participant adds listeners to `Engine` and
`Session`. Inside a transaction they detect writes that were not enlisted, and query each new
connection of another engine for its database. They also keep the SQL of each open PostgreSQL
transaction for `enlist`: at most 1,000 statements and a million characters, and of the parameters
only the names of settings. They are not removed, because SQLAlchemy fails a session whose listeners
change during an event. For the same reason, open the coordinator at startup if your own code
listens to these events.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Collection
from typing import Any
from weakref import WeakKeyDictionary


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
    return list(_current_registry().enabled)


def _uninstall_unused(registry: _Registry) -> None:
    for hook in [hook for hook in _installed if not registry.enables(hook)]:
        _installed.discard(hook)
        hook._uninstall()


def _current_registry() -> _Registry:
    pid = os.getpid()
    return _registries.get(pid) or _registries.setdefault(pid, _Registry())
