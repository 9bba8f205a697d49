"""Run the sagas of one open coordinator: those started here and those whose owner has died.

Any process of a service may continue any of its sagas, and none of another service's. Member
liveness only determines who should try a takeover; the journal decides who owns the saga. `scanner`
finds abandoned sagas, `queue` claims due ones, and `takeovers` continues both.

A saga that waits for long is *unloaded*: its owner gives it up with an entry, and then stores its
due time in the log. Scans skip the sagas that are not due yet, and any entry removes the due time.
A process that dies between the two writes leaves a saga without an owner, which the next scan
loads.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import LogUnavailable, TransactionError
from syncpoint.coordinator.log.journal import SagaRun
from syncpoint.coordinator.log.space import SpaceMonitor
from syncpoint.coordinator.members.base import SagaWorker
from syncpoint.coordinator.members.jobs import ElectedJob, RoundResult
from syncpoint.coordinator.model import RunId, SagaStart, TransactionId, id_time_ms
from syncpoint.coordinator.runtime.log_setup import emit
from syncpoint.coordinator.runtime.scheduling import (
    bind_clock,
    run_background_job,
    wait_with_timeout,
)

from ..core.model import UNLOADED, JournalEntry
from ..core.protocol import SagaPhase
from ..definition.saga import SagaDefinition
from ..journal import codec
from ..journal.envelopes import with_payload_codec
from ..journal.retention import build_tombstone, purge_sagas
from ..journal.starts import get_arguments, unconfirmed_start_error, write_start
from ..journal.store import append_events, choose_idle_due_time
from ..journal.workers import describe_worker
from ..log_records import log_saga
from ..registry import SagaRegistry
from ..replay.context_variables import SagaContext
from ..serialization.signature import RecordedFunction
from .census import SagaCensusJob
from .child_sagas.child_calls import ChildWaits
from .clock import WorkerClock
from .concurrency.attempt_threads import has_jobs
from .concurrency.capacity import SagaCapacity
from .concurrency.start_gate import SagaOverloads
from .concurrency.thread_pool import SagaThreadPool
from .discovery.fitness import WorkerFitness
from .discovery.queue import MAX_BATCH, WorkQueue
from .discovery.scanner import SagaScanner
from .discovery.scheduler import Scheduler
from .discovery.takeovers import ParkedTimers, SagaTakeovers
from .discovery.watch_list import Block, WatchList
from .driver import PARKED_REASON, SagaDriver
from .event_delivery import HeldDeliveries
from .locks import release_ended_saga_locks
from .outcomes import OutcomeWaiters
from .polling import EVENT_POLL_INTERVAL, next_poll_delay, run_in_batches
from .row_waits import RowWaits
from .steps.executor import StepExecutor, logger
from .tasks import WorkerTasks

START_CONCURRENCY = 256
"""Starts that are sent to the log at a time, so that its requests do not time out in a burst."""

TIMEOUT_PARTS = 10
"""A long turn of the event loop uses up at most one of this many parts of a start's timeout."""

PURGE_INTERVAL = 60.0
"""Average seconds between purges."""

IDLE_LOCK_ROUNDS = 60
"""Purges that skip the search for locks after one search found no saga locks.

To find them, ZooKeeper has to list the names of all idempotency keys.
"""

UNLOAD_INTERVAL = 1.0
UNLOAD_AFTER = 5.0
"""Seconds for which a saga stays idle in memory, plus a time per entry that a load replays."""
UNLOAD_AFTER_PER_ENTRY = 0.1
MIN_UNLOADED_MS = 60_000
"""A saga that is due sooner stays in memory."""


