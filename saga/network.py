"""Recognize errors caused by the network or by a temporarily busy or unavailable server.

Such an error says nothing about the request itself, so the step is retried before the saga is
compensated.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl

from syncpoint.coordinator.transaction.decorator import walk_causes

_ERRNOS = {
    getattr(errno, name)
    for name in ("ENETDOWN", "ENETUNREACH", "EHOSTDOWN", "EHOSTUNREACH", "ENETRESET")
    if hasattr(errno, name)
}
_ERROR_CLASSES = (
    *(ConnectionError, TimeoutError, socket.gaierror, asyncio.IncompleteReadError),
    *(ssl.SSLEOFError, ssl.SSLZeroReturnError),
)
_ERROR_CLASS_NAMES = {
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
_RETRYABLE_STATUSES = {408, 425, 429, 502, 503, 504}
"""HTTP statuses that indicate a temporary condition."""


def is_network_error(error: BaseException) -> bool:
    """Return whether the error, or one of its causes, is a transient network error."""
    return any(map(_matches, walk_causes(error)))


def _matches(error: BaseException) -> bool:
    if isinstance(error, _ERROR_CLASSES) or (isinstance(error, OSError) and error.errno in _ERRNOS):
        return True
    classes = type(error).__mro__
    if any(cls.__name__ in _ERROR_CLASS_NAMES and cls.__module__ != "sqlite3" for cls in classes):
        return True
    return _get_http_status(error) in _RETRYABLE_STATUSES


def _get_http_status(error: BaseException) -> object:
    """Return the HTTP status of an httpx, requests, aiohttp or urllib error, or None."""
    response = getattr(error, "response", error)
    for name in ("status_code", "status", "code"):
        status = getattr(response, name, None)
        if type(status) is int:
            return status
    return None
