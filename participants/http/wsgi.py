"""Middleware for Flask, Django and any other WSGI application (PEP 3333)."""

from __future__ import annotations

import json
import traceback
from collections.abc import Callable, Coroutine, Iterable, Sequence
from http import HTTPStatus
from http.client import responses
from typing import Any

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.transaction.context import enter_blocking, reset_current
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
    reject_for_log_outage,
)
from .messages import (
    CALL_HEADER,
    FENCE_HEADER,
    PROBE,
    REFUSED_HEADER,
    SECOND_PHASE_PATH,
    VOTES_HEADER,
)

StartResponse = Callable[..., Any]
Application = Callable[[dict[str, Any], StartResponse], Iterable[bytes]]

_CALL = "HTTP_" + CALL_HEADER.upper().replace("-", "_")
_FENCE = "HTTP_" + FENCE_HEADER.upper().replace("-", "_")


class WSGITransactionMiddleware:
    """WSGI middleware that joins the caller's transaction.

        app.wsgi_app = WSGITransactionMiddleware(app.wsgi_app, coordinator=..., secret=...)

    The equivalent of `TransactionMiddleware` for synchronous applications.

    Args:
        app: The WSGI application.
        coordinator: The service's coordinator. The first request that needs it opens it.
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
        self._runner = coordinator.blocking

    def __call__(self, environ: dict[str, Any], start_response: StartResponse) -> Iterable[bytes]:
        path = environ.get("PATH_INFO", "")
        try:
            if environ["REQUEST_METHOD"] == "POST" and path.endswith(SECOND_PHASE_PATH):
                body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
                response = self._handler.second_phase(body, has_call_header=_CALL in environ)
                headers = [("Content-Type", "text/plain"), (VOTES_HEADER, PROBE)]
                return _respond(start_response, 200, headers, self._runner.run(response).encode())
            if _FENCE in environ:
                self._admit(self._handler.check_fences(environ[_FENCE]))
            header = environ.get(_CALL)
            if header is None:
                return self._app(environ, start_response)
            trace = environ.get("HTTP_TRACEPARENT")
            transaction, call = self._admit(self._begin(header, trace))
        except CallRejected as rejected:
            headers = [(REFUSED_HEADER, str(rejected).encode("ascii", "replace").decode())]
            return _respond_with_error(start_response, rejected.status, headers, str(rejected))
        environ[_CALL] = self._handler.mark_forwarded(header)
        return self._run_in_transaction(transaction, call, environ, start_response)

    def _admit[T](self, check: Coroutine[Any, Any, T]) -> T:
        """Run a check that precedes the application. The first one opens the coordinator."""
        try:
            return self._runner.run(check)
        except LogUnavailable as error:
            raise reject_for_log_outage() from error

    async def _begin(self, header: str, trace: str | None) -> tuple[CalleeTransaction, str]:
        return self._handler.begin(header, trace, blocking=True)

    def _run_in_transaction(
        self,
        transaction: CalleeTransaction,
        call: str,
        environ: dict[str, Any],
        start_response: StartResponse,
    ) -> Iterable[bytes]:
        response = _BufferedWSGIResponse()
        token = enter_blocking(transaction)
        try:
            body = response.collect(self._app(environ, response.start))
            if not (transaction.is_doomed or transaction.is_over):
                transaction.hooks.run_before_commit_blocking()
        except BaseException as error:
            votes = self._end(transaction, call, 500, error)
            if not isinstance(error, Exception):
                raise
            if error is not transaction.overload:
                _log_exception(environ, error)
            return _respond_with_error(start_response, *describe_failure(transaction, votes))
        finally:
            reset_current(token)
        code = response.code
        votes = self._end(transaction, call, code, None)
        relayed = (value for name, value in response.headers if name.title() == VOTES_HEADER)
        if (status := self._handler.choose_status(transaction, code, votes, relayed)) != code:
            response.status = f"{status} {responses.get(status, 'Unknown')}"
        added = list_added_headers(transaction, votes, (name for name, _ in response.headers))
        start_response(response.status, [*response.headers, *added])
        return [body]

    def _end(
        self, transaction: CalleeTransaction, call: str, status: int, error: BaseException | None
    ) -> str:
        """End the call and return the votes. After-end hooks run as for any other transaction."""
        release_context(transaction)
        try:
            return self._runner.run(self._handler.end(call, status, error))
        finally:
            transaction.hooks.run_after_end_blocking(transaction.outcome)


class _BufferedWSGIResponse:
    """Buffers a response until the request's work is prepared."""

    def __init__(self) -> None:
        self.status = ""
        self.headers: Headers = []
        self._written: list[bytes] = []

    @property
    def code(self) -> int:
        return int(self.status.partition(" ")[0])

    def start(self, status: str, headers: Headers, error: Any = None) -> Callable[[bytes], None]:
        self.status = status
        self.headers = headers
        return self._written.append

    def collect(self, body: Iterable[bytes]) -> bytes:
        """Return the whole body. Raises `ConfigurationError` if it is too long to buffer."""
        length = 0
        try:
            for part in body:
                self._written.append(part)
                length += len(part)
                if length > MAX_RESPONSE_BYTES:
                    raise ConfigurationError(RESPONSE_TOO_LONG)
        finally:
            close = getattr(body, "close", None)
            if close is not None:
                close()
        if not self.status:
            raise ConfigurationError("the application returned without a complete response")
        return b"".join(self._written)


def _log_exception(environ: dict[str, Any], error: BaseException) -> None:
    """Write a traceback to `wsgi.errors`, as the server would for an unhandled exception."""
    environ["wsgi.errors"].write("".join(traceback.format_exception(error)))


def _respond_with_error(
    start: StartResponse, status: int, headers: Headers, reason: str
) -> Iterable[bytes]:
    headers = [("Content-Type", "application/json"), *headers]
    return _respond(start, status, headers, json.dumps({"error": reason}).encode())


def _respond(start: StartResponse, status: int, headers: Headers, body: bytes) -> Iterable[bytes]:
    phrase = f"{status} {HTTPStatus(status).phrase}"
    start(phrase, [*headers, ("Content-Length", str(len(body)))])
    return [body]
