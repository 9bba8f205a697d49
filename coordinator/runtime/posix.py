"""Operating system services: POSIX detection, the cache directory, files and TCP keepalive.

Every module must be importable on systems without POSIX calls, such as Windows. A feature that
needs those calls starts with `require_posix`.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
import time
from asyncio import BaseTransport
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path

from ..errors import ConfigurationError
from ..sanitize import escape_text

with suppress(ImportError):  # POSIX only
    import fcntl

_MODULES = ("fcntl", "pwd")
_ATTRIBUTES = (
    *((os, name) for name in ("register_at_fork", "geteuid", "getuid", "pread", "O_CLOEXEC")),
    (select, "poll"),
    (signal, "SIGKILL"),
)

_start_times = {os.getpid(): time.time()}


def require_posix(feature: str, alternative: str = "") -> None:
    """Raise `ConfigurationError` that names the feature if this system lacks POSIX calls."""
    if missing := _find_missing_name():
        raise ConfigurationError(
            f"{feature} needs a POSIX system, and this Python has no {missing}: run it on Linux or "
            f"macOS, or under WSL on Windows{alternative and f', or {alternative}'}"
        )


def _find_missing_name() -> str:
    for name in _MODULES:
        try:
            import_module(name)
        except ImportError:
            return name
    for module, name in _ATTRIBUTES:
        if not hasattr(module, name):
            return f"{module.__name__}.{name}"
    return ""


def register_at_fork(**handlers: Callable[[], object]) -> None:
    """Call `os.register_at_fork`, unless this system cannot fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(**handlers)


def get_start_time() -> float:
    """Return the time of this module's import, or in a forked child, of its first call.

    Anything older may be inherited from a parent process.
    """
    return _start_times.setdefault(os.getpid(), time.time())


# Files.


def cache_directory() -> Path:
    """Return the cache directory for downloaded programs and their data, creating it if needed.

    Raises `ConfigurationError` if it cannot be created.
    """
    directory = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "syncpoint"
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigurationError(
            f"the directory {directory} for downloads cannot be created: {error.strerror}: set "
            "XDG_CACHE_HOME to a writable directory"
        ) from error
    return directory


@contextmanager
def exclusive_file_lock(lock: Path) -> Iterator[None]:
    """Hold an exclusive lock on a file, so that concurrent processes create something only once."""
    require_posix(f"locking {lock}")
    with lock.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def replace_file(path: Path, content: bytes) -> None:
    """Atomically and durably replace a file with one that only this user can read.

    Raises `ConfigurationError` with the reason if the file is left unchanged.
    """
    temporary = path.with_name(f"{path.name}.{os.getpid()}.new")
    try:
        temporary.unlink(missing_ok=True)
        with os.fdopen(
            os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb"
        ) as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)  # after the fsync, so that a crash leaves no partial content
    except OSError as error:
        with suppress(OSError):
            temporary.unlink(missing_ok=True)
        raise ConfigurationError(
            f"{path} cannot be written ({error.strerror or error}), and is unchanged: free up "
            "disk space, or grant write permission on its directory"
        ) from error
    fsync_path(path.parent)


def fsync_path(path: Path) -> None:
    """Flush a file's content, or a directory's entries, to disk."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def print_progress(text: str) -> None:
    """Print a message to stderr that explains a long wait."""
    sys.stderr.write(f"syncpoint: {escape_text(text)}\n")
    sys.stderr.flush()


# Network connections.

MAX_IDLE_SECONDS = 180.0
"""Idle time after which a connection is replaced. Load balancers and firewalls drop idle
connections after as little as four minutes, often without notifying either end.
"""

_KEEPALIVE_OPTIONS = {
    "TCP_KEEPIDLE": 30,
    "TCP_KEEPALIVE": 30,
    "TCP_KEEPINTVL": 10,
    "TCP_KEEPCNT": 3,
}
"""Probe after 30 s idle, then every 10 s, up to three times. Option names vary by platform."""


def enable_keepalive(transport: BaseTransport) -> None:
    """Enable TCP keepalive on a transport.

    The probes keep the connection alive in middleboxes that expire it within a minute, and close it
    if it was dropped.
    """
    if transport.is_closing():
        return
    connection = transport.get_extra_info("socket")
    with suppress(OSError):  # the socket was just closed
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE_OPTIONS.items():
            if hasattr(socket, name):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
