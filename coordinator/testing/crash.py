"""`crash_at`: simulate a coordinator crash at a named point, within the test's process.

As with `kill -9`, nothing more is sent to participants or the log, unwritten completion records are
lost, connections break and the member disappears. Unlike with `kill -9`, the test keeps running,
and code that was waiting for the coordinator gets `Crashed`.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from concurrent.futures import Future
from types import TracebackType
from typing import Any, NoReturn

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.driver import EFFECTS, Driver
from syncpoint.coordinator.engine.engine import Engine
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.runtime.threads import run_on
from syncpoint.coordinator.transaction.context import refuse_on_a_running_loop

POINTS = tuple(
    f"{effect}:{when}"
    for effect in (*(effect for effect, _ in EFFECTS.values()), "forget")
    for when in ("before", "after")
)
"""The points at which a coordinator can crash: before and after each effect."""

PATIENCE_SECONDS = 5.0
"""How long the end of the block waits for a point that has not been reached yet."""


_ready: list[Crash] = []
"""The active crashes of this process, one per coordinator. They share one failpoint handler."""


class Crashed(BaseException):
    """Raised in code that uses a crashed coordinator. Let it propagate: `crash_at` catches it."""


def crash_at(coordinator: Coordinator, point: str, *, occurrence: int = 1) -> Crash:
    """Simulate a crash of the coordinator when it reaches a named point.

    Use it with `async with`, or with `with` in synchronous code. The block ends at the crash; if it
    ends first, it waits for background work to reach the point. Afterwards the coordinator is
    closed. To simulate the restart, open it again, or open another one on the same log.

    Args:
        coordinator: The coordinator to crash.
        point: One of `POINTS`.
        occurrence: Crash when the point is reached this many times.

    Returns:
        The context manager.

    Raises:
        ConfigurationError: `point` is not in `POINTS`.
        AssertionError: On leaving the block, if the point was not reached.
    """
    if point not in POINTS:
        raise ConfigurationError(
            f"unknown crash point {point!r}: choose one of {', '.join(POINTS)}"
        )
    return Crash(coordinator, point, occurrence)


class Crash:
    """The context manager that `crash_at` returns."""

    def __init__(self, coordinator: Coordinator, point: str, occurrence: int) -> None:
        self._coordinator = coordinator
        self._point = point
        self._occurrence = occurrence
        self._reached: Counter[str] = Counter()
        self._burial: asyncio.Task[None] | None = None
        self._buried: Future[None] = Future()

    @property
    def happened(self) -> bool:
        """True once the coordinator has crashed."""
        return self._burial is not None

    async def __aenter__(self) -> Crash:
        self._get_ready()
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        try:
            if self.happened or error is None:
                async with asyncio.timeout(self._patience):
                    await asyncio.wrap_future(self._buried)
        except TimeoutError:
            raise self._not_reached() from None
        finally:
            self._stand_down()
        if self.happened:
            await self._coordinator.close()
        return _is_crash(error)

    def __enter__(self) -> Crash:
        refuse_on_a_running_loop("`with crash_at()`", hint="use `async with`")
        self._get_ready()
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        try:
            if self.happened or error is None:
                self._buried.result(self._patience)
        except TimeoutError:
            raise self._not_reached() from None
        finally:
            self._stand_down()
        if self.happened:
            loop = self._coordinator.loop
            self._coordinator.blocking.close()
            if self._coordinator.loop is not None and loop is not None:
                run_on(loop, self._coordinator.close())  # an application's loop had it open
        return _is_crash(error)

    def _get_ready(self) -> None:
        _ready.append(self)
        failpoint.install(_reach)

    def _stand_down(self) -> None:
        _ready.remove(self)
        if not _ready:
            failpoint.install(None)

    @property
    def _patience(self) -> float | None:
        return None if self.happened else PATIENCE_SECONDS

    def _not_reached(self) -> AssertionError:
        reached = ", ".join(f"{point} {n}x" for point, n in self._reached.items()) or "none"
        return AssertionError(
            f"{self._point} was not reached {self._occurrence}x in the block; reached were: "
            f"{reached}"
        )

    def _reach(self, point: str) -> None:
        engine = self._coordinator._engine
        if engine is None or self.happened:
            return
        if failpoint.owner not in (engine, *engine.drivers.values()):
            return  # another coordinator of this process
        tasks = self._tasks(engine)
        self._reached[point] += 1
        if point == self._point and self._reached[point] == self._occurrence:
            _stop_dead(engine)
            for companion in self._coordinator.companions:
                companion.died(Crashed("the coordinator was ended by the test"))
            self._burial = asyncio.get_running_loop().create_task(self._bury(engine, tasks))
            raise asyncio.CancelledError

    def _tasks(self, engine: Engine) -> set[asyncio.Future[Any]]:
        tasks: set[asyncio.Future[Any]] = {
            task for driver in engine.drivers.values() for task in driver._tasks
        }
        tasks.update(engine._background)
        if self._coordinator._sweep is not None:
            tasks.add(self._coordinator._sweep)
        return tasks

    async def _bury(self, engine: Engine, tasks: set[asyncio.Future[Any]]) -> None:
        """Release connections and locks, as the operating system does for a dead process."""
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await engine.members.leave()
        await self._coordinator._release()
        self._buried.set_result(None)


def _reach(point: str) -> None:
    for crash in list(_ready):
        crash._reach(point)


def _stop_dead(engine: Engine) -> None:
    """Disable the engine, so that no code that refers to it reaches the log or a participant."""

    def gone(*args: object, **kwargs: object) -> NoReturn:
        raise Crashed("the coordinator was ended by the test")

    async def nothing() -> None:
        """Replace `Engine.stop`: a crashed engine cannot shut down gracefully."""

    for driver in list(engine.drivers.values()):
        driver.post = gone  # type: ignore[method-assign]
        driver.abandon()
        _wake(driver)
    for waiter in engine.gate._line.turns:
        _fail(waiter)
    engine.drivers.clear()
    engine.draw = gone  # type: ignore[method-assign]
    engine.stop = nothing  # type: ignore[method-assign]
    engine.log = engine.participants = _Gone(gone)  # type: ignore[assignment]


def _wake(driver: Driver) -> None:
    for waiter in driver._decided_waiters + driver._ended_waiters:
        _fail(waiter)


def _fail(waiter: asyncio.Future[Any]) -> None:
    if not waiter.done():
        waiter.set_exception(Crashed("the coordinator was ended by the test"))


class _Gone:
    """Replaces the log and the participants of a crashed engine. Any access raises `Crashed`."""

    def __init__(self, raise_crashed: Any) -> None:
        self._gone = raise_crashed

    def __getattr__(self, name: str) -> NoReturn:
        self._gone()
        raise AssertionError


def _is_crash(error: BaseException | None) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return error.split(Crashed)[1] is None
    return isinstance(error, Crashed)
