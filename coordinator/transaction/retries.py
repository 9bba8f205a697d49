"""Decide whether a failed transaction may run again, and after which delay.

`@coordinator.transactional` applies these rules between the `attempts` of a call.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable

from ..errors import Overloaded
from ..runtime.retry import exponential_delay
from ..runtime.temporary_errors import RETRIED_BY_TRANSACTIONS, classify

INITIAL_BACKOFF_SECONDS = 0.05
MAX_BACKOFF_SECONDS = 2.0

RetryCallbacks = list[Callable[[], Awaitable[None]]]


class AttemptState:
    """What one attempt's transaction leaves for the next attempt of the same call."""

    may_be_retried = False
    """True after a retryable abort, which `attempts` or the caller's own loop may repeat."""
    before_retry: RetryCallbacks | None = None
    """Awaited at the start of an asynchronous function's next attempt, in its transaction."""

    async def begin_attempt(self, callbacks: RetryCallbacks) -> None:
        """Run the callbacks of the previous attempt, and collect the next one's in their list."""
        self.before_retry = callbacks
        for _ in range(len(callbacks)):
            await callbacks.pop(0)()

    def note_abort(self, error: BaseException) -> None:
        """Record whether the error with which the transaction has aborted allows a retry."""
        self.may_be_retried = is_retryable(error)


def is_retryable(error: BaseException) -> bool:
    """Return whether a transaction that failed with this error may succeed if it runs again.

    Args:
        error: An exception of Syncpoint, of a PostgreSQL or MySQL driver, or of an ORM.

    Returns:
        False if the error would recur, or if the transaction may have committed.
    """
    return bool(classify(error) & RETRIED_BY_TRANSACTIONS)


def was_rejected_early(error: BaseException) -> bool:
    """Return whether the error or a cause is an early rejection, whose retry would add to the load.

    An attempt that has timed out is retried. If the overload lasts, that retry is rejected early.
    """
    seen: set[int] = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in seen:
        if isinstance(cause, Overloaded):
            return not cause.timed_out
        if isinstance(cause, BaseExceptionGroup):
            return any(map(was_rejected_early, cause.exceptions))
        seen.add(id(cause))
        cause = cause.__cause__
    return False


def backoff_delay(attempt: int) -> float:
    """Return the seconds to wait before a retry, with full jitter (AWS, "Exponential Backoff")."""
    ceiling = exponential_delay(INITIAL_BACKOFF_SECONDS, attempt, MAX_BACKOFF_SECONDS)
    return random.uniform(0.0, ceiling)
