"""Write completion records to the decision log in batches.

A completion record says that one branch of a decided transaction has ended. No commit waits for it:
if the record is lost in a crash, recovery finds that the branch has ended and writes it again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from ..log.base import CLOSE_SECONDS, CompletionRecord, Log
from ..members.cluster import LOG_ACCESS_ERRORS
from ..runtime import failpoint
from ..runtime.log_setup import emit, retry_level
from ..runtime.retry import Backoff
from ..runtime.scheduling import run_background_job

logger = logging.getLogger("syncpoint.engine")

COMPLETION_FLUSH_SECONDS = 0.2


class CompletionWriter:
    """The queue of an engine's completion records, and the job that writes them."""

    def __init__(
        self, log: Log, on_record: Callable[[CompletionRecord], None], failpoint_owner: object
    ) -> None:
        self.log = log
        self.unwritten: list[CompletionRecord] = []
        """The records that wait for the next batch."""
        self._on_record = on_record
        self._failpoint_owner = failpoint_owner
        self._running_flushes = 0
        self._has_unwritten = asyncio.Event()

    def record(self, completion: CompletionRecord) -> None:
        """Queue a branch's completion record for the next batch."""
        if not self.unwritten:
            self._has_unwritten.set()
        self.unwritten.append(completion)
        self._on_record(completion)

    async def run(self) -> None:
        """Write batches until cancelled."""

        async def wait_for_batch() -> None:
            await self._has_unwritten.wait()
            await asyncio.sleep(COMPLETION_FLUSH_SECONDS)

        def report(error: Exception, failures: int) -> None:
            message = "completion records are delayed: {error}"
            emit(logger, retry_level(failures), "marks-late", message, error=str(error))

        await run_background_job(
            "completions",
            self.flush,
            wait_for_batch,
            expected=LOG_ACCESS_ERRORS,
            report=report,
        )

    async def flush(self) -> None:
        """Write the queued completion records. After an outage or cancellation they stay queued."""
        completions, self.unwritten = self.unwritten, []
        self._has_unwritten.clear()
        if not completions:
            return
        failpoint.reach("forget:before", self._failpoint_owner)
        self._running_flushes += 1
        try:
            await self.log.finish(completions)
        except (*LOG_ACCESS_ERRORS, asyncio.CancelledError):
            self.unwritten = completions + self.unwritten
            self._has_unwritten.set()
            raise
        finally:
            self._running_flushes -= 1
        failpoint.reach("forget:after", self._failpoint_owner)

    async def flush_all(self) -> None:
        """Like `flush`, and also wait for the records that another task is writing."""
        backoff = Backoff(0.002, 0.05)
        while self._running_flushes:
            await asyncio.sleep(backoff.advance())
        await self.flush()

    async def flush_before_exit(self) -> None:
        """Try to write all completion records, in a process that ends without closing."""
        with suppress(TimeoutError, *LOG_ACCESS_ERRORS):  # recovery writes them instead
            async with asyncio.timeout(CLOSE_SECONDS):
                await self.flush_all()
