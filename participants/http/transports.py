"""httpx transports that propagate the current transaction to participating services."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Protocol

import httpx

from syncpoint.coordinator.transaction.remote import trace_headers
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from .messages import CALL_HEADER, CallMessage, MessageSigner
from .remote_service import RemoteService


class CallRouter(Protocol):
    """The part of `Services` that its transports use."""

    seal: MessageSigner

    def transaction_for(self, url: httpx.URL, *, blocking: bool) -> GlobalTransaction | None: ...

    def fences_for(self, url: httpx.URL) -> dict[str, str]: ...

    async def begin(
        self, transaction: GlobalTransaction, url: httpx.URL
    ) -> tuple[RemoteService, CallMessage]: ...


class Transport(httpx.AsyncBaseTransport):
    """Transport for `httpx.AsyncClient`, created by `Services.transport`."""

    def __init__(self, services: CallRouter, inner: httpx.AsyncBaseTransport) -> None:
        self._services = services
        self._inner = inner

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request and add the service's votes to the current transaction.

        Args:
            request: The request to send.

        Returns:
            The response, after its votes have been recorded.

        Raises:
            TransactionError: The transaction can no longer commit, or has started to finish.
            OutcomeUnknown: The service may have done the work outside the transaction.
        """
        transaction = self._services.transaction_for(request.url, blocking=False)
        fences = self._services.fences_for(request.url)
        if transaction is None:
            with _with_headers(request, fences):
                return await self._inner.handle_async_request(request)
        service, call = await self._services.begin(transaction, request.url)
        try:
            signed = self._services.seal.sign(call)
            with (
                _with_transaction_headers(request, signed, transaction),
                _with_headers(request, fences),
            ):
                response = await self._inner.handle_async_request(request)
        except BaseException as error:
            service.record_lost_call(transaction, call, request.method, error)
            raise
        try:
            status, headers = response.status_code, response.headers
            await service.process_response(transaction, call, request.method, status, headers)
        except BaseException:
            await response.aclose()
            raise
        return response

    async def aclose(self) -> None:
        await self._inner.aclose()


class BlockingTransport(httpx.BaseTransport):
    """Transport for `httpx.Client`, created by `Services.blocking.transport`."""

    def __init__(self, services: CallRouter, inner: httpx.BaseTransport) -> None:
        self._services = services
        self._inner = inner

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request in a synchronous transaction. See `Transport.handle_async_request`."""
        transaction = self._services.transaction_for(request.url, blocking=True)
        fences = self._services.fences_for(request.url)
        if transaction is None:
            with _with_headers(request, fences):
                return self._inner.handle_request(request)
        service, call = transaction.run(self._services.begin(transaction, request.url))
        try:
            signed = self._services.seal.sign(call)
            with (
                _with_transaction_headers(request, signed, transaction),
                _with_headers(request, fences),
            ):
                response = self._inner.handle_request(request)
        except BaseException as error:
            lose = transaction.loop.call_soon_threadsafe
            lose(service.record_lost_call, transaction, call, request.method, error)
            raise
        try:
            status, headers = response.status_code, response.headers
            transaction.run(
                service.process_response(transaction, call, request.method, status, headers)
            )
        except BaseException:
            response.close()
            raise
        return response

    def close(self) -> None:
        self._inner.close()


@contextmanager
def _with_transaction_headers(
    request: httpx.Request, text: str, transaction: GlobalTransaction
) -> Iterator[None]:
    """Add the headers temporarily, because httpx copies a request's headers to its redirect."""
    trace = {} if "traceparent" in request.headers else trace_headers(transaction)
    with _with_headers(request, {CALL_HEADER: text, **trace}):
        yield


@contextmanager
def _with_headers(request: httpx.Request, headers: Mapping[str, str]) -> Iterator[None]:
    request.headers.update(headers)
    try:
        yield
    finally:
        for name in headers:
            del request.headers[name]
