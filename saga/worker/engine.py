"""Run the sagas of one open coordinator: those started here and those whose owner has died.

The engine builds the worker's parts, starts their jobs, and gives each saga its driver. No part
knows the engine; those that find a saga to run get its `drive` method. The package's docstring
follows a saga through them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import LogUnavailable, TransactionError
from syncpoint.coordinator.log.journal import SagaRun
from syncpoint.coordinator.members.base import SagaWorker
from syncpoint.coordinator.model import RunId, SagaStart
from syncpoint.coordinator.runtime.scheduling import (
    bind_clock,
    run_background_job,
    wait_with_timeout,
)
from syncpoint.coordinator.saga_outbox import SagaOutbox, SagaOutboxProvider

from ..core.model import JournalEntry, SagaFinished
from ..core.protocol import SagaPhase
from ..definition.saga import SagaDefinition
from ..journal import codec
from ..journal.envelopes import with_payload_codec
from ..journal.starts import unconfirmed_start_error, write_start
from ..journal.workers import describe_worker
from ..registry import SagaRegistry
from ..replay.context_variables import SagaContext
from .census import SagaCensusJob
from .child_sagas.child_waits import ChildWaits
from .clock import WorkerClock
from .concurrency.backlog import LimitBacklogs
from .concurrency.capacity import SagaCapacity
from .concurrency.start_gate import SagaOverloads
from .concurrency.thread_pool import SagaThreadPool
from .discovery.blocks import BlockedSagas
from .discovery.claims import QueueClaimer
from .discovery.fitness import WorkerFitness
from .discovery.head_starts import HeadStartSearch
from .discovery.inputs import InputValidator
from .discovery.pacing import QueuePacer
from .discovery.passing import PassingSearch
from .discovery.queue import WorkQueue
from .discovery.scanner import SagaScanner
from .discovery.scheduler import Scheduler
from .discovery.takeovers import ParkedTimers, SagaTakeovers
from .discovery.watch_list import WatchList
from .driver import SagaDriver
from .election import WorkerElection
from .event_delivery import EventDeliveries
from .journal_polls import JournalPoller
from .outbox_mover import OutboxMover, list_outboxes
from .outbox_writer import OutboxWriter
from .outcomes import OutcomeWaiters
from .purging import SagaPurger
from .row_waits import RowWaits
from .steps.executor import StepExecutor
from .tasks import WorkerTasks
from .unloading import UNLOAD_INTERVAL, SagaUnloader

START_CONCURRENCY = 256
"""Starts that are sent to the log at a time, so that its requests do not time out in a burst."""

TIMEOUT_PARTS = 10
"""A long turn of the event loop uses up at most one of this many parts of a start's timeout."""


@dataclass
class _LastStart:
    """When the log last confirmed a start, and whether one has timed out since."""

    confirmed_at: float = 0.0
    has_timed_out: bool = False


