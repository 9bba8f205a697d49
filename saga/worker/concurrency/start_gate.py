"""Keep the sagas of a function finishing while their backlog is longer than their `timeout`.

In order of arrival, each would begin just before its deadline, and only be compensated. Once that
has happened, `OverloadRule` tells which sagas have waited too long. Those are *held*: their first
call leaves its queue while newer sagas wait, and returns when none do.

Nothing is rejected, and the state machine sees only a call that waits for admission. A saga that is
held until its deadline is cancelled as usual, and has no step to compensate.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from math import inf

from syncpoint.coordinator.engine.overload import OverloadRule, QueueWait

from ..clock import WorkerClock
from .backlog import MAX_UNCOUNTED_WAITERS

CHECKS_PER_TIMEOUT = 20
"""How often a waiting saga looks whether an overload has begun or ended."""
MIN_CHECK_SECONDS = 0.005


class StartGate:
    """Holds the first call of one saga, and measures the saga until its deadline stops to matter.

    Used on the coordinator's event loop. Times are seconds on the worker's clock.
    """

    def __init__(self, shared: SagaOverloads, wait: QueueWait) -> None:
        self._shared = shared
        self._wait = wait
        self._waiting_calls = 0
        self._held_calls = 0
        self._began: float | None = None
        self._queue: tuple[str, str] | None = None
        """The saga function and the key, once the saga has queued."""
        self._is_closed = False

    @property
    def is_pending(self) -> bool:
        """True until the saga's first call has its resources."""
        return self._began is None and not self._is_closed

    @property
    def is_held(self) -> bool:
        """True while the saga only waits for newer ones to go first."""
        return self._held_calls > 0 and self.is_pending

    async def try_pass(self, acquire: Callable[[], Awaitable[None]], key: str) -> bool:
        """Run `acquire`. If the saga must be held, cancel that and return False.

        `key` names its limit key or its locks. It does not compete with sagas of other keys.
        """
        self._queue = self._queue or (self._wait.workload, key)
        if self._must_be_held():
            return False
        newest = self._shared.newest.get(self._queue)
        if newest is None or newest._wait.started <= self._wait.started:
            self._shared.newest[self._queue] = self
        loop = asyncio.get_running_loop()
        interruption = asyncio.timeout(None)
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            if self._must_be_held():
                interruption.reschedule(0)
            elif self.is_pending:
                timer = loop.call_later(self._choose_check_delay(), check)

        timer = loop.call_later(self._choose_check_delay(), check)
        self._waiting_calls += 1
        try:
            async with interruption:
                await acquire()
        except TimeoutError:
            if not interruption.expired():
                raise
            return False
        finally:
            self._waiting_calls -= 1
            timer.cancel()
        if self._began is None:
            self._began = self._now()
        return True

    async def hold(
        self, on_held: Callable[[], None] = lambda: None, max_seconds: float = inf
    ) -> None:
        """Wait until the saga may queue again. The caller must have released its resources."""
        until = self._now() + max_seconds
        self._held_calls += 1
        self._shared.held.add(self)
        try:
            on_held()
            while self._must_be_held() and (seconds := until - self._now()) > 0:
                await asyncio.sleep(min(self._choose_check_delay(), seconds))
        finally:
            self._held_calls -= 1
            self._shared.held.discard(self)

    def close(self, *, is_in_time: bool = False) -> None:
        """Report how the saga has fared, because it reaches its pivot, is compensated or stops."""
        if self._queue is not None and not self._is_closed:
            wait = self._wait
            rule = self._shared.rule
            now = self._now()
            began = now if self._began is None else self._began
            if now >= wait.deadline and wait.is_long(began) and not is_in_time:
                rule.note_failure(wait, now)
            if self._began is not None:
                rule.note_service(wait.workload, now - began, now)
        self.discard()

    def discard(self) -> None:
        """Stop measuring a saga whose duration says nothing about the load, as after a sleep."""
        self._is_closed = True
        if self._queue is not None and self._shared.newest.get(self._queue) is self:
            del self._shared.newest[self._queue]

    def _now(self) -> float:
        return self._shared.clock.now_ms() / 1000

    def _must_be_held(self) -> bool:
        shared = self._shared
        now = self._now()
        overload = shared.rule.find(self._wait, now)
        if overload is None or not self.is_pending or not overload.is_stale(self._wait, now):
            return False
        if self not in shared.held and len(shared.held) >= MAX_UNCOUNTED_WAITERS:
            return False  # the rest of the backlog must stay in the log
        newest = self._queue and shared.newest.get(self._queue)
        if newest and newest._waiting_calls and not overload.is_stale(newest._wait, now):
            return True
        return shared.has_backlog()

    def _choose_check_delay(self) -> float:
        wait = self._wait
        now = self._now()
        delay = wait.budget / CHECKS_PER_TIMEOUT
        overload = self._shared.rule.find(wait, now)
        if overload is not None and not overload.is_stale(wait, now):
            delay = min(delay, wait.started + overload.compute_max_wait(wait) - now)
        return max(delay, MIN_CHECK_SECONDS)


class SagaOverloads:
    """The state that the gates of one worker share.

    Attributes:
        has_backlog: Returns whether sagas wait in the log for a worker.
        newest: For each saga function and key, the gate of the youngest saga that has queued.
    """

    def __init__(self, clock: WorkerClock, has_backlog: Callable[[], bool]) -> None:
        self.clock = clock
        self.has_backlog = has_backlog
        self.rule = OverloadRule()
        self.newest: dict[tuple[str, str], StartGate] = {}
        self.held: set[StartGate] = set()
