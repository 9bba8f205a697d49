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

An application's own pool is not covered by the slots: its connections may be held by transactions
that wait here. While a slot holder waits for such a pool, it *lends* its slot to one of those.

A free slot goes to the waiting *workload* that holds the fewest; see `runtime.workloads`. That does
not help while the holders hang, and a workload that runs one transaction at a time would lose its
slot to a backlog after each. So while several workloads are active, the last slots are a *reserve*
for those that hold none.

When a workload's queue is too long for its deadlines, `overload.py` chooses the waiters to reject.
Background workloads limit their own concurrency, and are never rejected before their deadline.
A transaction that returns during an overload, as for its second call to a service, goes first.
Otherwise its earlier wait would always leave it too little time for another.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from operator import attrgetter, countOf
from typing import Protocol, cast

from ..errors import Overloaded
from ..runtime.scheduling import bind_clock, get_deadline_timer
from ..runtime.workloads import background_workload, count_reserve
from .overload import Overload, OverloadRule, QueueWait

MIN_IDLE_SECONDS = 0.005
MAX_IDLE_SECONDS = 0.5
IDLE_STATEMENTS = 4
"""A slot is suspended after idling for this many mean latencies, within the bounds above."""

WINDOW_STATEMENTS = 1000
"""The number of statements in one window of latency and CPU measurements."""

HEADROOM = 2
BUSY_CPU_FRACTION = 0.75
"""A process that uses more than this fraction of a window as CPU time is CPU-bound."""

RESERVE_SECONDS = 60.0
"""How long the reserve is kept after the last sign of a second workload."""

MIN_RETRY_AFTER_SECONDS = 1.0

MAX_LATER_FRACTION = 0.9
"""The largest part of a waiter's time that is left for later work. The rule needs some budget."""

MAX_PAUSE_SECONDS = 1.0
PAUSE_FRACTION = 0.02
"""The part of its time for which a rejected arrival pauses, up to the limit above.

Otherwise a caller that retries in a loop would never yield to the transactions that hold the slots.
"""

_MEAN_WINDOW = 64
_MAX_LISTED_HOLDERS = 5


class LimitExplainer(Protocol):
    """A participant whose `at_once` can be lower than its configuration suggests."""

    def _explain_limit(self, limit: int) -> str:
        """Return the cause and the fix if it allows at most `limit` transactions, or else ""."""


