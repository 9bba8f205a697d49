"""Middleware for FastAPI, Starlette, Django and any other ASGI 3 application."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable, MutableMapping, Sequence
from typing import Any

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted
from syncpoint.coordinator.transaction.context import get_current, reset_current, set_current
from syncpoint.coordinator.transaction.remote import CalleeTransaction
from syncpoint.coordinator.transaction.tasks import release_context

from .handler import (
    MAX_RESPONSE_BYTES,
    RESPONSE_TOO_LONG,
    CallHandler,
    CallRejected,
    Headers,
    describe_failure,
    list_added_headers,
)
from .messages import (
    CALL_HEADER,
    FENCE_HEADER,
    PROBE,
    REFUSED_HEADER,
    SECOND_PHASE_PATH,
    VOTES_HEADER,
)

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Any, Any, Any], Awaitable[None]]

_CALL = CALL_HEADER.lower().encode()
_VOTES = VOTES_HEADER.lower().encode()
_FENCE = FENCE_HEADER.lower().encode()


class TransactionMiddleware:
    """ASGI middleware that joins the caller's transaction.

        app.add_middleware(TransactionMiddleware, coordinator=coordinator, secret=secret)

    A request with a transaction header runs in that transaction, and `@coordinator.transactional`
    functions join it. When the response is complete, their work is prepared and the votes are sent
    with it. Other requests pass through, and each function follows its own `propagation`.

    Args:
        app: The ASGI application.
        coordinator: The service's coordinator. It must be open on the application's event loop.
        secret: The secret that all services of the cluster share. To rotate it, give a list: the
            first one signs, and all are accepted.

    Raises:
        ConfigurationError: A secret is too short, or `coordinator` is not a `Coordinator`.
    """

    def __init__(
        self, app: Application, *, coordinator: Coordinator, secret: str | Sequence[str]
    ) -> None:
        self._app = app
        self._handler = CallHandler(coordinator, secret)

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        if (earlier := get_current()) is not None and earlier.is_left:
            release_context(earlier)  # a server may pass on the context of the previous request
        header = _get_header(scope, _CALL)
        joined = None
        try:
            if scope["method"] == "POST" and scope["path"].endswith(SECOND_PHASE_PATH):
                await self._second_phase(header is not None, receive, send)
                return
            await self._handler.check_fences(_get_header(scope, _FENCE))
            if header is not None:
                joined = self._handler.begin(header, _get_header(scope, b"traceparent"))
                marked = self._handler.mark_forwarded(header).encode()
                scope["headers"] = [
                    (name, marked if name.lower() == _CALL else value)
                    for name, value in scope["headers"]
                ]
        except CallRejected as rejected:
            await _send_rejection(send, rejected)
            return
        if joined is None:
            await self._app(scope, receive, send)
        else:
            await self._run_in_transaction(*joined, scope, receive, send)

    async def _run_in_transaction(
        self, transaction: CalleeTransaction, call: str, scope: Any, receive: Receive, send: Send
    ) -> None:
        response = _BufferedASGIResponse(self._handler, transaction, call, send)
        token = set_current(transaction)
        try:
            async with asyncio.timeout_at(transaction.deadline) as response.timer:
                await self._app(scope, receive, response.send)
            if not response.is_released:
                transaction.is_interrupted = True  # as by Django, when the client disconnects
                raise ConfigurationError("the application returned without a complete response")
        except BaseException as error:
            if not response.is_released:
                await response.fail(error)
            # The server would log a traceback and close the connection, which adds to the load.
            if error is not transaction.overload:
                raise
        finally:
            reset_current(token)

    async def _second_phase(self, has_call_header: bool, receive: Receive, send: Send) -> None:
        body = b""
        while True:
            message = await receive()
            if message["type"] != "http.request":
                return  # the caller disconnected and will retry
            body += message.get("body", b"")
            if not message.get("more_body", False):
                break
        text = await self._handler.second_phase(body, has_call_header=has_call_header)
        headers = [(b"content-type", b"text/plain"), (_VOTES, PROBE.encode())]
        await _send_response(send, 200, headers, text.encode())


class _BufferedASGIResponse:
    """Buffers a response until the request's work is prepared."""

    def __init__(
        self, handler: CallHandler, transaction: CalleeTransaction, call: str, send: Send
    ) -> None:
        self.is_released = False
        """True once the call has ended, after which messages are no longer buffered."""
        self.timer: asyncio.Timeout | None = None
        """The handler's deadline. It does not apply to background work after the response."""
        self._is_ended = False
        self._handler = handler
        self._transaction = transaction
        self._call = call
        self._send = send
        self._start: Message = {}
        self._body: list[bytes] = []
        self._length = 0

    async def send(self, message: Message) -> None:
        if self.is_released:
            await self._send(message)
        elif message["type"] == "http.response.start":
            self._start = message
            if self._transaction.handled_error is None:
                # Starlette sends an exception handler's response from its `except` block.
                self._transaction.handled_error = sys.exception()
        elif message["type"] == "http.response.body":
            self._body.append(message.get("body", b""))
            self._length += len(self._body[-1])
            if self._length > MAX_RESPONSE_BYTES:
                raise ConfigurationError(RESPONSE_TOO_LONG)
            if not message.get("more_body", False):
                await self._vote_and_send()
        else:
            await self._send(message)

    async def _vote_and_send(self) -> None:
        error = await self._run_before_commit()
        status = self._start["status"]
        self._is_ended = True
        votes = await self._end(status, error)
        if self.timer is not None and not self.timer.expired():
            self.timer.reschedule(None)
        if error is not None:
            await self._send_failure(votes)
            raise error
        headers = list(self._start.get("headers", ()))
        relayed = (value.decode("latin-1") for name, value in headers if name.lower() == _VOTES)
        status = self._handler.choose_status(self._transaction, status, votes, relayed)
        names = (name.decode("latin-1") for name, _ in headers)
        headers += _encode_headers(list_added_headers(self._transaction, votes, names))
        await self._send({**self._start, "status": status, "headers": headers})
        await self._send({"type": "http.response.body", "body": b"".join(self._body)})

    async def _run_before_commit(self) -> BaseException | None:
        """Run the before-commit hooks, which flush ORM sessions, and return any exception."""
        transaction = self._transaction
        if transaction.is_doomed or transaction.is_over:
            return None
        try:
            if transaction.blocking:
                await asyncio.to_thread(transaction.hooks.run_before_commit_blocking)
            else:
                await transaction.hooks.run_before_commit()
        except Exception as error:
            return error
        return None

    async def fail(self, error: BaseException) -> None:
        """Roll back and respond with an error and a no vote, which the framework's page lacks."""
        if self._is_ended:
            return  # cancelled during prepare; without votes the caller cannot commit
        late = asyncio.get_running_loop().time() >= self._transaction.deadline
        if isinstance(error, TimeoutError) and late:
            self._transaction.is_interrupted = True
            error = TransactionAborted("the deadline of the caller passed", retryable=True)
        await self._send_failure(await self._end(500, error))

    async def _end(self, status: int, error: BaseException | None) -> str:
        """End the call and return the votes. After-end hooks run as for any other transaction."""
        transaction = self._transaction
        release_context(transaction)  # the hooks and background tasks follow in this context
        if status >= 400 and _is_interruption(status, error or transaction.handled_error):
            transaction.is_interrupted = True
        try:
            votes = await self._handler.end(self._call, status, error)
            self.is_released = True
        finally:
            if transaction.blocking:
                after_end = transaction.hooks.run_after_end_blocking
                await asyncio.to_thread(after_end, transaction.outcome)
            else:
                await transaction.hooks.run_after_end(transaction.outcome)
        return votes

    async def _send_failure(self, votes: str) -> None:
        status, added, reason = describe_failure(self._transaction, votes)
        headers = [(b"content-type", b"application/json"), *_encode_headers(added)]
        await _send_response(self._send, status, headers, json.dumps({"error": reason}).encode())


