"""Queue the calls of transactions for the connections of their HTTP client.

A client's own queue is first in, first out, and knows nothing of deadlines. Under overload it would
send each call just before its transaction times out, with a header that still promises the whole
time. So calls wait here instead, under the overload rule of the concurrency limiter.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple
from weakref import WeakKeyDictionary

from syncpoint.coordinator.engine.limiter import ConcurrencyLimiter, ConcurrencySlot
from syncpoint.coordinator.errors import Overloaded, TransactionError
from syncpoint.coordinator.runtime.outages import mark_service_outage
from syncpoint.coordinator.transaction.transaction import RunningTransaction


class ClientPool(NamedTuple):
    """The connection pool that a request is going to use.

    Attributes:
        owner: The transport or connector that has the connections.
        size: The number of its connections.
        timeout: The client's own limit on the wait for a connection, in seconds.
        timeout_error: The client's exception for that limit.
    """

    owner: object
    size: int
    timeout: float | None
    timeout_error: type[Exception]


class CallQueues:
    """A queue for each connection pool. Used on the event loop of one open coordinator."""

    def __init__(self) -> None:
        self._limiters: WeakKeyDictionary[object, ConcurrencyLimiter] = WeakKeyDictionary()

    async def acquire(
        self, transaction: RunningTransaction, pool: ClientPool, service: str, seconds_after: float
    ) -> ConcurrencySlot:
        """Wait until a call to `service` can have a connection. The caller releases the slot.

        `seconds_after` is the time that the transaction needs after the response.

        Raises:
            Overloaded: Too little time would be left for the call. The transaction is doomed.
            TransactionError: The transaction began to end during the wait.
            Exception: The pool's `timeout_error`, after which the transaction may still commit.
        """
        limiter = self._limiters.get(pool.owner)
        if limiter is None:
            limiter = ConcurrencyLimiter(pool.size, max_slots=pool.size)
            self._limiters[pool.owner] = limiter
        slot = limiter.try_acquire(transaction.id, service)
        if slot is None:
            slot = await _wait_for_slot(limiter, transaction, pool, service, seconds_after)
        slot.busy()  # a slot that seems idle would be suspended
        return slot


async def _wait_for_slot(
    limiter: ConcurrencyLimiter,
    transaction: RunningTransaction,
    pool: ClientPool,
    service: str,
    seconds_after: float,
) -> ConcurrencySlot:
    try:
        async with asyncio.timeout(pool.timeout) as client_timer:
            slot = await limiter.acquire(
                transaction.id, transaction.waits_end, service, seconds_after=seconds_after
            )
    except (TimeoutError, Overloaded) as error:
        transaction.engine.limiter.rejected += 1
        cause = f"all {pool.size} connections of the HTTP client are in use"
        if client_timer.expired():
            timeout = pool.timeout_error(f"timed out after {pool.timeout} s because {cause}")
            mark_service_outage(timeout)
            raise timeout from None
        overload = Overloaded(
            f"{service} cannot be called in time, because {cause}. It or another service of this "
            "client is overloaded or does not respond: retry later, or add capacity there",
            transaction_id=transaction.id,
            timed_out=isinstance(error, TimeoutError),
        )
        if isinstance(error, Overloaded):
            overload.retry_after = error.retry_after
        transaction.doom(overload)
        raise overload from None
    if transaction.is_doomed or transaction.is_over:
        slot.release()
        raise transaction.abort_cause or TransactionError(
            f"{service} can no longer be called: {transaction!r} is ending"
        )
    return slot