class SagaEngine:
    """Drives, takes over and purges the sagas of one process, on the coordinator's event loop."""

    def __init__(
        self, coordinator: Coordinator, registry: SagaRegistry, clock: WorkerClock
    ) -> None:
        self.transactions = transactions = coordinator._require_engine()
        self.registry = registry
        self.journal = journal = with_payload_codec(transactions.log, coordinator._payloads)
        self.clock = clock
        self.tasks = tasks = WorkerTasks()
        self.outcomes = OutcomeWaiters(transactions, tasks)
        self.watched = watched = WatchList()
        self.election = election = WorkerElection(transactions, registry, tasks)
        self.blocked = blocked = BlockedSagas(watched, election)
        pacer = QueuePacer(transactions, registry, election)

        # The sagas in memory.
        drivers: dict[RunId, SagaDriver] = {}
        self.drivers = drivers
        self.capacity = capacity = SagaCapacity(
            transactions.settings.saga_concurrency, pacer.on_room, self._get_function_name
        )
        self.threads = threads = SagaThreadPool(transactions.settings.saga_threads)
        self.row_waits = row_waits = RowWaits(transactions)
        self.saga_overloads = SagaOverloads(clock, lambda: self.queue.has_backlog)
        self.executor = StepExecutor(
            coordinator,
            registry,
            journal,
            clock,
            capacity,
            threads,
            row_waits,
            lambda run: self.queue.on_wait_ended(run),
        )
        self.child_waits = ChildWaits(
            transactions, journal, clock, tasks, drivers, lambda saga: self.takeovers.load(saga)
        )
        self._poller = JournalPoller(journal, drivers)
        backlogs = LimitBacklogs()
        self._unloader = SagaUnloader(
            journal, clock, drivers, watched, self.outcomes, self.child_waits, backlogs
        )
        self.fitness = fitness = WorkerFitness(
            transactions, journal, clock, election, drivers, self._unloader
        )

        # The search for sagas in the log.
        self._inputs = InputValidator(registry, journal, clock, watched, self.drive)
        self.queue = queue = WorkQueue(
            transactions,
            registry,
            journal,
            clock,
            drivers,
            capacity,
            blocked,
            fitness,
            pacer,
            backlogs,
            self.drive,
        )
        self.takeovers = takeovers = SagaTakeovers(
            transactions,
            registry,
            journal,
            clock,
            tasks,
            election,
            drivers,
            watched,
            blocked,
            fitness,
            queue,
            self.drive,
        )
        self.deliveries = EventDeliveries(transactions, journal, clock, tasks, takeovers)
        passing_search = PassingSearch(
            transactions, registry, journal, clock, tasks, election, drivers, capacity, queue
        )
        self.claimer = QueueClaimer(
            transactions,
            registry,
            journal,
            clock,
            drivers,
            capacity,
            fitness,
            pacer,
            queue,
            takeovers,
            self._inputs,
            HeadStartSearch(
                transactions, registry.functions.keys(), journal, clock, election, queue
            ),
            passing_search,
            partial(self.drive, is_validated=True),
        )
        self.scanner = SagaScanner(
            transactions,
            registry,
            journal,
            clock,
            tasks,
            election,
            drivers,
            watched,
            blocked,
            self.outcomes,
            self._poller,
            pacer,
            queue,
            takeovers,
            self.deliveries,
        )
        self.scheduler = Scheduler(
            transactions, registry, coordinator._payloads, journal, clock, election, takeovers
        )
        self._purger = SagaPurger(coordinator, transactions, journal, election)

        writer = OutboxWriter(transactions, registry, journal, clock, queue, self.deliveries)
        outboxes = _list_usable_outboxes(coordinator, transactions)
        self.mover = OutboxMover(
            outboxes, coordinator.cluster, transactions, registry, election, writer
        )

        self._start_slots = asyncio.Semaphore(START_CONCURRENCY)
        self._last_start = _LastStart()

    def start(self) -> None:
        """Start the background tasks. Idempotent."""
        if self.tasks.running:
            return
        interval = self.transactions.settings.sweep_interval
        run_job = partial(run_background_job, expected=(LogUnavailable,))  # scans report an outage
        periodic: list[tuple[str, Callable[[], Awaitable[None]], float]] = [
            ("saga-unload", self._unloader.unload_idle, UNLOAD_INTERVAL),
            ("saga-release", self.fitness.release_blocked, UNLOAD_INTERVAL),
            ("saga-parked", partial(self.takeovers.retry_parked, set()), interval),
        ]
        sleep = self.transactions.duties.ticker.sleep
        functions = self.registry.functions.keys()
        census = SagaCensusJob(
            self.transactions,
            functions,
            self.journal,
            self.clock,
            self.election,
            self.capacity,
            self.describe,
        )
        jobs = [
            self.scanner.run(),
            self.claimer.run(),
            self.claimer.head_starts.run(),
            ParkedTimers(functions, self.journal, self.clock, self.election, self.queue).run(),
            self._poller.run(),
            *(run_job(name, work, partial(sleep, seconds)) for name, work, seconds in periodic),
            self._purger.run(),
            census.run(),
        ]
        self.tasks.running += [*map(asyncio.create_task, jobs), self.scheduler.start()]

    async def drain(self) -> None:
        """Let running steps end within the drain timeout. Call `abort` afterwards."""
        # First, so that no scan or claim adds a driver while the others drain.
        await self.tasks.close()
        await self.mover.tasks.close()
        drivers = list(self.drivers.values())
        if drivers:
            draining = [asyncio.create_task(driver.drain()) for driver in drivers]
            await asyncio.wait(draining, timeout=self.transactions.settings.drain_timeout)
            for task in draining:
                task.cancel()
        if self.tasks.stop_error is None:
            await self.takeovers.close_notes()

    def abort(self, error: BaseException) -> None:
        """Stop immediately, and raise `error` in every caller that waits for a saga."""
        self.tasks.abort(error)
        self.mover.tasks.abort(error)
        self.takeovers.drop_suspects()
        for driver in list(self.drivers.values()):
            driver.drop()
        self.outcomes.abort(error)

    # Sagas that run in this process.

    async def begin(
        self, saga: SagaDefinition, start: SagaStart, body: codec.SagaStartRecord
    ) -> SagaStart:
        """Start a saga unless its id is in use, and return the start record stored under that id.

        Starts beyond `START_CONCURRENCY` queue. Their time in the queue counts towards the timeout
        only while the log confirms no start.

        Raises:
            LogUnavailable: The saga may have started.
        """
        context = SagaContext(self.registry.context_variables, saga.name, body.context)
        clock = bind_clock(asyncio.get_running_loop())
        timeout = self.transactions.settings.timeout
        queued_at = clock()
        async with self._start_slots:
            self.tasks.raise_if_stopped()
            seconds = timeout
            if self._last_start.has_timed_out:
                seconds -= clock() - max(queued_at, self._last_start.confirmed_at)
            if seconds <= 0:
                raise unconfirmed_start_error(start, timeout)
            started = self._add_driver(start, saga, context, body, ()).begin()

            def give_up() -> None:
                if not started.done():
                    self._last_start.has_timed_out = True
                    started.set_exception(unconfirmed_start_error(start, timeout))

            try:
                stored = await wait_with_timeout(started, seconds, give_up, parts=TIMEOUT_PARTS)
            except BaseException:
                self.watched.schedule_retake(start.run)  # the write may still be applied
                raise
            self._last_start.has_timed_out = False
            self._last_start.confirmed_at = clock()
            return stored

    async def enqueue(self, start: SagaStart) -> SagaStart:
        """Enqueue a saga unless its id is in use, and return the start record under that id."""
        async with self._start_slots:
            self.tasks.raise_if_stopped()
            stored = await write_start(self.journal, start, self.transactions.settings.timeout)
        if stored.run == start.run:
            self.queue.on_enqueued(start)
        return stored

    def drive(
        self, saga_run: SagaRun, entries: list[JournalEntry], *, is_validated: bool = False
    ) -> None:
        """Continue a saga in this process, given its complete journal.

        With `is_validated`, the caller has found that the saga's input needs no record.
        """
        run = saga_run.start.run
        saga = self.registry.find_saga(saga_run.start.definition)
        if saga is None or run in self.drivers:
            return
        body = codec.decode_start(saga_run.start.body, run=run)
        context = SagaContext(self.registry.context_variables, saga.name, body.context)
        try:
            context.check()
        except TransactionError as error:  # left to a process that can restore the variables
            self.blocked.mark(saga_run.start.saga, run, len(entries), str(error))
            return
        if not is_validated and (valid := self._inputs.validate(saga_run.start, body, entries)):
            self.tasks.spawn(self._inputs.record_validation(saga_run, entries, valid))
            return
        context.warn_if_incomplete()
        driver = self._add_driver(saga_run.start, saga, context, body, entries)
        if (record := self.watched.get(run)) is not None:
            record.inactivity = None
            record.block = None
            record.should_retake = False
        may_pass = body.ahead_ms or run in self.queue.passing
        if may_pass and not self.takeovers.is_pending(run):
            self.capacity.try_acquire(run)  # a full worker may have claimed it
        else:
            self.capacity.take(run, is_direct=False)  # claimed with room for it, or on trial
        driver.open(entries, self.fitness.find_released_steps(entries) if entries else frozenset())

    def _add_driver(
        self,
        start: SagaStart,
        saga: SagaDefinition,
        context: SagaContext,
        body: codec.SagaStartRecord,
        entries: Sequence[JournalEntry],
    ) -> SagaDriver:
        driver = self.drivers[start.run] = SagaDriver(
            start,
            saga,
            context,
            body,
            entries,
            transactions=self.transactions,
            registry=self.registry,
            journal=self.journal,
            clock=self.clock,
            executor=self.executor,
            threads=self.threads,
            capacity=self.capacity,
            overloads=self.saga_overloads,
            child_waits=self.child_waits,
            row_waits=self.row_waits,
            outcomes=self.outcomes,
            watched=self.watched,
            drivers=self.drivers,
            on_finished=self._on_saga_finished,
            on_stopped=self._on_driver_stopped,
        )
        self._poller.has_new_driver.set()
        return driver

    def _get_function_name(self, run: RunId) -> str:
        driver = self.drivers.get(run)
        return "" if driver is None else driver.function_name

    def drive_when_started(self, saga: str) -> None:
        """Drive, without waiting for a scan, a saga that a local commit may have started."""
        self.tasks.spawn(self._drive_if_new(saga))

    async def _drive_if_new(self, saga: str) -> None:
        with suppress(LogUnavailable):  # the next scan finds it
            saga_run = await self.journal.find_saga(saga)
            if saga_run is not None and not saga_run.entries:
                self.drive(saga_run, [])

    def _on_saga_finished(self, start: SagaStart, done: SagaFinished) -> None:
        self.outcomes.on_saga_finished(start.run, done)
        self.child_waits.on_ended(start, done)

    def _on_driver_stopped(self, driver: SagaDriver, reason: str) -> None:
        """Remove a stopped driver. `reason` is set if the saga cannot continue here."""
        self.drivers.pop(driver.run, None)
        self.capacity.release(driver.run)
        self.queue.on_wait_ended(driver.run)
        if (record := self.watched.get(driver.run)) is not None:
            record.inactivity = None
            if driver.machine.phase is SagaPhase.ENDED:
                self.watched.forget(driver.run)  # a process that is not elected rarely scans
        if reason:
            self.blocked.mark(driver.saga_id, driver.run, driver.machine.next_entry, reason)

    def describe_local_run(self, run: RunId) -> SagaRun | None:
        """Return a run that this process drives, with the entries that it has seen; else None."""
        driver = self.drivers.get(run)
        return None if driver is None else SagaRun(driver.start, driver.machine.next_entry)

    def describe(self) -> SagaWorker:
        """Describe the sagas that this engine takes, for heartbeats."""
        rejected = self.blocked.list_rejected()
        missing = self.takeovers.missing_steps - self.registry.steps.keys()
        functions = list(self.registry.functions)
        has_codec = self.transactions.payloads.codec is not None
        return describe_worker(
            self.registry.services.names, functions, rejected, missing, has_codec=has_codec
        )


def _list_usable_outboxes(
    coordinator: Coordinator, transactions: TransactionEngine
) -> list[SagaOutbox]:
    """Omit the outboxes of participants that a test has replaced or will not open."""
    opened = transactions.participants
    return [
        each
        for each in list_outboxes(coordinator)
        if each.name in opened.left_out or isinstance(opened.get(each.name), SagaOutboxProvider)
    ]
