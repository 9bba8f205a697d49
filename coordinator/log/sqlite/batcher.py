"""Batching of one event loop's requests for the SQLite writer thread.

One batch is in flight at a time. Requests that arrive meanwhile form the next one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from syncpoint.coordinator.log.commit_delay import CommitDelay
from syncpoint.coordinator.log.sqlite.batched_writes import plan_bulk_write
from syncpoint.coordinator.log.sqlite.jobs import (
    WriterBatch,
    WriterJob,
    WriterOperation,
    complete_job,
    failed_future,
)
from syncpoint.coordinator.log.sqlite.writer import SQLiteWriter

MAX_BATCH_SIZE = 1_000
"""Maximum number of jobs in one SQLite transaction."""


class SQLiteBatcher:
    """Collector of requests into batches. Bound to the event loop on which it was created."""

    def __init__(self, writer: SQLiteWriter) -> None:
        self.writer = writer
        self.loop = asyncio.get_running_loop()
        self._waiting: list[WriterJob] = []
        self._delay = CommitDelay()
        self._idle = asyncio.Event()
        self._idle.set()

    def submit(
        self,
        operation: WriterOperation,
        *,
        writes: bool,
        convert: Callable[[Any], Any] | None = None,
    ) -> asyncio.Future[Any]:
        """Queue an operation and return a future of its outcome, passed through `convert`.

        Cancelling the future does not cancel the operation. The queue is FIFO, so a read sees all
        earlier writes.
        """
        error = self.writer.unavailable_error()
        if error is not None:
            return failed_future(error)
        future: asyncio.Future[Any] = self.loop.create_future()
        self._waiting.append(WriterJob(future, operation, writes, convert))
        if self._idle.is_set():
            self._idle.clear()
            self._delay.wait(self._send_batch)
        return future

    async def wait_idle(self) -> None:
        """Wait until every submitted operation has completed."""
        await self._idle.wait()

    def _send_batch(self) -> None:
        jobs, self._waiting = self._waiting[:MAX_BATCH_SIZE], self._waiting[MAX_BATCH_SIZE:]
        self._delay.siblings = len(jobs) - 1
        rows = plan_bulk_write([job.operation for job in jobs])
        self.writer.submit(WriterBatch(self.loop, jobs, rows, self._on_batch_done))

    def _on_batch_done(self, batch: WriterBatch, outcomes: Sequence[object]) -> None:
        for job, outcome in zip(batch.jobs, outcomes, strict=True):
            complete_job(job, outcome)
        if self._waiting:
            self._delay.wait(self._send_batch)
        else:
            self._idle.set()