class ConcurrencyLimiter:
    """Limit on the transactions that use the databases concurrently, FIFO within each workload.

    Bound to the event loop on which it was created.

    Args:
        limit: The limit for a nearby database. It grows with latency.
        max_slots: The size of the smallest pool. Bounds all slots, including suspended ones, and
            can be changed at any time.
        cpu_clock: Returns the CPU time of this process, in seconds.
        participants: Returns the participants, which may explain `max_slots` after a timeout.
    """

    def __init__(
        self,
        limit: int = 8,
        *,
        max_slots: int,
        cpu_clock: Callable[[], float] = time.process_time,
        participants: Callable[[], Iterable[object]] = tuple,
    ) -> None:
        loop = asyncio.get_running_loop()
        self.clock = bind_clock(loop)
        self._call_at = loop.call_at
        self.rejected = 0
        """The number of transactions that got no slot, early or at their deadline."""
        self._participants = participants
        self._min_limit = limit
        self._max_slots = max(1, max_slots)
        self._set_target(limit)
        self._holders: dict[ConcurrencySlot, None] = {}
        self._active = 0
        self._lent = 0
        self._arriving: Counter[str] = Counter()
        self._borrowers: set[ConcurrencySlot] = set()
        self._lock = threading.Lock()  # `busy` and `idle` are called from any thread
        self._queue = _SlotQueue()
        self.rule = OverloadRule()
        self._last_background: str | None = None
        self._reserve_until = -math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._mean_latency = 0.0
        self._min_latency = 0.0
        self._window_min_latency = math.inf
        self._window_statements = 0
        self._cpu_clock = cpu_clock
        self._window_cpu_start = cpu_clock()
        self._window_start = self.clock()
        self._cpu_per_statement = math.inf

    @property
    def limit(self) -> int:
        """The current limit on active slots, which excludes suspended ones."""
        return self._limit

    @property
    def max_slots(self) -> int:
        """The limit on all slots, including suspended ones. At least 1."""
        return self._max_slots

    @max_slots.setter
    def max_slots(self, max_slots: int) -> None:
        self._max_slots = max(1, max_slots)
        self._set_target(self._target)

    def _set_target(self, target: int) -> None:
        self._target = target
        self._limit = max(1, min(max(self._min_limit, target), self._max_slots))
        self._unreserved_limit = self._limit - count_reserve(self._limit)
        self._unreserved_slots = self._max_slots - count_reserve(self._max_slots)

    @property
    def idle_timeout(self) -> float:
        """The seconds without a statement after which a slot is suspended, if others wait."""
        return min(max(MIN_IDLE_SECONDS, IDLE_STATEMENTS * self._mean_latency), MAX_IDLE_SECONDS)

    @property
    def in_use(self) -> int:
        """The number of held slots, including suspended ones."""
        return len(self._holders)

    @property
    def waiting(self) -> int:
        """The number of transactions that are waiting for a slot."""
        return len(self._queue.waiters)

    @property
    def longest_wait(self) -> float:
        """The seconds that the first transaction in the queue has waited, or 0."""
        first = next(iter(self._queue.waiters.values()), None)
        return 0.0 if first is None else self.clock() - first.since

    def holders(self) -> list[tuple[str, float]]:
        """Return the name of each slot holder and the seconds it has held it, oldest first."""
        now = self.clock()
        return [(slot.name, now - slot.acquired_at) for slot in self._holders]

    def try_acquire(self, name: str, function: str = "") -> ConcurrencySlot | None:
        """Return a slot if one is free after serving all waiters, or else None. Never waits.

        `function` is the workload, unless the caller is part of a background workload.
        """
        background = background_workload.get()
        if background != self._last_background:
            if self._last_background is not None:
                self._keep_reserve()
            self._last_background = background
        workload = background or function
        if self._queue.waiters:
            self._admit_waiters()
        if not (self._has_unreserved_capacity or self._may_use_reserve(workload)):
            return None
        slot = ConcurrencySlot(self, name, workload)
        self._grant(slot)
        return slot

    def force_acquire(self, name: str, workload: str) -> ConcurrencySlot:
        """Return a slot even beyond the limit, for work that must not wait, but delays others."""
        slot = ConcurrencySlot(self, name, workload)
        self._grant(slot)
        return slot

    async def acquire(
        self,
        name: str,
        until: float,
        function: str = "",
        *,
        has_connection: bool = False,
        seconds_after: float = 0.0,
    ) -> ConcurrencySlot:
        """Wait for a slot. Does not yield to the event loop if one is free.

        With `has_connection`, the caller holds a connection of the application's pool, and may
        borrow a slot. `seconds_after` is the time that it needs after releasing the slot.

        Raises:
            TimeoutError: At `until`, in loop time, naming the holders. No slot is held, so retrying
                is safe.
            Overloaded: Before `until`, if the work would be unlikely to finish by then.
        """
        slot = self.try_acquire(name, function)
        if slot is not None:
            return slot
        background = background_workload.get()
        slot = ConcurrencySlot(self, name, background or function)
        if slot.workload not in self._iter_held():
            self._keep_reserve()
        started = slot.since = self.clock()
        if not background:
            seconds_after = min(seconds_after, MAX_LATER_FRACTION * max(until - started, 0.0))
            slot.wait = QueueWait(function, started, until - seconds_after)
            overload = self.rule.find(slot.wait, started)
            if overload is not None:
                slot.goes_first = name in overload.served
                if not slot.goes_first:
                    await self._ensure_room(slot.wait, overload)
        if self._timer is None:
            self._timer = self._call_at(started, self._suspend_idle_slots)
        if has_connection:
            self._borrowers.add(slot)
        try:
            await self._queue.wait(slot, until, lambda: self._timeout_message(started))
        except TimeoutError:
            with self._lock:
                self.rejected += 1
            if slot.wait is not None:
                self.rule.note_failure(slot.wait, self.clock())
            raise
        finally:
            self._borrowers.discard(slot)
        return slot

    async def _ensure_room(self, wait: QueueWait, overload: Overload) -> None:
        """Raise `Overloaded` if an arrival would wait too long."""
        if not self._has_room(wait, overload, self._queue.count(wait.workload)):
            error = self._reject_early(wait, overload)
            await asyncio.sleep(compute_pause(wait.budget))
            raise error

    def reject_before_begin(self, function: str, budget: float) -> float | None:
        """Reject a transaction that would get no slot, and return its `retry_after`, or else None.

        Beginning it only to reject it would take a third of the CPU time of a commit. This may be
        called in any thread.
        """
        now = self.clock()
        wait = QueueWait(function, now, now + budget)
        overload = self.rule.find(wait, now)
        ahead = self._queue.count(function) + self._arriving[function]
        if overload is None or not ahead or background_workload.get():
            return None
        # One more, so that an arrival that passes here is rarely rejected by `acquire`.
        if self._has_room(wait, overload, ahead + 1):
            return None
        return self._note_rejection(wait, overload)

    @contextmanager
    def count_arrival(self, function: str) -> Iterator[None]:
        """Count a thread as a waiter while it waits for the event loop, which may lag."""
        with self._lock:
            self._arriving[function] += 1
        try:
            yield
        finally:
            with self._lock:
                self._arriving[function] -= 1
                if not self._arriving[function]:
                    del self._arriving[function]

    def _has_room(self, arrival: QueueWait, overload: Overload, ahead: int) -> bool:
        # If even the last waiter has waited too long, the whole backlog yields to an arrival.
        last = self._queue.last_waits.get(arrival.workload)
        if last is not None and overload.is_stale(last, arrival.started):
            ahead = self._arriving[arrival.workload]
        held = countOf(self._iter_held(), arrival.workload)
        return overload.has_room(arrival, ahead, held)

    def _drop_stale_head(self, workload: str) -> bool:
        """Reject a workload's first waiter if its last can use a slot better. Return whether so."""
        first, last = self._queue.get_ends(workload)
        if first.wait is None or last.wait is None:
            return False
        now = self.clock()
        overload = self.rule.find(first.wait, now)
        if overload is None:
            return False
        if not overload.should_yield(first.wait, last.wait, now):
            return False
        self._queue.drop_first(workload, now, partial(self._reject_early, first.wait, overload))
        return True

    def _reject_early(self, wait: QueueWait, overload: Overload) -> Overloaded:
        """Record the rejection of a transaction that has begun, and return its error."""
        return Overloaded(
            f"the process is overloaded: too little of the remaining {wait.budget:.3g} s would be "
            "left after waiting for a transaction slot. Retry later, start fewer transactions at "
            f"once, or add capacity {self._describe_slots()}",
            retry_after=self._note_rejection(wait, overload),
        )

    def _note_rejection(self, wait: QueueWait, overload: Overload) -> float:
        """Record a rejection, and return the seconds after which its caller may retry."""
        with self._lock:
            self.rejected += 1
        overload.note_rejection(wait, self._queue.count(wait.workload), self.clock())
        return max(overload.compute_max_wait(wait), MIN_RETRY_AFTER_SECONDS)

    def note_release(self, slot: ConcurrencySlot) -> None:
        """Tell the overload rule about a released slot, and admit the next waiters."""
        now = self.clock()
        wait = slot.wait
        if wait is not None and now >= wait.deadline and wait.is_long(slot.acquired_at):
            self.rule.note_failure(wait, now)
        if self.rule.overloads:
            self.rule.note_service(slot.workload, now - slot.acquired_at, now)
            if slot.name and (overload := self.rule.overloads.get(slot.workload)) is not None:
                overload.note_served(slot.name, now)
            waiting = self._queue.count(slot.workload)
            is_idle = not waiting and slot.workload not in self._iter_held()
            self.rule.note_queue(slot.workload, waiting, now, is_idle=is_idle)
        self._admit_waiters()

    @property
    def _has_capacity(self) -> bool:
        return self._active < self._limit and len(self._holders) < self._max_slots

    @property
    def _has_unreserved_capacity(self) -> bool:
        return self._active < self._unreserved_limit and len(self._holders) < self._unreserved_slots

    def _may_use_reserve(self, workload: str) -> bool:
        """Return whether a workload may take one of the last slots, which renews the reserve."""
        if not self._has_capacity:
            return False
        if self.clock() < self._reserve_until:
            if workload in self._iter_held():
                return False
            self._keep_reserve()
        return True

    def _keep_reserve(self) -> None:
        self._reserve_until = self.clock() + RESERVE_SECONDS

    def _iter_held(self) -> Iterator[str]:
        """Return the workload of each held slot."""
        return map(attrgetter("workload"), list(self._holders))

    def _grant(self, slot: ConcurrencySlot) -> None:
        slot.acquired_at = slot.since = self.clock()
        self._holders[slot] = None
        with self._lock:
            self._active += 1

    def _admit_waiters(self) -> None:
        while self._queue.waiters and self._has_capacity:
            workload = self._queue.choose_workload(self._iter_held())
            if not (self._has_unreserved_capacity or self._may_use_reserve(workload)):
                break
            if self.rule.overloads and self._drop_stale_head(workload):
                continue
            slot = self._queue.wake_workload(workload)
            if slot is not None:
                self._grant(slot)
        while self._borrowers and self._lent and self._can_lend:
            slot = self._queue.wake_first(self._borrowers.__contains__)
            if slot is None:
                break
            self._borrowers.discard(slot)
            self._grant(slot)

    @contextmanager
    def lend_slot(self) -> Iterator[None]:
        """Let one more borrower exceed `max_slots` during the block."""
        with self._lock:
            self._lent += 1
        try:
            yield
        finally:
            with self._lock:
                self._lent -= 1

    @property
    def _can_lend(self) -> bool:
        return self._active < self._limit and len(self._holders) - self._lent < self._max_slots

    def set_suspended(self, slot: ConcurrencySlot, suspended: bool) -> None:
        with self._lock:
            if slot.is_suspended is not suspended:
                slot.is_suspended = suspended
                self._active += -1 if suspended else 1

    def _suspend_idle_slots(self) -> None:
        """Suspend idle slots in favor of waiters, and reschedule while any waiter remains."""
        self._timer = None
        now = self.clock()
        self._admit_waiters()
        for slot in sorted(self._holders, key=lambda slot: slot.since):
            if not self._queue.waiters:
                break
            if not slot.is_suspended and not slot.running and now - slot.since >= self.idle_timeout:
                self.set_suspended(slot, True)
                self._admit_waiters()
        if self._queue.waiters:
            self._timer = self._call_at(now + self.idle_timeout, self._suspend_idle_slots)

    def record_latency(self, seconds: float) -> None:
        self._mean_latency += (seconds - self._mean_latency) / _MEAN_WINDOW
        self._window_min_latency = min(self._window_min_latency, seconds)
        self._window_statements += 1
        if self._window_statements == WINDOW_STATEMENTS:
            self._end_window()
        elif seconds < self._min_latency:
            self._min_latency = seconds
            self._set_target(min(self._target, self._needed_slots))

    def _end_window(self) -> None:
        now = self.clock()
        cpu_now = self._cpu_clock()
        cpu_used = cpu_now - self._window_cpu_start
        self._cpu_per_statement = max(cpu_used / self._window_statements, 1e-6)
        self._min_latency = self._window_min_latency
        busy = cpu_used > BUSY_CPU_FRACTION * (now - self._window_start)
        self._set_target(min(self._target, self._needed_slots) if busy else self._needed_slots)
        self._window_start = now
        self._window_cpu_start = cpu_now
        self._window_statements = 0
        self._window_min_latency = math.inf

    @property
    def _needed_slots(self) -> int:
        return math.ceil(HEADROOM * self._min_latency / self._cpu_per_statement)

    def _timeout_message(self, started: float) -> str:
        return (
            f"timed out after {self.clock() - started:.3g} s waiting for a transaction slot "
            f"{self._describe_slots()}"
        )

    def _describe_slots(self) -> str:
        return (
            f"(concurrency limit: {self.limit}). {self._explain_max_slots()}Slots are held by: "
            f"{format_holders(self.holders())}"
        )

    def _explain_max_slots(self) -> str:
        if self.in_use < self._max_slots:
            return ""
        for participant in self._participants():
            # `isinstance` with a protocol would take a tenth of the CPU time of a rejection.
            if hasattr(participant, "_explain_limit") and (
                explanation := cast(LimitExplainer, participant)._explain_limit(self._max_slots)
            ):
                return f"{explanation}. "
        return ""


