"""Hold a saga back until the rows of a commit are visible, which is invariant I13.

A saga that a transaction has started waits before its first call; see `Admission`. A transactional
operation waits before its end is reported, so a recorded end implies visible rows. That covers all
that follows it in any process: steps, compensations, the saga's end, and its callers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.model import TransactionId

from ..core.events import CallStep, FenceStep, RowsAwaited

HOLD_SECONDS = 0.5
"""How long a waiting saga keeps its capacity slot, so that a healthy worker claims no excess."""
NOTE_AFTER_SECONDS = 1.0
"""A shorter wait is not recorded in the journal."""
NOTE_INTERVAL = 240.0
"""Seconds between the entries that keep a waiting saga from being taken over."""


class RowWaits:
    """The waits of one worker's sagas for the rows of commits.

    Attributes:
        tasks: The calls and fences in a long wait. They need no capacity, and delay no shutdown.
        committing: The calls in a slow commit, which need no capacity either; see `CommitWatch`.
    """

    def __init__(self, transactions: TransactionEngine) -> None:
        self.tasks: set[asyncio.Future[None] | None] = set()
        self.committing: set[asyncio.Future[None] | None] = set()
        self._visibility = transactions.visibility

    async def wait(self, transaction: TransactionId, on_long_wait: Callable[[], None]) -> None:
        """Wait without a time limit, in a task of a driver. Raises `CoordinatorClosed`."""
        task = asyncio.current_task()
        try:
            # In an outage, each of many waiters would otherwise hold a slot in turn.
            if await self._visibility.wait([transaction], 0 if self.tasks else HOLD_SECONDS):
                self.tasks.add(task)
                on_long_wait()
                await self._visibility.wait([transaction])
        finally:
            self.tasks.discard(task)

    @contextmanager
    def recording(
        self,
        action: CallStep | FenceStep,
        transaction: TransactionId,
        post: Callable[[RowsAwaited], None],
    ) -> Iterator[None]:
        """Record the block's wait for the rows of a step or compensation, if it lasts."""
        step = action.started.step
        description = ""
        task = asyncio.current_task()
        assert task is not None

        def note() -> None:
            nonlocal description
            if task.cancelling():  # the operation may have ended
                return
            description = self._visibility.describe(transaction)
            post(RowsAwaited(step, action.operation, description))

        with noting(note, NOTE_AFTER_SECONDS, NOTE_INTERVAL):
            yield
        if description:
            post(RowsAwaited(step, action.operation, description, has_ended=True))


@contextmanager
def noting(note: Callable[[], None], after_seconds: float, interval: float) -> Iterator[None]:
    """Call `note` if the block lasts for `after_seconds`, and then at every `interval`."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def repeat() -> None:
        nonlocal timer
        timer = loop.call_later(interval, repeat)
        note()

    timer = loop.call_later(after_seconds, repeat)
    try:
        yield
    finally:
        timer.cancel()
