"""Write the aborts that the protocol leaves unrecorded to the decision log, for operators."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from ..errors import (
    TransactionError,
)
from ..log.base import (
    Log,
    Proposal,
    for_background,
)
from ..model import (
    ABORT,
    TransactionId,
)
from ..runtime.scheduling import run_background_job
from .driver import TransactionDriver

ABORT_FLUSH_SECONDS = 1.0
MAX_ABORTS_PER_FLUSH = 20
MAX_QUEUED_ABORTS = 200
MAX_QUEUED_ALIKE = 100
"""The limit for one function and reason, which leaves room for rarer aborts in a burst."""
FINAL_FLUSH_SECONDS = 1.0


class AbortRecorder:
    """Records finished aborts in the background, at a bounded rate, so that operators see them.

    The protocol does not need these records. Each states an outcome that is already final, so it
    may be late or lost.
    """

    def __init__(self, log: Log) -> None:
        self._propose = for_background(log.propose)
        self._queues: dict[object, dict[TransactionId, TransactionDriver]] = {}
        self._count = 0
        self._has_aborts = asyncio.Event()

    def add(self, transaction: TransactionId, aborted: TransactionDriver) -> None:
        """Queue an aborted transaction. If the queue is full, a similar older one is dropped."""
        description = aborted.description
        if description.abort is None or not description.name:
            return
        alike = description.name, description.abort.cause, description.abort.error
        queue = self._queues.setdefault(alike, {})
        queue[transaction] = aborted
        self._count += 1
        if len(queue) > MAX_QUEUED_ALIKE:
            self._take(alike)
        elif self._count > MAX_QUEUED_ABORTS:
            self._take(max(self._queues, key=lambda other: len(self._queues[other])))
        self._has_aborts.set()

    def _take(self, alike: object) -> tuple[TransactionId, TransactionDriver]:
        """Remove the oldest abort of a queue, and move that queue behind the others."""
        queue = self._queues.pop(alike)
        transaction = next(iter(queue))
        aborted = queue.pop(transaction)
        if queue:
            self._queues[alike] = queue
        self._count -= 1
        return transaction, aborted

    async def run(self) -> None:
        """Write the queued aborts periodically, until cancelled."""

        async def wait() -> None:
            await self._has_aborts.wait()
            await asyncio.sleep(ABORT_FLUSH_SECONDS)

        await run_background_job("abort-records", lambda: self.flush(MAX_ABORTS_PER_FLUSH), wait)

    async def close(self) -> None:
        """Write the remaining aborts, unless the log does not respond promptly."""
        if self._count:
            with suppress(TimeoutError):
                async with asyncio.timeout(FINAL_FLUSH_SECONDS):
                    await self.flush(MAX_QUEUED_ABORTS)

    async def flush(self, limit: int) -> None:
        """Write up to `limit` aborts, taking from each queue in turn. Failed ones stay queued."""
        batch = [self._take(next(iter(self._queues))) for _ in range(min(limit, self._count))]
        if not self._count:
            self._has_aborts.clear()
        await asyncio.gather(*(self.write(*abort) for abort in batch))

    async def write(self, transaction: TransactionId, aborted: TransactionDriver) -> None:
        """Record one abort now, or queue it if that fails."""
        try:
            await self._propose(
                Proposal(transaction, ABORT, description=aborted.encode_description())
            )
        except TransactionError:
            self.add(transaction, aborted)