class ConcurrencySlot:
    """A transaction's permit to use the databases, from before its first connection to its end.

    The owner calls `busy()` before and `idle()` after each statement. These pairs may overlap and
    may come from any thread. Everything else runs on the limiter's event loop.
    """

    __slots__ = (
        "_limiter",
        "acquired_at",
        "goes_first",
        "is_suspended",
        "name",
        "running",
        "since",
        "wait",
        "workload",
    )

    def __init__(self, limiter: ConcurrencyLimiter, name: str, workload: str) -> None:
        self.name = name
        self.workload = workload
        self.acquired_at = 0.0
        """When the slot was acquired, in loop time."""
        self._limiter = limiter
        self.is_suspended = False
        self.running = 0
        """The number of statements in progress."""
        self.since = 0.0
        """When it last began to wait, to run statements or to idle, in loop time."""
        self.wait: QueueWait | None = None
        """Its wait in the queue, if it had one that the overload rule may limit."""
        self.goes_first = False
        """True if it passes the other waiters of its workload."""

    def busy(self, now: float | None = None) -> None:
        """Note the start of a statement, reactivating a suspended slot without waiting.

        `now` is the loop time, if the caller has just read it.
        """
        if not self.running:
            self.since = self._limiter.clock() if now is None else now
            if self.is_suspended:
                self._limiter.set_suspended(self, False)
        self.running += 1

    def idle(self) -> None:
        """Note the end of a statement, successful or not."""
        self.running -= 1
        if not self.running:
            now = self._limiter.clock()
            self._limiter.record_latency(now - self.since)
            self.since = now

    def lend(self) -> AbstractContextManager[None]:
        """Lend the slot during a wait for the application's pool. May be used in any thread.

        The limiter's timer, which runs while transactions wait, admits the borrower.
        """
        return self._limiter.lend_slot()

    def release(self) -> None:
        """Release the slot and admit the next waiter. Idempotent."""
        limiter = self._limiter
        if self not in limiter._holders:
            return
        del limiter._holders[self]
        with limiter._lock:
            if not self.is_suspended:
                limiter._active -= 1
            self.is_suspended = False
        if limiter._queue.waiters or limiter.rule.overloads:
            limiter.note_release(self)


