"""The context of running code: its long running action, and the HTTP request that it serves.

The action belongs to the current task or thread, and the transports propagate it to outgoing
requests. The middleware, the endpoint and its barriers share one `RequestState`.
"""

from __future__ import annotations

import hashlib
import inspect
import itertools
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

import httpx
import msgspec

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.runtime.import_hook import get_imported

from ..http.pooled_transports import BlockingPooledTransport, PooledTransport
from ..local.adapters import is_instance
from .protocol import CONTEXT


class Action(msgspec.Struct, frozen=True):
    """A long running action.

    Attributes:
        id: The action's URL.
        parent: The URL of the enclosing action, or "" if it is not nested.
        status: The final status in an `after` callback, otherwise "".
    """

    id: str
    parent: str = ""
    status: str = ""


class ActionRefused(TransactionError):
    """The request's action, or its lack of one, does not allow the operation.

    The middleware responds with `status` and the message.

    Args:
        status: The HTTP status code.
        reason: The error message.
    """

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status


class PossibleDuplicate(ActionRefused):
    """Rejection of work that may already have been done. The caller decides how the action ends."""


class ActionContext(msgspec.Struct, frozen=True):
    """The action that code runs in. `task` is "work" in an endpoint, else the callback's name."""

    action: Action
    participant: Participant | None = None
    task: str = "work"


_current_context: ContextVar[ActionContext | None] = ContextVar("syncpoint_lra", default=None)


def current() -> Action | None:
    """Return the current long running action.

    Returns:
        The action, or None outside of one.
    """
    context = _current_context.get()
    return None if context is None else context.action


def current_context() -> ActionContext | None:
    """Return the current action together with its participant and task, or None."""
    return _current_context.get()


@contextmanager
def use_context(context: ActionContext | None) -> Iterator[None]:
    """Run the block in the given action context, or outside any action if it is None."""
    token = _current_context.set(context)
    try:
        yield
    finally:
        _current_context.reset(token)


def headers() -> dict[str, str]:
    """Return the header that propagates the current action, for clients other than httpx.

    Returns:
        The `Long-Running-Action` header, or an empty dictionary outside an action.
    """
    action = current()
    return {} if action is None else {CONTEXT: action.id}


class Transport(httpx.AsyncBaseTransport):
    """Transport for `httpx.AsyncClient` that propagates the current action to each request.

    Use it as `httpx.AsyncClient(transport=lra.Transport())`.

    Args:
        inner: The transport that sends the requests. The default opens up to 100 connections.
    """

    def __init__(self, inner: httpx.AsyncBaseTransport | None = None) -> None:
        self._inner = inner or PooledTransport()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request with the current action's header, unless it already has one."""
        with _with_action_header(request):
            return await self._inner.handle_async_request(request)

    async def aclose(self) -> None:
        """Close the inner transport."""
        await self._inner.aclose()


class BlockingTransport(httpx.BaseTransport):
    """Transport for `httpx.Client` that propagates the current action to each request.

    Args:
        inner: The transport that sends the requests. The default opens up to 100 connections.
    """

    def __init__(self, inner: httpx.BaseTransport | None = None) -> None:
        self._inner = inner or BlockingPooledTransport()

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request with the current action's header, unless it already has one."""
        with _with_action_header(request):
            return self._inner.handle_request(request)

    def close(self) -> None:
        """Close the inner transport."""
        self._inner.close()


@contextmanager
def _with_action_header(request: httpx.Request) -> Iterator[None]:
    """Add the action header temporarily, because httpx copies a request's headers to redirects."""
    added = {} if CONTEXT in request.headers else headers()
    request.headers.update(added)
    try:
        yield
    finally:
        for name in added:
            del request.headers[name]


# Endpoints and error responses of web frameworks, recognized without importing them.

_STATUS_LINES = {f"{status} {status.phrase}".lower() for status in HTTPStatus}


def is_endpoint(
    function: Callable[..., Any], arguments: Iterable[object], request: Mapping[str, Any]
) -> bool:
    """Return whether Starlette, Django or Flask routed the current request to `function`.

    `request` is the ASGI scope or WSGI environment. Django's request is among the `arguments`.
    """
    views = [request.get("endpoint")]
    for argument in arguments:
        if is_instance(argument, "django.http", "HttpRequest") or is_instance(
            argument, "rest_framework.request", "Request"
        ):
            views.append(getattr(getattr(argument, "resolver_match", None), "func", None))
    flask = get_imported("flask")
    if flask is not None and flask.has_request_context():
        views.append(flask.current_app.view_functions.get(flask.request.endpoint))
    method = str(request.get("method") or request.get("REQUEST_METHOD")).lower()
    views += [getattr(getattr(view, "view_class", view), method, None) for view in views]
    return any(view and _unwrap(view) is _unwrap(function) for view in views)


