"""Batching of one event loop's requests for the SQLite writer thread.

One batch is in flight at a time. Requests that arrive meanwhile form the next one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from syncpoint.coordinator.log.commit_delay import CommitDelay
from syncpoint.coordinator.log.sqlite.batched_writes import together
from syncpoint.coordinator.log.sqlite.jobs import Batch, Job, Work, refused, settle
from syncpoint.coordinator.log.sqlite.writer import Writer

JOBS_MOST = 1_000
"""Maximum number of jobs in one SQLite transaction."""


class Batcher:
    """Collector of requests into batches. Bound to the event loop on which it was created."""

    def __init__(self, writer: Writer) -> None:
        self.writer = writer
        self.loop = asyncio.get_running_loop()
        self._waiting: list[Job] = []
        self._delay = CommitDelay()
        self._idle = asyncio.Event()
        self._idle.set()

    def ask(
        self, operation: Work, *, writes: bool, read: Callable[[Any], Any] | None = None
    ) -> asyncio.Future[Any]:
        """Queue an operation and return a future of its outcome, passed through `convert`.

        Cancelling the future does not cancel the operation. The queue is FIFO, so a read sees all
        earlier writes.
        """
        error = self.writer.refusal()
        if error is not None:
            return refused(error)
        future: asyncio.Future[Any] = self.loop.create_future()
        self._waiting.append(Job(future, operation, writes, read))
        if self._idle.is_set():
            self._idle.clear()
            self._delay.wait(self._leave)
        return future

    async def until_idle(self) -> None:
        """Wait until every submitted operation has completed."""
        await self._idle.wait()

    def _leave(self) -> None:
        jobs, self._waiting = self._waiting[:JOBS_MOST], self._waiting[JOBS_MOST:]
        self._delay.siblings = len(jobs) - 1
        rows = together([job.work for job in jobs])
        self.writer.perform(Batch(self.loop, jobs, rows, self._answered))

    def _answered(self, batch: Batch, outcomes: Sequence[object]) -> None:
        for job, outcome in zip(batch.jobs, outcomes, strict=True):
            settle(job, outcome)
        if self._waiting:
            self._delay.wait(self._leave)
        else:
            self._idle.set()
