"""httpx transports that propagate the current transaction to participating services."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing, closing
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, cast

import httpx

from .call_queue import ClientPool
from .calls import Caller
from .connection_pool import MAX_CONNECTIONS
from .messages import VOTES_HEADER
from .pooled_transports import BlockingPooledTransport, PooledTransport, get_pool_timeout

if TYPE_CHECKING:
    from .participant import Services

_STATUS = attrgetter("status_code")


class ServiceTransport(httpx.AsyncBaseTransport):
    """Transport for `httpx.AsyncClient`, created by `Services.transport`."""

    def __init__(self, services: Services, inner: httpx.AsyncBaseTransport) -> None:
        self._caller = _create_caller(services, inner, httpx.Response.aclose)
        self._inner = inner

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request and add the service's votes to the current transaction."""
        return cast(httpx.Response, await self._caller.call(request, self._send))

    async def _send(self, request: httpx.Request) -> httpx.Response:
        response = await self._inner.handle_async_request(request)
        if _awaits_body(response):
            async with aclosing(cast(httpx.AsyncByteStream, response.stream)) as stream:
                response.stream = httpx.ByteStream(b"".join([part async for part in stream]))
        return response

    async def aclose(self) -> None:
        await self._inner.aclose()


class BlockingServiceTransport(httpx.BaseTransport):
    """Transport for `httpx.Client`, created by `Services.blocking.transport`."""

    def __init__(self, services: Services, inner: httpx.BaseTransport) -> None:
        self._caller = _create_caller(services, inner, httpx.Response.close)
        self._inner = inner

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request and add the service's votes to the current transaction."""
        return cast(httpx.Response, self._caller.call_blocking(request, self._send))

    def _send(self, request: httpx.Request) -> httpx.Response:
        response = self._inner.handle_request(request)
        if _awaits_body(response):
            with closing(cast(httpx.SyncByteStream, response.stream)) as stream:
                response.stream = httpx.ByteStream(b"".join(stream))
        return response

    def close(self) -> None:
        self._inner.close()


def _create_caller(services: Services, inner: object, close: Callable[[Any], Any]) -> Caller:
    is_mock = isinstance(inner, httpx.MockTransport)
    return Caller(services, _STATUS, close, _was_sent, partial(_find_pool, inner), is_mock=is_mock)


def _awaits_body(response: httpx.Response) -> bool:
    """Votes count after the body has arrived, since a program takes a read error for a lost call.

    The body is kept undecoded and unread, so that it can still be streamed.
    """
    return VOTES_HEADER in response.headers and not response.is_closed


def _find_pool(inner: object, request: httpx.Request) -> ClientPool | None:
    if not isinstance(inner, PooledTransport | BlockingPooledTransport):
        return None  # httpx does not reveal the limits of the application's own transport
    return ClientPool(inner, MAX_CONNECTIONS, get_pool_timeout(request), httpx.PoolTimeout)


def _was_sent(error: BaseException) -> bool:
    return not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout | httpx.PoolTimeout)
