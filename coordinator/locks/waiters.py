"""Queue the callers of one process that wait for a lock, without starving other processes.

Waiting for a distributed lock means polling the decision log. Callers are queued by lock name, so
that only the first one polls. A release in this process wakes that caller, so it would win every
race against the polls of other processes. A process therefore passes a lock among its waiters for
one *turn*, and then leaves it free for longer than a poll interval. That needs no writes.

The queues only decide when a caller asks the log. Mutual exclusion does not depend on them.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

import msgspec

from ..engine.engine import TransactionEngine
from ..model import MemberId, RunId

MAX_POLL_SECONDS = 0.25
TURN_SECONDS = 1.0
PAUSE_SECONDS = MAX_POLL_SECONDS + 0.05
MAX_TURNS = 10_000


class LockWaiter:
    """A caller that waits for lock `name`, on behalf of saga `run` if it has one."""

    def __init__(self, name: str, run: RunId | None) -> None:
        self.name = name
        self.run = run
        self.has_waited = False
        self._woken = asyncio.Event()

    def wake(self) -> None:
        """End the current sleep, or else the next one."""
        self._woken.set()

    async def sleep(self, seconds: float) -> None:
        """Sleep for `seconds`, or until woken."""
        self.has_waited = True
        timer = asyncio.get_running_loop().call_later(seconds, self.wake)
        try:
            await self._woken.wait()
        finally:
            timer.cancel()
            self._woken.clear()


class LockWaiters:
    """The lock waiters of one engine. No operation depends on the length of a queue."""

    def __init__(self) -> None:
        self.turns = LockTurns()
        self._queues: dict[str, OrderedDict[LockWaiter, None]] = {}
        self._by_run: dict[RunId, list[LockWaiter]] = {}
        self._holders: dict[str, RunId] = {}
        """For each name with waiters, the saga that was last seen to hold it."""
        self._held_names: dict[RunId, set[str]] = {}
        """The inverse of `_holders`."""

    @contextmanager
    def queued(self, waiter: LockWaiter) -> Iterator[None]:
        """Keep a waiter in its queue during the block, and then wake its successor."""
        queue = self._queues.setdefault(waiter.name, OrderedDict())
        queue[waiter] = None
        if waiter.run is not None:
            self._by_run.setdefault(waiter.run, []).append(waiter)
        try:
            yield
        finally:
            if waiter.run is not None:
                self._by_run[waiter.run].remove(waiter)
                if not self._by_run[waiter.run]:
                    del self._by_run[waiter.run]
            was_first = next(iter(queue)) is waiter
            del queue[waiter]
            if not queue:
                del self._queues[waiter.name]
                self.note_holder(waiter.name, None)
            elif was_first:
                self.wake_first(waiter.name)

    def should_poll(self, waiter: LockWaiter) -> bool:
        """Return whether a waiter is first, or belongs to the saga for which the others wait."""
        is_holder = waiter.run is not None and self._holders.get(waiter.name) == waiter.run
        return is_holder or next(iter(self._queues[waiter.name])) is waiter

    def note_holder(self, name: str, run: RunId | None) -> None:
        """Record which saga holds a lock, if any, and wake that saga's own waiters."""
        if self._holders.get(name) == run:
            return
        if (previous := self._holders.pop(name, None)) is not None:
            self._held_names[previous].remove(name)
            if not self._held_names[previous]:
                del self._held_names[previous]
        if run is not None:
            self._holders[name] = run
            self._held_names.setdefault(run, set()).add(name)
            for waiter in self._by_run.get(run, ()):
                waiter.wake()

    def wake_first(self, name: str) -> None:
        """Let the first waiter for a lock poll now."""
        if name in self._queues:
            next(iter(self._queues[name])).wake()

    def on_saga_ended(self, run: RunId) -> None:
        """Wake the first waiter for each lock that the saga held."""
        for name in self._held_names.get(run, ()):
            self.wake_first(name)


class LockTurn(msgspec.Struct):
    """A period in which a lock passes from one local waiter to the next, last to `holder`."""

    holder: MemberId
    ends_at: float
    pause_ends_at: float | None = None


class LockTurns:
    """The latest turn for each name. It outlives its queue, which may empty at every handover."""

    def __init__(self) -> None:
        self._turns: OrderedDict[str, LockTurn] = OrderedDict()

    def plan_pause(self, name: str, previous: MemberId | None, now: float) -> float:
        """Return the seconds for which a lock that `previous` has freed is left to others."""
        turn = self._turns.get(name)
        if turn is None or (turn.holder == previous and now < turn.ends_at):
            return 0.0
        if turn.pause_ends_at is None:
            turn.pause_ends_at = now + PAUSE_SECONDS
        if turn.holder == previous and now < turn.pause_ends_at:
            return turn.pause_ends_at - now
        del self._turns[name]
        return 0.0

    def note_acquired(self, waiter: LockWaiter, holder: MemberId, now: float) -> None:
        """Begin or continue a turn, or end it if the caller found the lock idle."""
        turn = self._turns.pop(waiter.name, None)
        if waiter.has_waited:
            ends_at = now + TURN_SECONDS if turn is None else turn.ends_at
            self._turns[waiter.name] = LockTurn(holder, ends_at)
            if len(self._turns) > MAX_TURNS:
                self._turns.popitem(last=False)


_waiters = WeakKeyDictionary[TransactionEngine, LockWaiters]()


def get_waiters(engine: TransactionEngine) -> LockWaiters:
    """Return the lock waiters of an engine."""
    if engine not in _waiters:
        _waiters[engine] = LockWaiters()
    return _waiters[engine]
