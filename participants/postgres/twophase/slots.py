"""Limit this process to its share of a server's `max_prepared_transactions`.

PREPARE fails when the server reaches that limit. A branch therefore waits for a *slot* before
PREPARE, and releases it when it completes. The limit is divided among the live processes of the
decision log, less a reserve for recovery and for counting errors. Only the server's count is exact:
if it runs out anyway it returns SQLSTATE 53200, a retryable no vote.

Another process may complete one of our branches, in a sweep or as another worker of a called
service. So while a task waits for a slot, the server's prepared branches are polled.

A transaction takes slots on several servers concurrently. To avoid deadlock, the coordinator's
concurrency limit must not exceed the smallest share; then tasks wait here only if a share shrinks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from time import monotonic

from syncpoint.coordinator.engine.limiter import WaitQueue, format_holders
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.model import BranchId
from syncpoint.coordinator.runtime.scheduling import run_background_job

RESERVE_FRACTION = 0.1
POLL_INTERVAL = 0.1
"""Seconds between polls for branches completed elsewhere, while a task is waiting."""


async def _no_poll() -> None:
    pass


class PreparedSlots:
    """FIFO limit on one process's prepared branches on one server; bound to one event loop.

    `sharers` returns the number of live members times their databases on the server. If the share
    drops below the number held, later requests wait. `poll` releases the slots of branches that
    other processes have completed.
    """

    def __init__(
        self,
        max_prepared_transactions: int,
        sharers: Callable[[], int] = lambda: 1,
        poll: Callable[[], Awaitable[object]] = _no_poll,
    ) -> None:
        self.total = max_prepared_transactions
        """The server's setting as last seen; a restart can change it."""
        self._sharers = sharers
        self._holders: dict[BranchId, float] = {}
        self._queue: WaitQueue[BranchId] = WaitQueue(undo=self.release)
        self._poll = poll
        self._poll_task: asyncio.Task[None] | None = None

    @property
    def share(self) -> int:
        """The number of branches that this process may have prepared; at least one."""
        reserve = max(1, round(self.total * RESERVE_FRACTION))
        return max(1, (self.total - reserve) // max(1, self._sharers()))

    def holders(self) -> list[tuple[BranchId, float]]:
        """Return each branch that holds a slot and for how many seconds, oldest first."""
        now = monotonic()
        return [(branch, now - since) for branch, since in self._holders.items()]

    def try_acquire(self, branch: BranchId) -> bool:
        """Acquire a slot without waiting or jumping the queue; return True on success."""
        if branch in self._holders:
            return True
        if self._queue.waiters:
            self._wake_waiters()
        if self._holders and len(self._holders) >= self.share:  # a share is at least one
            return False
        self._holders[branch] = monotonic()
        return True

    async def acquire(self, branch: BranchId, deadline: float) -> None:
        """Acquire a slot in FIFO order, without suspending if one is free.

        Raises:
            TimeoutError: The loop time `deadline` passed. PREPARE must not be sent.
        """
        if self.try_acquire(branch):
            return
        if self._poll_task is None:
            self._poll_task = asyncio.get_running_loop().create_task(self._poll_while_waiting())
        await self._queue.wait(branch, deadline, self._timeout_message)

    async def _poll_while_waiting(self) -> None:
        async def poll() -> None:
            if self._queue.waiters:
                await self._poll()

        try:
            await run_background_job(
                "prepared-slots",
                poll,
                POLL_INTERVAL,
                expected=(TransactionError,),  # the waiting transactions report an outage
                until=lambda: not self._queue.waiters,
            )
        finally:
            self._poll_task = None

    def release(self, branch: BranchId) -> None:
        """Release the branch's slot, if it holds one."""
        if self._holders.pop(branch, None) is not None and self._queue.waiters:
            self._wake_waiters()

    def _wake_waiters(self) -> None:
        while self._queue.waiters and len(self._holders) < self.share:
            branch = self._queue.wake_next()
            if branch is not None:
                self._holders[branch] = monotonic()

    def _timeout_message(self) -> str:
        return (
            f"no slot for a prepared branch became free: of max_prepared_transactions = "
            f"{self.total} the share of this process is {self.share}, held by "
            f"{format_holders(self.holders())}. Raise max_prepared_transactions, or run "
            "fewer processes"
        )
