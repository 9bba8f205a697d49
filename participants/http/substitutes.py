"""The hook by which `syncpoint.testing.stand_in` receives the requests to a participant's URLs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from .remote_service import DecisionSender


class ServiceSubstitute(Protocol):
    """Answers instead of the services of one `Services` participant."""

    @property
    def sender(self) -> DecisionSender:
        """Takes their second-phase requests."""

    def intercept(
        self, request: Any, was_sent: Callable[[BaseException], bool]
    ) -> Callable[[Any], Awaitable[Any]] | None:
        """Return the function that sends an asynchronous request, or None if it is not listed."""

    def intercept_blocking(
        self, request: Any, was_sent: Callable[[BaseException], bool]
    ) -> Callable[[Any], Any] | None:
        """Return the function that sends a synchronous request, or None if it is not listed."""


SUBSTITUTES: dict[object, ServiceSubstitute] = {}
"""The substitute of each `Services` participant. Empty outside tests."""
