"""Retries: exponential backoff with jitter, and detection of temporary resource exhaustion."""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import Awaitable, Callable, Iterator
from enum import Enum

from ..errors import ProtocolError, TransactionError
from ..sanitize import get_error_message

MAX_DOUBLINGS = 100
"""Bounds the exponent, since an action that fails for days does so thousands of times."""


class Backoff:
    """A delay in seconds that starts at `initial` and doubles after each use, up to `maximum`."""

    __slots__ = ("_initial", "_maximum", "delay")

    def __init__(self, initial: float, maximum: float) -> None:
        self._initial = initial
        self._maximum = maximum
        self.delay = initial
        """The next delay, without jitter."""

    def advance(self) -> float:
        """Return the next delay, and double the one after it."""
        delay = self.delay
        self.delay = min(delay * 2, self._maximum)
        return delay

    def reset(self) -> None:
        """Start again from the initial delay."""
        self.delay = self._initial

    async def sleep(self) -> None:
        """Sleep for the next delay, with jitter."""
        await asyncio.sleep(jitter(self.advance()))


def exponential_delay(initial: float, doublings: int, maximum: float) -> float:
    """Return `initial` doubled `doublings` times, but at most `maximum`."""
    return min(initial * 2.0 ** min(doublings, MAX_DOUBLINGS), maximum)


def jitter(delay: float) -> float:
    """Return a random time from half of `delay` to all of it, so that retries spread out."""
    return random.uniform(delay / 2, delay)


class RetryMode(Enum):
    """Whether a failed action is retried indefinitely or attempted only once."""

    FOREVER = "for ever"
    ONCE = "once"


class RetryAbandoned(Exception):
    """An action failed, and retrying would not help or is not this driver's responsibility."""


async def retry_with_backoff[T](
    description: str,
    attempt: Callable[[], Awaitable[T]],
    mode: RetryMode,
    backoff_range: tuple[float, float],
    on_failure: Callable[[str, int, Exception], None],
    failure: Exception | None = None,
) -> T:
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


# Resource exhaustion, in this process or on a server.

_ERRNOS = {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS}
_MESSAGES = (
    "can't start new thread",
    "interpreter shutdown",  # an exiting process has no threads to offer, but the next one has
    "too many open files",
    "cannot allocate memory",
    "too many clients already",
    "too many connections",
    "remaining connection slots are reserved",
    "queuepool limit",  # of SQLAlchemy
)
_POOL_TIMEOUT_CLASS = "PoolTimeout"
"""Name of the exception that psycopg_pool and httpx raise when no connection is free."""


class ResourceExhausted(Exception):
    """An operation cannot run now because a resource is temporarily exhausted."""


def is_resource_exhaustion(error: BaseException) -> bool:
    """Return whether the error, or one of its causes, indicates temporary resource exhaustion.

    Threads, file descriptors, memory and connections become available again when others release
    them. Such a failure is not the operation's fault, so the operation is retried later.
    """
    return any(map(_indicates_exhaustion, _iter_causes(error)))


def _iter_causes(error: BaseException | None) -> Iterator[BaseException]:
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)


def _indicates_exhaustion(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_resource_exhaustion, error.exceptions))
    if isinstance(error, MemoryError) or type(error).__name__ == _POOL_TIMEOUT_CLASS:
        return True
    if isinstance(error, OSError) and error.errno in _ERRNOS:
        return True
    if isinstance(error, TransactionError):
        return False  # its text may describe another process, or an old failure
    text = get_error_message(error).lower()
    return any(message in text for message in _MESSAGES)
