"""Retry with exponential backoff and jitter."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import Enum
from typing import TypeVar

from ..errors import ProtocolError
from ..sanitize import get_error_message
from .backoff import Backoff

_T = TypeVar("_T")


class RetryMode(Enum):
    """Whether a failed action is retried indefinitely or attempted only once."""

    FOREVER = "for ever"
    ONCE = "once"


class RetryAbandoned(Exception):
    """An action failed, and retrying would not help or is not this driver's responsibility."""


async def retry_with_backoff(
    description: str,
    attempt: Callable[[], Awaitable[_T]],
    mode: RetryMode,
    backoff_range: tuple[float, float],
    on_failure: Callable[[str, int, Exception], None],
    failure: Exception | None = None,
) -> _T:
    """Call `attempt` until it succeeds, and return its result.

    Args:
        description: Names the action in errors and for `on_failure`.
        attempt: The action.
        mode: Whether to retry at all.
        backoff_range: The initial and the maximum delay, in seconds.
        on_failure: Called with the description, the number of failures so far, and the error.
        failure: The error of a first attempt that the caller has already made.

    Raises:
        ProtocolError: Raised by `attempt`; it is never retried.
        RetryAbandoned: The action failed and `mode` is ONCE.
    """
    backoff = Backoff(*backoff_range)
    failures = 0
    while True:
        try:
            if failure is not None:
                raise failure
            return await attempt()
        except ProtocolError:
            raise
        except Exception as error:
            if mode is RetryMode.ONCE:
                raise RetryAbandoned(f"{description}: {get_error_message(error)}") from error
            failures += 1
            on_failure(description, failures, error)
        failure = None
        await backoff.sleep()