class WaitQueue[T]:
    """A FIFO queue of waiters, each with its own deadline.

    `undo` is called with the item of a waiter that is cancelled just after being woken.
    """

    def __init__(self, undo: Callable[[T], None]) -> None:
        self._undo = undo
        self.waiters: dict[asyncio.Future[None], T] = {}
        """The waiters and their items, in order. Read-only for other classes."""

    async def wait(self, item: T, until: float, describe_timeout: Callable[[], str]) -> None:
        """Wait until `wake_next` returns `item`. If this raises, the item was not served.

        Raises:
            TimeoutError: At `until`, in loop time, with the message from `describe_timeout`.
        """
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._add(waiter, item)
        timer = get_deadline_timer(loop)
        timer.set(waiter, until, partial(self._reject, waiter, describe_timeout))
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled() and waiter.exception() is None:
                self._undo(item)
            raise
        finally:
            timer.clear(waiter)
            if waiter in self.waiters:
                self._remove(waiter)
            del waiter  # the traceback of its error refers to this frame

    def _add(self, waiter: asyncio.Future[None], item: T) -> None:
        self.waiters[waiter] = item

    def _remove(self, waiter: asyncio.Future[None]) -> T:
        return self.waiters.pop(waiter)

    def wake_next(self) -> T | None:
        """Wake the first waiter and return its item, or None if the queue is empty."""
        while self.waiters:
            waiter = next(iter(self.waiters))
            item = self._remove(waiter)
            if not waiter.done():
                waiter.set_result(None)
                return item
        return None

    def wake_first(self, matches: Callable[[T], bool]) -> T | None:
        """Like `wake_next`, for the first waiter whose item matches."""
        for waiter, item in self.waiters.items():
            if not waiter.done() and matches(item):
                self._remove(waiter)
                waiter.set_result(None)
                return item
        return None

    def reject_all(self, reason: str) -> None:
        """Fail every waiter with `TimeoutError(reason)`."""
        for waiter in list(self.waiters):
            self._reject(waiter, lambda: reason)

    def _reject(self, waiter: asyncio.Future[None], describe_timeout: Callable[[], str]) -> None:
        if not waiter.done():
            waiter.set_exception(TimeoutError(describe_timeout()))


