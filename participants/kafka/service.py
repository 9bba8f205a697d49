"""`run_consumers`: start, pause and drain an application's declared consumers and its relays."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, NamedTuple, NoReturn

from syncpoint.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.members.drain import exempt_from_drain
from syncpoint.coordinator.runtime.log_setup import emit
from syncpoint.coordinator.runtime.scheduling import stop_tasks

from .consumer.declared import list_declared
from .consumer.failures import describe_failure
from .participant import Kafka
from .relay import Relay

logger = logging.getLogger("syncpoint.consumer")

DRAIN_POLL_INTERVAL = 0.5
"""Seconds between checks, without I/O, whether an operator has drained or resumed the process."""
CLEANUP_SECONDS = 5.0
"""The time that a cancelled consumer has to release its positions and leave its group."""


def run_consumers(
    coordinator: Coordinator, *, relay: bool = False, round_interval: float | None = None
) -> Any:
    """Run the handlers that have been declared with `Kafka.consumer` before this call.

    `await run_consumers(coordinator)` runs them until it is cancelled or the coordinator closes.
    `async with run_consumers(coordinator):` runs them during the block, such as a FastAPI lifespan.
    At the end, running handlers have `Settings.drain_timeout` to commit.

    An error that stops a consumer, such as `PositionLost`, is logged and shown on the dashboard
    instead of raised. The other consumers continue. While an operator has drained the process, its
    consumers leave their groups.

    Args:
        coordinator: The coordinator. If it is closed, it is opened, and closed again at the end.
        relay: Also run a `Relay` for each participant in mode `outbox`.
        round_interval: The option of that name for each `Relay`.

    Returns:
        A coroutine that is also an asynchronous context manager.

    Raises:
        ConfigurationError: There is nothing to run, `relay` finds no outbox, or `round_interval`
            is invalid or given without `relay`.
    """
    jobs = [
        _KafkaJob(partial(each.consumer.run, each.handler), each.consumer._drain)
        for each in list_declared(coordinator)
    ]
    if relay:
        jobs += [_KafkaJob(each.run) for each in _create_relays(coordinator, round_interval)]
    elif round_interval is not None:
        raise ConfigurationError("round_interval is an option of the relay: add relay=True")
    if not jobs:
        raise ConfigurationError(
            "no consumer is declared on this coordinator's participants: first import the modules "
            "that use @events.consumer(...)"
        )
    return _ConsumerService(coordinator, jobs)


def _create_relays(coordinator: Coordinator, round_interval: float | None) -> list[Relay]:
    relays = [
        Relay(coordinator, events, round_interval=round_interval)
        for events in coordinator.participants
        if isinstance(events, Kafka) and events._outbox is not None
    ]
    if not relays:
        raise ConfigurationError(
            "a relay needs a Kafka participant in mode outbox, and this coordinator has none: "
            "leave out relay=True or --relay"
        )
    return relays


class _KafkaJob(NamedTuple):
    """A consumer or a relay. It reports its own failures."""

    run: Callable[[], Coroutine[Any, Any, NoReturn]]
    drain: Callable[[], Awaitable[None]] | None = None


class _ConsumerService(Coroutine[Any, Any, None]):
    """The result of `run_consumers`. `asyncio.create_task` would reject a mere awaitable."""

    def __init__(self, coordinator: Coordinator, jobs: list[_KafkaJob]) -> None:
        self._block = _supervise(coordinator, jobs)
        self._supervisor: _JobSupervisor | None = None
        self._coroutine = self._run_consumers()  # now, so that Python warns of a missing `await`

    def _have_all_failed(self) -> bool:
        """Return True, within the block, if no consumer or relay is left."""
        return self._supervisor is not None and all(each.done() for each in self._supervisor.tasks)

    async def _run_consumers(self) -> None:
        async with self._block as supervisor:
            await asyncio.wait([supervisor.stopping])

    async def __aenter__(self) -> None:
        self._coroutine.close()
        self._supervisor = await self._block.__aenter__()

    async def __aexit__(self, *exception: Any) -> None:
        await self._block.__aexit__(*exception)

    def __await__(self) -> Generator[Any]:
        return self._coroutine.__await__()

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._coroutine.throw(*exception)

    def close(self) -> None:
        self._coroutine.close()


@asynccontextmanager
async def _supervise(
    coordinator: Coordinator, jobs: list[_KafkaJob]
) -> AsyncIterator[_JobSupervisor]:
    async with AsyncExitStack() as stack:
        try:
            if coordinator.loop is None:
                await stack.enter_async_context(coordinator)
            coordinator._require_engine()
        except Exception as error:  # a task's exception may stay unread until the process exits
            message = "the consumers cannot start: {reason}"
            reason = describe_failure(error)
            emit(logger, logging.ERROR, "consumers-not-started", message, reason=reason)
            raise
        supervisor = _JobSupervisor(coordinator, jobs)
        stack.push_async_callback(supervisor.closing)
        yield supervisor


class _JobSupervisor:
    """Runs jobs in tasks. As a `CoordinatorExtension`, it drains them before the engine closes."""

    def __init__(self, coordinator: Coordinator, jobs: list[_KafkaJob]) -> None:
        self._coordinator = coordinator
        self.stopping: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.tasks = [asyncio.create_task(self._run_unless_drained(job)) for job in jobs]
        # First, because a running handler may still start a saga.
        coordinator._extensions = [self, *coordinator._extensions]

    async def opened(self) -> None:
        """Do nothing, because the jobs belong to one opening of the coordinator."""

    async def closing(self) -> None:
        """Drain and stop the jobs. Cancelling this call cancels their running handlers."""
        self._request_stop()
        try:
            await asyncio.gather(*self.tasks, return_exceptions=True)
        finally:
            self._coordinator._remove_extension(self)

    def died(self, error: BaseException) -> None:
        """Cancel the jobs after a simulated crash."""
        self._request_stop()
        for task in self.tasks:
            task.cancel()

    def _request_stop(self) -> None:
        if not self.stopping.done():
            self.stopping.set_result(None)

    async def _run_unless_drained(self, job: _KafkaJob) -> None:
        exempt_from_drain()  # a consumer needs transactions to release its positions
        while not self.stopping.done():
            if self._coordinator.is_drained:
                await asyncio.wait([self.stopping], timeout=DRAIN_POLL_INTERVAL)
            elif not await self._run_job(job):
                return

    async def _run_job(self, job: _KafkaJob) -> bool:
        """Run a job until the process stops or is drained. Return False if it fails before."""
        task: asyncio.Future[Any] = asyncio.create_task(job.run())
        try:
            while not (self.stopping.done() or self._coordinator.is_drained):
                await asyncio.wait(
                    [task, self.stopping],
                    timeout=DRAIN_POLL_INTERVAL,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                if task.done():
                    return False
            if job.drain is not None:
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._coordinator.settings.drain_timeout):
                        await job.drain()
            return True
        finally:
            task.cancel()
            await stop_tasks([task], grace=CLEANUP_SECONDS)
