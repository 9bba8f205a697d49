"""Adaptive limit on the number of transactions that use the databases concurrently.

Transactions beyond the number that keeps this process busy only wait for each other while holding
locks and connections. By Little's law that number is a statement's latency divided by the CPU time
that this process spends on it, doubled to allow for variance (the gain of TCP BBR). That is about 8
for a nearby database and about 100 for one that is 20 ms away. Queueing caused by this process must
not raise the limit, so the limiter uses the minimum recent latency, as TCP Vegas and Netflix's
concurrency-limits do, and never raises the limit while the process is CPU-bound.

An admitted transaction never waits here again, and there are no more slots than the smallest pool
has connections. Transactions that use pools in different orders therefore cannot deadlock. A nested
transaction shares the slot of the outer one.

A transaction that waits for something other than a database keeps its connections, but after a
while its slot is *suspended* and stops counting against the limit. Its next statement reactivates
the slot without waiting, because it may hold row locks that others need. The limit is then exceeded
until another slot is released.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Generic, TypeVar

from syncpoint.coordinator.runtime.alarm import alarm_of

PATIENCE_LEAST = 0.005
PATIENCE_MOST = 0.5
PATIENCE_STATEMENTS = 4
"""A slot is suspended after idling for this many mean latencies, within the bounds above."""

WINDOW_STATEMENTS = 1000
"""The number of statements in one window of latency and CPU measurements."""

HEADROOM = 2
BUSY_SHARE = 0.75
"""A process that uses more than this fraction of a window as CPU time is CPU-bound."""

_MEAN_OVER = 64
_HOLDERS_SHOWN = 5

_T = TypeVar("_T")


class Line(Generic[_T]):
    """A FIFO queue of waiters, each with its own deadline.

    `undo` is called with the item of a waiter that is cancelled just after being woken.
    """

    def __init__(self, undo: Callable[[_T], None]) -> None:
        self._undo = undo
        self.turns: dict[asyncio.Future[None], _T] = {}
        """The waiters and their items, in order. Read-only for other classes."""

    async def wait(self, item: _T, until: float, describe_timeout: Callable[[], str]) -> None:
        """Wait until `wake_next` returns `item`. If this raises, the item was not served.

        Raises:
            TimeoutError: At `until`, in loop time, with the message from `describe_timeout`.
        """
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self.turns[waiter] = item
        timer = alarm_of(loop)
        timer.set(waiter, until, partial(self._refuse, waiter, describe_timeout))
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled() and waiter.exception() is None:
                self._undo(item)
            raise
        finally:
            timer.clear(waiter)
            self.turns.pop(waiter, None)

    def serve(self) -> _T | None:
        """Wake the first waiter and return its item, or None if the queue is empty."""
        while self.turns:
            waiter = next(iter(self.turns))
            item = self.turns.pop(waiter)
            if not waiter.done():
                waiter.set_result(None)
                return item
        return None

    def refuse_all(self, reason: str) -> None:
        """Fail every waiter with `TimeoutError(reason)`."""
        for waiter in list(self.turns):
            self._refuse(waiter, lambda: reason)

    def _refuse(self, waiter: asyncio.Future[None], describe_timeout: Callable[[], str]) -> None:
        if not waiter.done():
            waiter.set_exception(TimeoutError(describe_timeout()))


class Admission:
    """A transaction's permit to use the databases, from before its first connection to its end.

    The owner calls `busy()` before and `idle()` after each statement. These pairs may overlap and
    may come from any thread. Everything else runs on the limiter's event loop.
    """

    __slots__ = ("_gate", "_lent", "_running", "_since", "entered", "name")

    def __init__(self, limiter: Gate, name: str) -> None:
        self.name = name
        self.entered = 0.0
        """When the slot was acquired, in loop time."""
        self._gate = limiter
        self._lent = False
        self._running = 0
        self._since = 0.0

    def busy(self) -> None:
        """Note the start of a statement, reactivating a suspended slot without waiting."""
        if not self._running:
            self._since = self._gate.clock()
            if self._lent:
                self._gate._lend(self, False)
        self._running += 1

    def idle(self) -> None:
        """Note the end of a statement, successful or not."""
        self._running -= 1
        if not self._running:
            now = self._gate.clock()
            self._gate._measured(now - self._since)
            self._since = now

    def leave(self) -> None:
        """Release the slot and admit the next waiter. Idempotent."""
        self._gate._leave(self)


class Gate:
    """FIFO limit on the number of transactions that use the databases concurrently.

    Bound to the event loop on which it was created.

    Args:
        limit: The limit for a nearby database. It grows with latency.
        max_slots: The size of the smallest pool. Bounds all slots, including suspended ones, and
            can be changed at any time.
        cpu_clock: Returns the CPU time of this process, in seconds.
    """

    def __init__(
        self, limit: int = 8, *, most: int, work_clock: Callable[[], float] = time.process_time
    ) -> None:
        loop = asyncio.get_running_loop()
        self.clock = loop.time
        self._call_at = loop.call_at
        self._least = limit
        self._most = max(1, most)
        self._want(limit)
        self._holders: dict[Admission, None] = {}
        self._counted = 0
        self._lock = threading.Lock()  # `busy` and `idle` are called from any thread
        self._line: Line[Admission] = Line(undo=self._leave)
        self._timer: asyncio.TimerHandle | None = None
        self._mean = 0.0
        self._least_seconds = 0.0
        self._window_least = math.inf
        self._window = 0
        self._work_clock = work_clock
        self._work_began = work_clock()
        self._window_began = self.clock()
        self._work_seconds = math.inf

    @property
    def limit(self) -> int:
        """The current limit on active slots, which excludes suspended ones."""
        return self._limit

    @property
    def most(self) -> int:
        """The limit on all slots, including suspended ones. At least 1."""
        return self._most

    @most.setter
    def most(self, max_slots: int) -> None:
        self._most = max(1, max_slots)
        self._want(self._wanted)

    def _want(self, target: int) -> None:
        self._wanted = target
        self._limit = max(1, min(max(self._least, target), self._most))

    @property
    def patience(self) -> float:
        """The seconds without a statement after which a slot is suspended, if others wait."""
        return min(max(PATIENCE_LEAST, PATIENCE_STATEMENTS * self._mean), PATIENCE_MOST)

    @property
    def inside(self) -> int:
        """The number of held slots, including suspended ones."""
        return len(self._holders)

    @property
    def waiting(self) -> int:
        """The number of transactions that are waiting for a slot."""
        return len(self._line.turns)

    def holders(self) -> list[tuple[str, float]]:
        """Return the name of each slot holder and the seconds it has held it, oldest first."""
        now = self.clock()
        return [(slot.name, now - slot.entered) for slot in self._holders]

    def try_enter(self, name: str) -> Admission | None:
        """Return a slot if one is free after serving all waiters, or else None. Never waits."""
        if self._line.turns:
            self._admit()
        if not self._has_room:
            return None
        slot = Admission(self, name)
        self._let_in(slot)
        return slot

    async def enter(self, name: str, until: float) -> Admission:
        """Wait for a slot. Does not yield to the event loop if one is free.

        Raises:
            TimeoutError: At `until`, in loop time, naming the holders. No slot is held, so retrying
                is safe.
        """
        slot = self.try_enter(name)
        if slot is not None:
            return slot
        slot = Admission(self, name)
        started = self.clock()
        if self._timer is None:
            self._timer = self._call_at(started, self._look)
        await self._line.wait(slot, until, lambda: self._refusal(started))
        return slot

    @property
    def _has_room(self) -> bool:
        return self._counted < self._limit and len(self._holders) < self._most

    def _let_in(self, slot: Admission) -> None:
        slot.entered = slot._since = self.clock()
        self._holders[slot] = None
        with self._lock:
            self._counted += 1

    def _admit(self) -> None:
        while self._line.turns and self._has_room:
            slot = self._line.serve()
            if slot is not None:
                self._let_in(slot)

    def _leave(self, slot: Admission) -> None:
        if slot not in self._holders:
            return
        del self._holders[slot]
        with self._lock:
            if not slot._lent:
                self._counted -= 1
            slot._lent = False
        self._admit()

    def _lend(self, slot: Admission, suspended: bool) -> None:
        with self._lock:
            if slot._lent is not suspended:
                slot._lent = suspended
                self._counted += -1 if suspended else 1

    def _look(self) -> None:
        """Suspend idle slots in favor of waiters, and reschedule while any waiter remains."""
        self._timer = None
        now = self.clock()
        self._admit()
        for slot in sorted(self._holders, key=lambda slot: slot._since):
            if not self._line.turns:
                break
            if not slot._lent and not slot._running and now - slot._since >= self.patience:
                self._lend(slot, True)
                self._admit()
        if self._line.turns:
            self._timer = self._call_at(now + self.patience, self._look)

    def _measured(self, seconds: float) -> None:
        self._mean += (seconds - self._mean) / _MEAN_OVER
        self._window_least = min(self._window_least, seconds)
        self._window += 1
        if self._window == WINDOW_STATEMENTS:
            self._end_window()
        elif seconds < self._least_seconds:
            self._least_seconds = seconds
            self._want(min(self._wanted, self._enough))

    def _end_window(self) -> None:
        now, cpu_now = self.clock(), self._work_clock()
        cpu_used = cpu_now - self._work_began
        self._work_seconds = max(cpu_used / self._window, 1e-6)
        self._least_seconds = self._window_least
        busy = cpu_used > BUSY_SHARE * (now - self._window_began)
        self._want(min(self._wanted, self._enough) if busy else self._enough)
        self._window_began, self._work_began = now, cpu_now
        self._window, self._window_least = 0, math.inf

    @property
    def _enough(self) -> int:
        return math.ceil(HEADROOM * self._least_seconds / self._work_seconds)

    def _refusal(self, started: float) -> str:
        return (
            f"timed out after {self.clock() - started:.3g} s waiting for a transaction slot "
            f"(concurrency limit: {self.limit}). Slots are held by: {describe(self.holders())}"
        )


def describe(holders: Sequence[tuple[str, float]]) -> str:
    """Format the first few holders, with how long each has held on, for an error message."""
    listed = ", ".join(f"{name} for {age:.3g} s" for name, age in holders[:_HOLDERS_SHOWN])
    more = len(holders) - _HOLDERS_SHOWN
    return f"{listed} and {more} others" if more > 0 else listed or "nobody"