def shows_error(result: object, arguments: Iterable[object]) -> bool:
    """Return whether a function's result, or the response that FastAPI passed it, is an error."""
    if isinstance(result, tuple) and len(result) > 1:  # Flask: body, status or headers
        if isinstance(result[1], int | str):
            return _is_error(result[1])
        result = result[0]
    if is_instance(result, "werkzeug.exceptions", "HTTPException"):
        return _is_error(getattr(result, "code", None))
    if hasattr(result, "status_code"):
        return _is_error(result.status_code)
    return any(
        _is_error(getattr(argument, "status_code", None))
        for argument in arguments
        if is_instance(argument, "starlette.responses", "Response")
    )


def _is_error(status: object) -> bool:
    if isinstance(status, str):
        # Outside Flask, text that merely starts with a number is the function's data.
        is_status = _is_in_flask() or status.strip().lower() in _STATUS_LINES
        code = status.strip().partition(" ")[0]
        return is_status and len(code) == 3 and code.isdecimal() and int(code) >= 400
    return isinstance(status, int) and status >= 400


def _is_in_flask() -> bool:
    """Return whether Flask, or its asynchronous counterpart Quart, is handling a request."""
    modules = (get_imported(name) for name in ("flask", "quart"))
    return any(module and module.has_request_context() for module in modules)


def _unwrap(function: Callable[..., Any]) -> object:
    inner = inspect.unwrap(function)
    return getattr(inner, "__func__", inner)


# The state of one HTTP request.

if TYPE_CHECKING:
    from .client import LRAClient, RequestSteps
    from .participant import Participant

    DeferredEnd = tuple[LRAClient, Callable[[bool], RequestSteps[None]]]
    """A client, and the steps that end an action given whether the request failed."""

MAX_BODY_BYTES = 1024 * 1024
"""The middleware reads a body up to this size in advance, to recognize a repeated request."""


def fingerprint_request(method: str, target: str, headers: Mapping[str, str], body: bytes) -> str:
    """Hash the parts of a request that a retry repeats; return "" if it cannot be recognized.

    `target` is the path and query string, and `headers` have lowercase names. `body` is whole, or
    longer than `MAX_BODY_BYTES`.
    """
    key = headers.get("idempotency-key", "")
    if not key and len(body) > MAX_BODY_BYTES:
        return ""
    digest = hashlib.sha256(ascii((method, target, key)).encode())
    digest.update(b"" if key else body)
    return digest.hexdigest()


class RequestState:
    """One request to the service.

    Attributes:
        request: The ASGI scope or WSGI environment.
        fingerprint: The result of `fingerprint_request`, or "".
        rejection: The error to send instead of the application's response.
        has_failed: Whether the response is an error; None until its status is known.
        has_rolled_back: Whether a numbered barrier block has failed.
        id: A random value that distinguishes this request from its repeats.
    """

    def __init__(self, request: Mapping[str, Any], fingerprint: str) -> None:
        self.request = request
        self.fingerprint = fingerprint
        self.rejection: ActionRefused | None = None
        self.has_failed: bool | None = None
        self.has_rolled_back = False
        self.id = secrets.token_hex(8)
        self._lock = threading.Lock()
        self._deferred: list[DeferredEnd] = []
        self._blocks: set[int] = set()
        self._next_block = 0

    def defer(self, deferred: DeferredEnd) -> bool:
        """End an action once the response status is known; return False if it is known already."""
        with self._lock:
            if self.has_failed is None:
                self._deferred.append(deferred)
            return self.has_failed is None

    def record_status(self, status: int) -> list[tuple[LRAClient, RequestSteps[None]]]:
        """Record the response status, and return the deferred steps. Only the first call counts."""
        with self._lock:
            if self.has_failed is not None:
                return []
            self.has_failed = status >= 400 or self.rejection is not None
            return [(client, end(self.has_failed)) for client, end in self._deferred]

    def claim_block(self) -> int:
        """Number a barrier block with the lowest number that no running or committed block has."""
        with self._lock:
            number = next(n for n in itertools.count(self._next_block) if n not in self._blocks)
            self._blocks.add(number)
            self._next_block = number + 1
            return number

    def release_block(self, number: int) -> None:
        """Free the number of a block that rolled back, so that its retry gets the same one."""
        with self._lock:
            self.has_rolled_back = True
            self._blocks.discard(number)
            self._next_block = min(self._next_block, number)


current_request: ContextVar[RequestState | None] = ContextVar("syncpoint_lra_visit", default=None)