def _is_interruption(status: int, error: BaseException | None) -> bool:
    """Return whether a call failed by a cancellation or a timeout, also of an inner middleware."""
    if isinstance(error, BaseExceptionGroup):
        return any(_is_interruption(status, each) for each in error.exceptions)
    if isinstance(error, TimeoutError):
        error = error.__context__
    return isinstance(error, asyncio.CancelledError) or status in (408, 504)


def _get_header(scope: Any, name: bytes) -> str | None:
    values = (value for key, value in scope["headers"] if key.lower() == name)
    value: bytes | None = next(values, None)
    return None if value is None else value.decode("latin-1")


def _encode_headers(headers: Headers) -> list[tuple[bytes, bytes]]:
    return [(name.lower().encode(), value.encode()) for name, value in headers]


async def _send_rejection(send: Send, rejected: CallRejected) -> None:
    reason = str(rejected)
    headers = [
        (b"content-type", b"application/json"),
        (REFUSED_HEADER.lower().encode(), reason.encode("ascii", "replace")),
    ]
    await _send_response(send, rejected.status, headers, json.dumps({"error": reason}).encode())


async def _send_response(
    send: Send, status: int, headers: list[tuple[bytes, bytes]], body: bytes
) -> None:
    headers = [*headers, (b"content-length", str(len(body)).encode())]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
