"""Detect failures caused by temporary resource exhaustion in this process or on a server.

Threads, file descriptors, memory and connections become available again when others release them.
Such a failure is not the operation's fault, so the operation is retried later.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator

from ..errors import TransactionError
from ..sanitize import get_error_message

_ERRNOS = {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS}
_MESSAGES = (
    "can't start new thread",
    "interpreter shutdown",  # an exiting process has no threads to offer, but the next one has
    "too many open files",
    "cannot allocate memory",
    "too many clients already",
    "too many connections",
    "remaining connection slots are reserved",
    "queuepool limit",  # of SQLAlchemy
)
_POOL_TIMEOUT_CLASS = "PoolTimeout"
"""Name of the exception that psycopg_pool and httpx raise when no connection is free."""


class ResourceExhausted(Exception):
    """An operation cannot run now because a resource is temporarily exhausted."""


def is_resource_exhaustion(error: BaseException) -> bool:
    """Return whether the error, or one of its causes, indicates temporary resource exhaustion."""
    return any(map(_indicates_exhaustion, _iter_causes(error)))


def _iter_causes(error: BaseException | None) -> Iterator[BaseException]:
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)


def _indicates_exhaustion(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_resource_exhaustion, error.exceptions))
    if isinstance(error, MemoryError) or type(error).__name__ == _POOL_TIMEOUT_CLASS:
        return True
    if isinstance(error, OSError) and error.errno in _ERRNOS:
        return True
    if isinstance(error, TransactionError):
        return False  # its text may describe another process, or an old failure
    text = get_error_message(error).lower()
    return any(message in text for message in _MESSAGES)