class _SlotQueue(WaitQueue[ConcurrencySlot]):
    """The transactions that wait for a slot, indexed by workload."""

    def __init__(self) -> None:
        super().__init__(undo=ConcurrencySlot.release)
        self._workloads: dict[str, dict[asyncio.Future[None], None]] = {}
        """The waiters of each workload. A workload moves to the end when it is served."""
        self.last_waits: dict[str, QueueWait | None] = {}
        """The wait of each waiting workload's latest arrival. May be read in any thread."""

    def choose_workload(self, held: Iterable[str]) -> str:
        """Return the waiting workload that occurs least often in `held`. Equal ones take turns."""
        if len(self._workloads) == 1:
            return next(iter(self._workloads))
        return min(self._workloads, key=Counter(held).__getitem__)

    def count(self, workload: str) -> int:
        """Return the number of a workload's waiters."""
        return len(self._workloads.get(workload, ()))

    def get_ends(self, workload: str) -> tuple[ConcurrencySlot, ConcurrencySlot]:
        """Return the slots of a waiting workload's first and last waiter."""
        waiters = self._workloads[workload]
        return self.waiters[next(iter(waiters))], self.waiters[next(reversed(waiters))]

    def drop_first(self, workload: str, now: float, build_error: Callable[[], Exception]) -> None:
        """Dequeue a workload's first waiter, and fail it soon."""
        waiter = next(iter(self._workloads[workload]))
        self._remove(waiter)

        def fail() -> None:
            if not waiter.done():
                waiter.set_exception(build_error())

        # The timer spreads a large backlog over several iterations of the event loop.
        get_deadline_timer(waiter.get_loop()).set(waiter, now, fail)

    def wake_workload(self, workload: str) -> ConcurrencySlot | None:
        """Dequeue a workload's first waiter, and return its slot unless it has stopped waiting."""
        waiter = next(iter(self._workloads[workload]))
        slot = self._remove(waiter)
        if waiter.done():
            return None
        waiter.set_result(None)
        if workload in self._workloads:
            self._workloads[workload] = self._workloads.pop(workload)
        return slot

    def _add(self, waiter: asyncio.Future[None], item: ConcurrencySlot) -> None:
        super()._add(waiter, item)
        if item.goes_first:
            self._workloads[item.workload] = {waiter: None} | self._workloads.get(item.workload, {})
        else:
            self._workloads.setdefault(item.workload, {})[waiter] = None
            self.last_waits[item.workload] = item.wait

    def _remove(self, waiter: asyncio.Future[None]) -> ConcurrencySlot:
        slot = super()._remove(waiter)
        del self._workloads[slot.workload][waiter]
        if not self._workloads[slot.workload]:
            del self._workloads[slot.workload]
            self.last_waits.pop(slot.workload, None)
        return slot


def compute_pause(budget: float) -> float:
    """Return the seconds for which a rejected arrival pauses before it gets its error."""
    return min(PAUSE_FRACTION * budget, MAX_PAUSE_SECONDS)


def format_holders(holders: Sequence[tuple[str, float]]) -> str:
    """Format the first few holders, with how long each has held on, for an error message."""
    listed = ", ".join(f"{name} for {age:.3g} s" for name, age in holders[:_MAX_LISTED_HOLDERS])
    more = len(holders) - _MAX_LISTED_HOLDERS
    return f"{listed} and {more} others" if more > 0 else listed or "nobody"
