"""The current task's or thread's long running action, and its propagation to HTTP requests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

import httpx
import msgspec

from syncpoint.coordinator.errors import TransactionError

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


class NamedParticipant(Protocol):
    """The part of an LRA `Participant` that identifies its barrier rows."""

    @property
    def name(self) -> str: ...


class ActionContext(msgspec.Struct, frozen=True):
    """The action that code runs in. `task` is "work" in an endpoint, else the callback's name."""

    action: Action
    participant: NamedParticipant | None = None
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
        inner: The transport that sends the requests. Defaults to httpx's own.
    """

    def __init__(self, inner: httpx.AsyncBaseTransport | None = None) -> None:
        self._inner = inner or httpx.AsyncHTTPTransport()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request with the current action's header.

        Args:
            request: The request. An action header that it already has is kept.

        Returns:
            The inner transport's response.
        """
        with _with_action_header(request):
            return await self._inner.handle_async_request(request)

    async def aclose(self) -> None:
        """Close the inner transport."""
        await self._inner.aclose()


class BlockingTransport(httpx.BaseTransport):
    """Transport for `httpx.Client` that propagates the current action to each request.

    Args:
        inner: The transport that sends the requests. Defaults to httpx's own.
    """

    def __init__(self, inner: httpx.BaseTransport | None = None) -> None:
        self._inner = inner or httpx.HTTPTransport()

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request with the current action's header.

        Args:
            request: The request. An action header that it already has is kept.

        Returns:
            The inner transport's response.
        """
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
