"""A fake clock for saga tests, with which a two-day sleep takes milliseconds."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import timedelta
from heapq import heappop, heappush
from types import TracebackType

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import RunId, id_floor
from syncpoint.saga.clock import Clock
from syncpoint.saga.engine import SagaEngine
from syncpoint.saga.sagas import Sagas

STEP_SECONDS = 1.0
"""Real time for which the fake clock waits for running steps before it advances anyway."""

LOOK_SECONDS = 0.001
_DATED = 13
"""The number of leading characters of a run id that encode its timestamp."""


class SagaClock(Clock):
    """A fake clock for sagas. Create it with `with saga_clock(coordinator) as clock:`."""

    def __init__(self, coordinators: tuple[Coordinator, ...]) -> None:
        self._coordinators = coordinators
        self._before: list[tuple[Sagas, Clock]] = []
        self._now_ms = now_ms()
        self._alarms: list[tuple[int, int, _Alarm]] = []
        self._paused: set[asyncio.Task[None]] = set()
        self._set = 0
        self._runner: asyncio.Task[None] | None = None

    # For tests.

    def __enter__(self) -> SagaClock:
        for coordinator in self._coordinators:
            for companion in coordinator.companions:
                if isinstance(companion, Sagas):
                    self._before.append((companion, companion.go_by(self)))
        if not self._before:
            raise ConfigurationError("saga_clock(): this coordinator has no `Sagas`")
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        for sagas, clock in self._before:
            sagas.go_by(clock)
        self._before.clear()

    async def advance(self, time: timedelta | float) -> None:
        """Advance the clock, and fire the timers that become due in order.

        After each timer the sagas run until they wait again, before the clock moves on.

        Args:
            time: The duration, in seconds or as a `timedelta`.
        """
        seconds = time.total_seconds() if isinstance(time, timedelta) else time
        until_ms = self._now_ms + round(seconds * 1000)
        await self._rest()
        while self._alarms and self._alarms[0][0] <= until_ms:
            self._ring_next()
            await self._rest()
        self._now_ms = until_ms

    def advance_blocking(self, time: timedelta | float) -> None:
        """Run `advance` from a thread that has no event loop.

        Args:
            time: The duration, in seconds or as a `timedelta`.
        """
        self._coordinators[0].blocking.run(self.advance(time))

    # For sagas.

    def now_ms(self) -> int:
        return self._now_ms

    def dated(self, run: RunId) -> RunId:
        return RunId(id_floor(self._now_ms)[:_DATED] + run[_DATED:])

    def ring_at(self, due_ms: int, ring: Callable[[], object]) -> _Alarm:
        self._set += 1
        timer = _Alarm(ring)
        heappush(self._alarms, (due_ms, self._set, timer))
        if self._runner is None or self._runner.done():
            self._runner = asyncio.get_running_loop().create_task(self._run())
        return timer

    async def pause(self, seconds: float) -> None:
        task, elapsed = asyncio.current_task(), asyncio.get_running_loop().create_future()
        assert task is not None
        timer = self.ring_at(self._now_ms + round(seconds * 1000), lambda: elapsed.set_result(None))
        self._paused.add(task)
        try:
            await elapsed
        finally:
            self._paused.discard(task)
            timer.cancel()

    async def _run(self) -> None:
        """Skip ahead to the next timer whenever a caller is waiting for a saga to finish."""
        while self._before and self._alarms:
            if any(engine.is_waited_for for engine in self._engines()):
                await self._rest()
                if any(engine.is_waited_for for engine in self._engines()):
                    self._ring_next()
            await asyncio.sleep(LOOK_SECONDS)

    def _ring_next(self) -> None:
        if self._alarms:
            due_ms, _, timer = heappop(self._alarms)
            if timer.ring is not None:
                self._now_ms = max(self._now_ms, due_ms)
                timer.ring()

    async def _rest(self) -> None:
        """Wait until all sagas are idle, for at most `STEP_SECONDS`."""
        deadline = asyncio.get_running_loop().time() + STEP_SECONDS
        while asyncio.get_running_loop().time() < deadline:
            drivers = [driver for engine in self._engines() for driver in engine.drivers.values()]
            if not any(driver.is_at_work(self._paused) for driver in drivers):
                return
            await asyncio.sleep(LOOK_SECONDS)

    def _engines(self) -> list[SagaEngine]:
        return [sagas.running for sagas, _ in self._before if sagas.running is not None]


class _Alarm:
    """A timer of the fake clock. `callback` is None once it is cancelled."""

    def __init__(self, callback: Callable[[], object]) -> None:
        self.ring: Callable[[], object] | None = callback

    def cancel(self) -> None:
        self.ring = None


def saga_clock(*coordinators: Coordinator) -> SagaClock:
    """Run the sagas of these coordinators on a fake clock, within a `with` block.

    While the test waits for a saga to finish, the clock skips to the next timer: a sleep, a timeout
    or a step's retry. Otherwise it moves only with `await clock.advance(timedelta(days=2))`. Step
    timeouts still use the real clock.

    Args:
        *coordinators: The coordinators whose sagas use the clock.

    Returns:
        The clock, which is a context manager. Entering it raises `ConfigurationError` if no
        coordinator has `Sagas`.
    """
    return SagaClock(coordinators)
