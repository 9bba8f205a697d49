"""This process's share of a server's `max_prepared_transactions`.

A slot is acquired before PREPARE and released when the branch completes. The members' shares leave
a reserve for recovery and for counting errors. Only the server's count is exact: if it runs out
anyway it returns SQLSTATE 53200, a retryable no vote.

Another process may complete one of our branches, in a sweep or as another worker of a called
service. So while a task waits for a slot, the server's prepared branches are polled.

A transaction takes slots on several servers concurrently. To avoid deadlock, the coordinator's
concurrency limit must not exceed the smallest share; then tasks wait here only if a share shrinks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from time import monotonic

from syncpoint.coordinator.engine.gate import Line, describe
from syncpoint.coordinator.model import BranchId

RESERVE_SHARE = 0.1
LOOK_SECONDS = 0.1
"""Seconds between polls for branches completed elsewhere, while a task is waiting."""


async def _no_look() -> None:
    pass


class Slots:
    """FIFO limit on one process's prepared branches on one server; bound to one event loop.

    `sharers` returns the number of live members times their databases on the server. If the share
    drops below the number held, later requests wait. `poll` releases the slots of branches that
    other processes have completed.
    """

    def __init__(
        self,
        max_prepared_transactions: int,
        sharers: Callable[[], int] = lambda: 1,
        look: Callable[[], Awaitable[object]] = _no_look,
    ) -> None:
        self._all = max_prepared_transactions
        self._reserve = max(1, round(max_prepared_transactions * RESERVE_SHARE))
        self._sharers = sharers
        self._holders: dict[BranchId, float] = {}
        self._line: Line[BranchId] = Line(undo=self.give)
        self._look = look
        self._looking: asyncio.Task[None] | None = None

    @property
    def share(self) -> int:
        """The number of branches that this process may have prepared; at least one."""
        return max(1, (self._all - self._reserve) // max(1, self._sharers()))

    def holders(self) -> list[tuple[BranchId, float]]:
        """Return each branch that holds a slot and for how many seconds, oldest first."""
        now = monotonic()
        return [(branch, now - since) for branch, since in self._holders.items()]

    def try_take(self, branch: BranchId) -> bool:
        """Acquire a slot without waiting or jumping the queue; return True on success."""
        if branch in self._holders:
            return True
        if self._line.turns:
            self._serve()
        if len(self._holders) >= self.share:
            return False
        self._hold(branch)
        return True

    async def take(self, branch: BranchId, deadline: float) -> None:
        """Acquire a slot in FIFO order, without suspending if one is free.

        Raises:
            TimeoutError: The loop time `deadline` passed. PREPARE must not be sent.
        """
        if self.try_take(branch):
            return
        if self._looking is None:
            self._looking = asyncio.get_running_loop().create_task(self._keep_looking())
        await self._line.wait(branch, deadline, self._refusal)

    async def _keep_looking(self) -> None:
        try:
            while self._line.turns:
                await asyncio.sleep(LOOK_SECONDS)
                with suppress(Exception):  # retried at the next poll
                    await self._look()
        finally:
            self._looking = None

    def give(self, branch: BranchId) -> None:
        """Release the branch's slot, if it holds one."""
        if self._holders.pop(branch, None) is not None and self._line.turns:
            self._serve()

    def _hold(self, branch: BranchId) -> None:
        self._holders[branch] = monotonic()

    def _serve(self) -> None:
        while self._line.turns and len(self._holders) < self.share:
            branch = self._line.serve()
            if branch is not None:
                self._hold(branch)

    def _refusal(self) -> str:
        return (
            f"no slot for a prepared branch became free: of max_prepared_transactions = "
            f"{self._all} the share of this process is {self.share}, held by "
            f"{describe(self.holders())}. Raise max_prepared_transactions, or run fewer processes"
        )
