"""Recognize errors caused by the network or by a temporarily busy or unavailable server.

Such an error says nothing about the request itself, so the step is retried before the saga is
compensated.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl

from syncpoint.coordinator.transaction.decorator import causes

_NUMBERS = {
    getattr(errno, name)
    for name in ("ENETDOWN", "ENETUNREACH", "EHOSTDOWN", "EHOSTUNREACH", "ENETRESET")
    if hasattr(errno, name)
}
_CLASSES = (
    *(ConnectionError, TimeoutError, socket.gaierror, asyncio.IncompleteReadError),
    *(ssl.SSLEOFError, ssl.SSLZeroReturnError),
)
_NAMES = {
    "TransportError",  # httpx
    "ClientConnectionError",  # aiohttp
    "ClientPayloadError",
    "ConnectionError",  # requests, redis, botocore
    "Timeout",
    "TimeoutError",
    "ChunkedEncodingError",
    "IncompleteRead",  # http.client
    "APIConnectionError",  # clients of payment providers
    "OperationalError",  # databases
}
_STATUSES = {408, 425, 429, 502, 503, 504}
"""HTTP statuses that indicate a temporary condition."""


def is_of_the_network(error: BaseException) -> bool:
    """Return whether the error, or one of its causes, is a transient network error."""
    return any(map(_is_one, causes(error)))


def _is_one(error: BaseException) -> bool:
    if isinstance(error, _CLASSES) or (isinstance(error, OSError) and error.errno in _NUMBERS):
        return True
    classes = type(error).__mro__
    if any(cls.__name__ in _NAMES and cls.__module__ != "sqlite3" for cls in classes):
        return True
    return _status(error) in _STATUSES


def _status(error: BaseException) -> object:
    """Return the HTTP status of an httpx, requests, aiohttp or urllib error, or None."""
    response = getattr(error, "response", error)
    for name in ("status_code", "status", "code"):
        status = getattr(response, name, None)
        if type(status) is int:
            return status
    return None
