"""Bound the sagas that work at the same time in one process, by `saga_concurrency`.

A saga keeps its slot from step to step, and returns it when it does nothing but wait. Its next call
then queues for a slot, ahead of the sagas that are still in the log. A parent thus never holds the
slot that its child needs. A returned slot goes to the saga function that holds the fewest.

A step can also wait for another saga by means that the worker cannot see, such as polling a table.
So that this cannot deadlock, a queue that has not advanced for long is lent one more slot.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from syncpoint.coordinator.model import RunId

from .priority import MAX_PASSING, WaiterQueue

MAX_STALL_SECONDS = 60.0


class SagaCapacity:
    """The slots of one saga engine, granted by a `WaiterQueue`. Used on the coordinator's loop."""

    def __init__(
        self, slots: int, on_room: Callable[[], None], get_function: Callable[[RunId], str]
    ) -> None:
        self._slots = slots
        self._on_room = on_room
        self._get_function = get_function
        self._holders: dict[RunId, str] = {}
        """The saga function of each holder."""
        self._held = Counter[str]()
        self.releases = 0
        """The number of slots that have been returned."""
        self._direct: set[RunId] = set()
        """Holders that were started directly. Nothing bounds them, so they could starve a queue."""
        self._loans = SlotLoans()
        self._queued = WaiterQueue[RunId]()
        self._granted: dict[RunId, asyncio.Event] = {}
        self._turnover = 0
        """The slots that went to queued sagas since `take_passing_room`."""
        self._lenders = Counter[RunId]()
        """Sagas with a step that waits for another saga's result."""
        self._stall_timer: asyncio.TimerHandle | None = None

    def __contains__(self, run: RunId) -> bool:
        """Return whether the saga holds a slot or is queued for one."""
        return run in self._holders or run in self._granted

    def count_used(self) -> int:
        """Return the number of sagas that hold a slot."""
        return len(self._holders)

    def count_free(self) -> int:
        """Return the number of free slots, which is negative while the bound is exceeded."""
        return self._slots - len(self._holders)

    def take_passing_room(self) -> int:
        """Return how many sagas with a head start to claim, although no slot is free.

        They would otherwise stay in the log for as long as sagas in memory take every returned
        slot. A worker whose slots are not being returned leaves them to others.
        """
        room = min(self._turnover, MAX_PASSING - len(self._queued.ahead))
        self._turnover = 0
        return max(room, 0) if len(self._queued) > len(self._queued.ahead) else 0

    def take(self, run: RunId, *, is_direct: bool = False) -> None:
        """Give a saga a slot, even if none is free."""
        if run not in self._lenders:
            if run not in self._holders:
                function = self._holders[run] = self._get_function(run)
                self._held[function] += 1
                if is_direct:
                    self._direct.add(run)
            self._dequeue(run)

    def try_acquire(self, run: RunId) -> bool:
        """Take a slot if one is free, and return whether the saga may work."""
        if self._can_admit():
            self.take(run)
        return run in self._holders or run in self._lenders

    async def acquire(self, run: RunId, ahead_ms: int = 0) -> None:
        """Wait for a slot. A saga's calls share one place in the queue, until `release`."""
        while not self.try_acquire(run):
            if run not in self._granted:
                self._granted[run] = asyncio.Event()
                self._queued.add(run, ahead_ms, self._get_function(run))
            self._watch_for_stall()
            await self._granted[run].wait()

    def release(self, run: RunId) -> None:
        """Give up the saga's slot or its place in the queue, if it has either."""
        if run in self._holders:
            self._held[self._holders.pop(run)] -= 1
            self.releases += 1
        self._direct.discard(run)
        self._loans.on_release(run)
        self._dequeue(run)
        self._admit_queued()
        if self.count_free() > 0:
            self._on_room()

    @contextmanager
    def lending(self, run: RunId) -> Iterator[None]:
        """Release a saga's slot, and let its other calls work without one in this block."""
        self._lenders[run] += 1
        self.release(run)
        try:
            yield
        finally:
            self._lenders[run] -= 1
            if not self._lenders[run]:
                del self._lenders[run]

    def _dequeue(self, run: RunId) -> None:
        if run in self._granted:
            self._granted.pop(run).set()
            self._queued.remove(run)
            if not self._queued:
                self._cancel_stall_timer()

    def _can_admit(self) -> bool:
        return self.count_free() + len(self._direct) + len(self._loans) > 0

    def _admit_queued(self) -> None:
        while self._queued and self._can_admit():
            self._cancel_stall_timer()
            self.take(self._queued.choose(self._held))
            self._turnover += 1
        self._watch_for_stall()

    def _lend(self) -> None:
        self._stall_timer = None
        self._loans.add(self._holders.keys() - self._direct)
        self.take(self._queued.choose(self._held))  # even if `take` has exceeded the bound before
        self._watch_for_stall()

    def _watch_for_stall(self) -> None:
        if self._queued and self._stall_timer is None:
            loop = asyncio.get_running_loop()
            self._stall_timer = loop.call_later(self._loans.stall_seconds, self._lend)

    def _cancel_stall_timer(self) -> None:
        if self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None


class SlotLoans:
    """The slots lent beyond a bound because its holders may be waiting for its queue.

    A loan lasts until one of those holders ends, since they may need all of the queued work.
    """

    def __init__(self) -> None:
        self._stalled: list[set[object]] = []

    def __len__(self) -> int:
        return len(self._stalled)

    @property
    def stall_seconds(self) -> float:
        """The standstill after which another slot is lent. It grows, so slow steps gain few."""
        return MAX_STALL_SECONDS * (len(self) + 1)

    def add(self, holders: Iterable[object]) -> None:
        """Lend a slot because none of `holders` has ended."""
        self._stalled.append(set(holders))

    def on_release(self, holder: object) -> None:
        """Take back the oldest slot that was lent because of `holder`."""
        loans = [stalled for stalled in self._stalled if holder in stalled]
        for stalled in loans:
            stalled.remove(holder)
        if loans:
            loans[0].clear()
            self._stalled = [stalled for stalled in self._stalled if stalled]
