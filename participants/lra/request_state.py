"""State of one HTTP request, shared by the middleware, the endpoint and its barriers."""

from __future__ import annotations

import hashlib
import itertools
import secrets
import threading
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .client import LRAClient, RequestSteps
    from .context import ActionRefused

    DeferredEnd = tuple[LRAClient, Callable[[bool], RequestSteps[None]]]
    """A client, and the steps that end an action given whether the request failed."""

MAX_BODY_BYTES = 1024 * 1024
"""The middleware reads a body up to this size in advance, to recognize a repeated request."""


def fingerprint_request(method: str, target: str, headers: Mapping[str, str], body: bytes) -> str:
    """Hash the parts of a request that a retry repeats; return "" if it cannot be recognized.

    Args:
        method: The HTTP method.
        target: The path and query string.
        headers: The headers, with lowercase names.
        body: The whole body, or more than `MAX_BODY_BYTES` bytes of it.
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
