"""Limit the work that writes to the decision log without a slot of the concurrency limiter.

A slot is held until the commit ends, so slots also bound the log's queue. Two kinds of work have
none: the registration of an idempotency key, which precedes the body, and the commit of a
transaction without a database. If they arrive faster than the log writes, its FIFO queue grows
until every answer is too late. The surplus waits here instead, under the rule of `overload.py`.
"""

from __future__ import annotations

import asyncio

from ..errors import Overloaded
from .limiter import ConcurrencyLimiter, ConcurrencySlot

MAX_LOG_WRITERS = 500
"""Enough to fill the batches of every kind of log."""
MAX_KEY_READS = 50
"""How many rejected callers may read their key at once, so that reads do not delay the writers."""

_REASON = (
    "the process is overloaded: too many other transactions are waiting to register a key or to "
    "commit. Retry later, start fewer transactions at once, or check the latency of the decision "
    "log, of Kafka and of called services"
)


class LogAdmission:
    """The turns of one engine's writers. Bound to the event loop on which it was created."""

    def __init__(self) -> None:
        self.limiter = ConcurrencyLimiter(MAX_LOG_WRITERS, max_slots=MAX_LOG_WRITERS)
        self.key_reads = asyncio.Semaphore(MAX_KEY_READS)

    def may_be_full(self, running: int) -> bool:
        """Return whether this many transactions could need more turns than there are."""
        return running > self.limiter.max_slots

    async def acquire(
        self, function: str, deadline: float, seconds_after: float = 0.0
    ) -> ConcurrencySlot:
        """Wait for a turn, which the caller must release `seconds_after` before its deadline.

        Raises:
            Overloaded: No turn came in time to finish by `deadline`, in loop time.
        """
        try:
            # Without a name, no writer counts as one that returns, and goes first.
            return await self.limiter.acquire("", deadline, function, seconds_after=seconds_after)
        except Overloaded as error:
            raise Overloaded(_REASON, retry_after=error.retry_after) from None
        except TimeoutError:
            raise Overloaded(_REASON, timed_out=True) from None
