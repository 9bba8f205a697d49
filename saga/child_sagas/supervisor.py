"""The part of a saga's driver that records links to child sagas and stops those children."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context
from typing import Protocol

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.model import RunId, SagaStart
from syncpoint.coordinator.runtime.backoff import Backoff

from ..core.child_rules import may_start
from ..core.children import ChildKey
from ..core.events import ChildReported
from ..core.model import ChildBlocked, ChildEnded, ChildLinked
from ..core.protocol import SagaStateMachine
from ..worker.clock import WorkerClock
from .stopping import ChildStopper

MIN_POLL_INTERVAL = 0.02
MAX_POLL_INTERVAL = 1.0


class SupervisedDriver(Protocol):
    """The part of the parent's or a child's `SagaDriver` that a supervisor uses."""

    machine: SagaStateMachine
    is_stopped: bool

    def post(self, event: ChildReported) -> None: ...

    async def poll_journal(self) -> None: ...


class SupervisorHost(Protocol):
    """The part of `SagaEngine` that a supervisor uses."""

    engine: TransactionEngine
    journal: Journal
    clock: WorkerClock

    @property
    def drivers(self) -> Mapping[RunId, SupervisedDriver]: ...

    async def wait_for_outcome(self, run: RunId, seconds: float) -> object: ...


class ChildSupervisor:
    """Performs the I/O for the children of one saga, on the coordinator's event loop.

    Args:
        driver: The parent's driver.
        engine: The engine that owns the driver.
        parent: The parent's start record.
        retry: Calls a function until the resource with the given name responds.
        on_error: Receives an unexpected exception.
    """

    def __init__(
        self,
        driver: SupervisedDriver,
        engine: SupervisorHost,
        parent: SagaStart,
        retry: Callable[[str, Callable[[], Awaitable[None]]], Awaitable[None]],
        on_error: Callable[[BaseException], None],
    ) -> None:
        self.parent = parent
        self._driver = driver
        self._engine = engine
        self._retry = retry
        self._on_error = on_error
        self._linking: dict[asyncio.Future[bool], ChildLinked] = {}
        self._stopping: dict[ChildKey, asyncio.Task[None]] = {}

    @property
    def is_stopping(self) -> bool:
        """True while the parent waits for a child to end."""
        return bool(self._stopping)

    async def link(self, link: ChildLinked) -> bool:
        """Write a link to the parent's journal, before the child starts.

        Returns:
            True once the link is durable. False if the step is being undone, or if this process
            no longer runs the parent.

        Raises:
            LogUnavailable: The log did not confirm the link in time. The child has not started.
        """
        recorded: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._linking[recorded] = link
        seconds = self._engine.engine.settings.timeout
        try:
            self._driver.post(ChildReported(link))
            async with asyncio.timeout(seconds):
                return await recorded
        except TimeoutError:
            raise LogUnavailable(
                f"child saga {link.saga} was not started: the log did not confirm the link from "
                f"its parent {self.parent.saga} within {seconds:g} s"
            ) from None
        finally:
            self._linking.pop(recorded, None)

    def stop(self, link: ChildLinked) -> None:
        """Cancel a child in the background, and report to the parent when it has ended."""
        task = asyncio.get_running_loop().create_task(self._stop(link), context=Context())
        self._stopping[link.step, link.saga] = task

    def update(self) -> None:
        """Act on the parent's state; call this after it has changed or the driver has ended."""
        state, is_stopped = self._driver.machine.journal_state, self._driver.is_stopped
        for recorded, link in self._linking.items():
            is_allowed = not is_stopped and may_start(state, link)
            is_written = (link.step, link.saga) in state.children.written
            if (is_written or not is_allowed) and not recorded.done():
                recorded.set_result(is_allowed)
        for key in list(self._stopping):
            if is_stopped or not state.children.is_attached(key):
                self._stopping.pop(key).cancel()

    async def _stop(self, link: ChildLinked) -> None:
        try:
            await self._wait_until_stopped(link)
        except Exception as error:
            self._on_error(error)

    async def _wait_until_stopped(self, link: ChildLinked) -> None:
        engine, state = self._engine, self._driver.machine.journal_state
        succeeded = state.steps[link.step].result is not None
        stopper = ChildStopper(
            engine.journal,
            engine.clock,
            engine.engine.generate_id,
            self.parent,
            link,
            step_succeeded=succeeded,
        )

        async def advance() -> None:
            await stopper.advance()
            for run in stopper.runs:  # a child in this process need not wait for the next sweep
                if (driver := engine.drivers.get(run)) is not None:
                    await driver.poll_journal()

        backoff = Backoff(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
        while True:
            await self._retry("the log", advance)
            if stopper.is_finished:
                ended = ChildEnded(link.step, link.saga, tuple(stopper.skipped))
                self._driver.post(ChildReported(ended))
                return
            if stopper.blocked != state.children.blocked.get((link.step, link.saga), ""):
                self._driver.post(
                    ChildReported(ChildBlocked(link.step, link.saga, stopper.blocked))
                )
            if runs := stopper.runs:
                await engine.wait_for_outcome(runs[0], backoff.advance())
            else:
                await asyncio.sleep(backoff.advance())