class SagaEngine:
    """Drives, takes over and purges the sagas of one process, on the coordinator's event loop."""

    def __init__(
        self, coordinator: Coordinator, registry: SagaRegistry, clock: WorkerClock
    ) -> None:
        self.transactions = coordinator._require_engine()
        log = self.transactions.log
        self.journal = with_payload_codec(log, coordinator._payloads)
        self.clock = clock
        self.tasks = WorkerTasks()
        self.outcomes = OutcomeWaiters(self.transactions, self.tasks)
        self.drivers: dict[RunId, SagaDriver] = {}
        self.watched = WatchList()
        self.threads = SagaThreadPool(self.transactions.settings.saga_threads)
        self.executor = StepExecutor(self, coordinator, registry, clock)
        self._has_new_driver = asyncio.Event()
        self.scanner = SagaScanner(self, registry)
        self.takeovers = SagaTakeovers(self, registry)
        self.scheduler = Scheduler(self, registry, coordinator._payloads)
        self.child_waits = ChildWaits(self)
        self.row_waits = RowWaits(self)
        self.held_deliveries = HeldDeliveries(self)
        self.fitness = WorkerFitness(self)
        self.saga_overloads = SagaOverloads()
        self.queue = WorkQueue(self, registry)
        self.capacity = SagaCapacity(
            self.transactions.settings.saga_concurrency, self.queue.on_room, self._get_function_name
        )
        self._purge_sagas = partial(purge_sagas, coordinator, cursors={})
        self.registry = registry
        self._services = registry.services
        self._variables = registry.context_variables
        self._event_poll_delay = EVENT_POLL_INTERVAL
        self._lock_rounds_to_skip = 0
        self._space_monitor = SpaceMonitor()
        self._definitions: Sequence[RecordedFunction] = ()
        self._code = ""
        self._start_slots = asyncio.Semaphore(START_CONCURRENCY)
        self._start_confirmed_at = 0.0
        self._start_timed_out = False  # since the last confirmation

    def start(self) -> None:
        """Start the background tasks. Idempotent."""
        if self.tasks.running:
            return
        interval = self.transactions.settings.sweep_interval
        run_job = partial(run_background_job, expected=(LogUnavailable,))  # scans report an outage
        periodic: list[tuple[str, Callable[[], Awaitable[None]], float]] = [
            ("saga-unload", self._unload_idle, UNLOAD_INTERVAL),
            ("saga-release", self.fitness.release_blocked, UNLOAD_INTERVAL),
            ("saga-parked", partial(self.takeovers.retry_parked, set()), interval),
        ]
        sleep = self.transactions.duties.ticker.sleep
        jobs = [
            self.scanner.run(),
            self.queue.run(),
            self.queue.head_starts.run(),
            ParkedTimers(self, self.registry.functions.keys()).run(),
            run_job("saga-events", self._poll_events, self._wait_for_event_poll),
            *(run_job(name, work, partial(sleep, seconds)) for name, work, seconds in periodic),
            self.create_job("saga-purge").run_costly(
                self._purge,
                lambda: PURGE_INTERVAL * random.uniform(0.5, 1.5),
                report_outage=_report_failed_purge,
            ),
            SagaCensusJob(self, self.registry.functions).run(),
        ]
        self.tasks.running += [*map(asyncio.create_task, jobs), self.scheduler.start()]

    async def drain(self) -> None:
        """Let running steps end within the drain timeout. Call `abort` afterwards."""
        # First, so that no scan or claim adds a driver while the others drain.
        await self.tasks.close()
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
        context = SagaContext(self._variables, saga.name, body.context)
        clock = bind_clock(asyncio.get_running_loop())
        timeout = self.transactions.settings.timeout
        queued_at = clock()
        async with self._start_slots:
            self.tasks.raise_if_stopped()
            seconds = timeout
            if self._start_timed_out:
                seconds -= clock() - max(queued_at, self._start_confirmed_at)
            if seconds <= 0:
                raise unconfirmed_start_error(start, timeout)
            driver = self.drivers[start.run] = SagaDriver(self, start, saga, context, body)
            self._has_new_driver.set()
            started = driver.begin(start, body.arguments)

            def give_up() -> None:
                if not started.done():
                    self._start_timed_out = True
                    started.set_exception(unconfirmed_start_error(start, timeout))

            try:
                stored = await wait_with_timeout(started, seconds, give_up, parts=TIMEOUT_PARTS)
            except BaseException:
                self.watched.schedule_retake(start.run)  # the write may still be applied
                raise
            self._start_timed_out = False
            self._start_confirmed_at = clock()
            return stored

    async def enqueue(self, start: SagaStart) -> SagaStart:
        """Enqueue a saga unless its id is in use, and return the start record under that id."""
        async with self._start_slots:
            self.tasks.raise_if_stopped()
            stored = await write_start(self.journal, start, self.transactions.settings.timeout)
        if stored.run == start.run:
            self.queue.on_enqueued(start)
        return stored

    def drive(self, saga_run: SagaRun, entries: list[JournalEntry]) -> None:
        """Continue a saga in this process, given its complete journal."""
        run = saga_run.start.run
        saga = self.registry.find_saga(saga_run.start.definition)
        if saga is None or run in self.drivers:
            return
        body = codec.decode_start(saga_run.start.body, run=run)
        context = SagaContext(self._variables, saga.name, body.context)
        try:
            context.check()
        except TransactionError as error:  # left to a process that can restore the variables
            self.mark_blocked(saga_run.start.saga, run, len(entries), str(error))
            return
        if body.is_input and (valid := self.queue.validate(saga_run, entries)):
            self.tasks.spawn(self.queue.record_validation(saga_run, entries, valid))
            return
        context.warn_if_incomplete()
        driver = self.drivers[run] = SagaDriver(self, saga_run.start, saga, context, body)
        self._has_new_driver.set()
        if (record := self.watched.get(run)) is not None:
            record.inactivity = None
            record.block = None
            record.should_retake = False
        driver.open(get_arguments(body, entries), entries)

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

    def on_driver_stopped(self, driver: SagaDriver, reason: str) -> None:
        """Remove a stopped driver. `reason` is set if the saga cannot continue here."""
        self.drivers.pop(driver.run, None)
        self.capacity.release(driver.run)
        self.queue.on_wait_ended(driver.run)
        if (record := self.watched.get(driver.run)) is not None:
            record.inactivity = None
            if driver.machine.phase is SagaPhase.ENDED:
                self.watched.forget(driver.run)  # a process that is not elected rarely scans
        if reason:
            self.mark_blocked(driver.saga_id, driver.run, driver.machine.next_entry, reason)

    def get_saga_id(self, run: RunId) -> str:
        """Return the id of a saga that runs in this process, or else its run."""
        return self.drivers[run].saga_id if run in self.drivers else run

    def mark_blocked(
        self, saga: str, run: RunId, entries: int, reason: str, *, is_temporary: bool = False
    ) -> None:
        """Skip the saga in this process until its journal grows; see `Block`."""
        record = self.watched.watch(run)
        block = Block(entries, reason, is_temporary)
        if is_temporary and record.block == block:
            return  # every scan retries it, and one warning is enough
        record.block = block
        if reason != PARKED_REASON:
            self.ask_for_help()
        message = "it cannot continue in this process: {why}"
        log_saga(logging.WARNING, "left", saga, run, message, why=reason)

    def ask_for_help(self) -> None:
        """If elected, ask other processes to look for a saga whose key or code they may have."""
        if self.is_elected():
            self.scanner.job.note(RoundResult.FAILED)

    def explain_blocked(self, run: RunId, entries: int) -> str:
        """Return why the saga cannot continue here at this journal length, or an empty string."""
        record = self.watched.get(run)
        if record is None or record.block is None or record.block.entries != entries:
            return ""
        return record.block.reason

    def describe_local_run(self, run: RunId) -> SagaRun | None:
        """Return a run that this process drives, with the entries that it has seen; else None."""
        driver = self.drivers.get(run)
        return None if driver is None else SagaRun(driver._start, driver.machine.next_entry)

    # Unloading and loading.

    async def _unload_idle(self) -> None:
        if self.clock.substitute is None:  # a test's clock skips only to timers in memory
            idle = [driver for driver in self.drivers.values() if self._should_unload(driver)]
            # As many at a time as the queue claims, or a burst would collect in memory.
            await run_in_batches(self._unload, idle, MAX_BATCH)
            waiters = (
                (run, driver.find_backlog_due_time()) for run, driver in self.drivers.items()
            )
            excess = self.queue.backlogs.iter_excess((run, due) for run, due in waiters if due)
            await run_in_batches(self._move_to_backlog, list(excess), MAX_BATCH)

    def is_old_enough_to_unload(self, run: RunId) -> bool:
        """Return whether any worker may have unloaded the run for being idle."""
        return self.clock.now_ms() - id_time_ms(TransactionId(run)) > 1000 * UNLOAD_AFTER

    def _should_unload(self, driver: SagaDriver) -> bool:
        seconds = driver.measure_idle_time(asyncio.get_running_loop().time())
        return (
            seconds >= UNLOAD_AFTER + UNLOAD_AFTER_PER_ENTRY * driver.machine.next_entry
            and driver.machine.idle_until_ms > self.clock.now_ms() + MIN_UNLOADED_MS
            and driver.run not in self.outcomes.waiters
            and not has_jobs(driver.run)  # another process would not wait for its threads
            and not (driver.is_stopped or driver.is_busy(()))
        )

    async def _unload(self, driver: SagaDriver) -> None:
        if not self._should_unload(driver):
            return  # it got work while earlier batches were written
        due_ms = choose_idle_due_time(driver.machine.journal_state, driver.machine.idle_until_ms)
        await self.give_up(driver, due_ms)

    async def _move_to_backlog(self, run: RunId) -> None:
        driver = self.drivers.get(run)
        if driver is not None and (due_ms := driver.find_backlog_due_time()):
            await self.give_up(driver, due_ms)

    async def give_up(self, driver: SagaDriver, due_ms: int) -> None:
        """Unload a saga. The driver stays until that is recorded, since another entry may win."""
        run = driver.run
        number = driver.machine.next_entry
        # Read before `drop` cancels the calls that wait for them.
        children = driver.list_awaited_children()
        # Between the entry and the due time, the saga looks abandoned to this process's scans.
        self.watched.begin_owner_change(run)
        try:
            if await append_events(self.journal, run, number, (UNLOADED,), self.clock.now_ms):
                driver.drop()
                await self.child_waits.set_parent_due_time(run, number + 1, due_ms, children)
                self.watched.forget(run)  # a whole backlog may pass through between two scans
        finally:
            self.watched.end_owner_change(run)

    async def on_appended(self, saga: str, run: RunId, *, may_be_unloaded: bool = True) -> None:
        """Act on an entry that a caller in this process has written, without waiting for a scan."""
        if (driver := self.drivers.get(run)) is not None:
            await driver.poll_journal()
        elif may_be_unloaded and self.tasks.running:
            self.tasks.spawn(self.takeovers.load(saga))

    # Elections, polling and purging.

    def is_elected(self) -> bool:
        """Return whether this process finds work for all that have the same sagas."""
        return bool(self.tasks.running) and self.scanner.job.update_offers()

    def create_job(self, name: str) -> ElectedJob:
        """Return a job that is the duty of the processes for which `is_elected` is true."""
        return ElectedJob(self.transactions.duties, name, lambda: [self.name_duty("sagas")])

    def name_duty(self, job: str) -> str:
        """Return the duty of doing a job for the processes with the same sagas."""
        definitions = [*self.registry.list_sagas(), *self.registry.list_steps()]
        if definitions != self._definitions:
            self._code = self._services.digest_code(definitions)
            self._definitions = definitions
        return f"{job}/{self._code}"

    async def poll_drivers(self, drivers: Iterable[SagaDriver]) -> float:
        """Let the drivers read their new entries. Return the seconds that it took to find them."""
        expected = {driver.run: driver.machine.next_entry for driver in drivers}
        started_at = self.transactions.loop.time()
        changed = await self.journal.runs_with_entry(expected) if expected else ()
        seconds = self.transactions.loop.time() - started_at
        drivers = [self.drivers[run] for run in changed if run in self.drivers]
        await asyncio.gather(*(driver.poll_journal() for driver in drivers))
        return seconds

    async def _wait_for_event_poll(self) -> None:
        if not self.drivers:
            self._has_new_driver.clear()
            await self._has_new_driver.wait()
        await asyncio.sleep(self._event_poll_delay)

    async def _poll_events(self) -> None:
        """Poll the journals of sagas that wait for events or retry, so that they react promptly."""
        waiting = [driver for driver in self.drivers.values() if driver.expects_entries]
        seconds = await self.poll_drivers(waiting)
        self._event_poll_delay = next_poll_delay(seconds, EVENT_POLL_INTERVAL)

    def describe(self) -> SagaWorker:
        """Describe the sagas that this engine takes, for heartbeats."""
        rejected = [
            run
            for run, record in self.watched.items()
            if (record.block is not None and record.block.reason != PARKED_REASON)
            or (record.inactivity is not None and record.inactivity.has_warned)
        ]
        missing = self.takeovers.missing_steps - self.registry.steps.keys()
        functions = list(self.registry.functions)
        has_codec = self.transactions.payloads.codec is not None
        return describe_worker(
            self._services.names, functions, rejected, missing, has_codec=has_codec
        )

    async def _purge(self) -> None:
        await self._space_monitor.check_if_due(self.transactions.log)
        result = await self._purge_sagas(self.journal, build_tombstone)
        self._lock_rounds_to_skip -= 1
        if result.sagas and self._lock_rounds_to_skip < 0:
            is_used = await release_ended_saga_locks(self.transactions.log)
            self._lock_rounds_to_skip = 0 if is_used else IDLE_LOCK_ROUNDS
        for name, reason in result.errors.items():
            message = "{participant} still has barrier rows of purged sagas: {why}"
            emit(logger, logging.WARNING, "rows-left", message, participant=name, why=reason)


def _report_failed_purge(error: Exception, _failures: int) -> None:
    message = "purging ended sagas failed and will be retried: {error}"
    emit(logger, logging.WARNING, "not-forgotten", message, error=str(error))
