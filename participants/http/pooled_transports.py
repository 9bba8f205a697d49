"""httpx transports with httpx's default limits, whose requests wait outside httpcore's pool.

See `connection_pool` for the reasons.
"""

from __future__ import annotations

import ssl
import threading
from collections.abc import AsyncIterator, Iterator
from functools import partial
from typing import cast

import httpx

from syncpoint.coordinator.errors import ConfigurationError

from .connection_pool import (
    MAX_CONNECTIONS,
    MAX_IDLE_CONNECTIONS,
    HTTPConnectionPool,
    describe_pool_timeout,
)

_HTTPX_KEEPALIVE_SECONDS = 5.0


class PooledTransport(httpx.AsyncBaseTransport):
    """Replacement for `httpx.AsyncHTTPTransport` that survives cancelled requests."""

    def __init__(
        self, verify: ssl.SSLContext | bool = True, keepalive: float = _HTTPX_KEEPALIVE_SECONDS
    ) -> None:
        tls = httpx.create_ssl_context(verify=verify)  # slow, so the connections share it
        create = partial(httpx.AsyncHTTPTransport, verify=tls, limits=_create_limits(keepalive))
        self._pool = HTTPConnectionPool(create, keepalive)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request. Its connection is in use until the response is closed."""
        _check_request(request)
        origin = (request.url.scheme, request.url.netloc)
        try:
            connection = await self._pool.acquire(origin, get_pool_timeout(request))
        except TimeoutError as error:
            raise httpx.PoolTimeout(str(error)) from None
        try:
            response = await connection.handle_async_request(request)
        except BaseException:
            await self._pool.discard(connection)
            raise
        if response.is_closed:  # instrumentation or a mock has read it
            await self._pool.release(connection)
            return response
        stream = cast(httpx.AsyncByteStream, response.stream)
        response.stream = PooledStream(stream, self._pool, connection)
        return response

    async def aclose(self) -> None:
        await self._pool.aclose()


class PooledStream(httpx.AsyncByteStream):
    """A response body that returns its connection to the pool when it fails or is closed."""

    def __init__(
        self,
        stream: httpx.AsyncByteStream,
        pool: HTTPConnectionPool[httpx.AsyncHTTPTransport],
        connection: httpx.AsyncHTTPTransport,
    ) -> None:
        self._stream = stream
        self._pool = pool
        self._connection = connection
        self._is_closed = False

    async def __aiter__(self) -> AsyncIterator[bytes]:
        try:
            async for part in self._stream:
                yield part
        except BaseException:
            if not self._is_closed:
                self._is_closed = True
                await self._pool.discard(self._connection)
            raise

    async def aclose(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        try:
            await self._stream.aclose()
        except BaseException:
            await self._pool.discard(self._connection)
            raise
        await self._pool.release(self._connection)


class BlockingPooledTransport(httpx.BaseTransport):
    """Replacement for `httpx.HTTPTransport` that survives pool timeouts.

    A thread cannot be cancelled, so it is enough that no request queues in httpcore.
    """

    def __init__(
        self, verify: ssl.SSLContext | bool = True, keepalive: float = _HTTPX_KEEPALIVE_SECONDS
    ) -> None:
        self._inner = httpx.HTTPTransport(verify=verify, limits=_create_limits(keepalive))
        self._slots = threading.Semaphore(MAX_CONNECTIONS)

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request. Its connection is in use until the response is closed."""
        _check_request(request)
        timeout = get_pool_timeout(request)
        if not self._slots.acquire(timeout=None if timeout == float("inf") else timeout):
            raise httpx.PoolTimeout(describe_pool_timeout(timeout))
        try:
            response = self._inner.handle_request(request)
        except BaseException:
            self._slots.release()
            raise
        if response.is_closed:  # instrumentation or a mock has read it
            self._slots.release()
            return response
        stream = cast(httpx.SyncByteStream, response.stream)
        response.stream = BlockingPooledStream(stream, self._slots)
        return response

    def close(self) -> None:
        self._inner.close()


class BlockingPooledStream(httpx.SyncByteStream):
    """A response body that releases its slot when it fails or is closed."""

    def __init__(self, stream: httpx.SyncByteStream, slots: threading.Semaphore) -> None:
        self._stream = stream
        self._slots = slots
        self._is_closed = False

    def __iter__(self) -> Iterator[bytes]:
        try:
            yield from self._stream
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        try:
            self._stream.close()
        finally:
            self._slots.release()


def _create_limits(keepalive: float) -> httpx.Limits:
    """Return limits under which httpcore queues no request."""
    return httpx.Limits(
        max_connections=None,
        max_keepalive_connections=MAX_IDLE_CONNECTIONS,
        keepalive_expiry=keepalive,
    )


def get_pool_timeout(request: httpx.Request) -> float | None:
    """Return the seconds for which a request may wait for a connection."""
    timeout: float | None = request.extensions.get("timeout", {}).get("pool")
    return timeout


def _check_request(request: object) -> None:
    if not isinstance(request, httpx.Request):  # httpx would fail an assertion without a message
        raise ConfigurationError(
            f"the transport of Services works only with httpx, but got a request of "
            f"{type(request).__module__}: give it to httpx.AsyncClient or httpx.Client"
        )
