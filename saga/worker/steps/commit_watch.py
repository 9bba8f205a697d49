"""Free the worker's resources while a transactional step only waits for its second phase.

The step stays in its transaction block until its timeout, so that its hooks see its rows as those
of any other transaction do. It keeps the permit of its own `limit` for as long.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from dataclasses import dataclass
from typing import Any

from syncpoint.coordinator.model import TransactionId
from syncpoint.coordinator.runtime.scheduling import get_deadline_timer
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ..row_waits import RowWaits
from .step_context import StepContext

CHECK_INTERVAL = 1.0
"""A second phase that two consecutive checks find in progress is slow."""

RowWait = Callable[[TransactionId], Coroutine[Any, Any, None]]
"""Returns once the rows of a committed attempt are visible, and records a long wait."""


@dataclass(eq=False, repr=False)
class CommitWatch:
    """Watches one attempt. Create it in the task of the call, and close it when the call ends."""

    _row_waits: RowWaits
    _context: StepContext
    _wait_for_rows: RowWait
    _update_idle: Callable[[], None]

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._timer = get_deadline_timer(self._loop)
        self._call = asyncio.current_task()
        self._was_committing = False
        self._waiting: asyncio.Task[None] | None = None
        self._schedule_check()

    async def wait(self) -> bool:
        """Wait for the rows of a successful attempt. Return False if there was no need to."""
        self._timer.clear(self)
        if self._waiting is None:
            if (transaction := self._context.timeout.find_unfinished_commit()) is None:
                return False
            await self._wait_for_rows(transaction.id_in_logs)
        else:
            self._row_waits.tasks.add(self._call)
            self._update_idle()
            await self._waiting
        return True

    def close(self) -> None:
        """Stop watching and waiting."""
        self._timer.clear(self)
        if self._waiting is not None:
            self._waiting.cancel()
            self._row_waits.committing.discard(self._call)
            self._row_waits.tasks.discard(self._call)

    def _schedule_check(self) -> None:
        self._timer.set(self, self._loop.time() + CHECK_INTERVAL, self._check)

    def _check(self) -> None:
        transaction = self._context.timeout.find_unfinished_commit()
        if transaction is not None and self._was_committing:
            self._begin_wait(transaction)
        else:
            self._was_committing = transaction is not None
            self._schedule_check()

    def _begin_wait(self, transaction: RunningTransaction) -> None:
        waiting = self._wait_for_rows(transaction.id_in_logs)
        self._waiting = self._loop.create_task(waiting, context=Context())
        transaction.admission.release()
        if self._context.worker is not None:
            self._context.worker.free_slot()
        self._row_waits.committing.add(self._call)
        self._update_idle()
