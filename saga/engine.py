"""Run the sagas of one open coordinator: those started here and those whose owner has died.

Any process of a service may continue any of its sagas, and none of another service's. Member
liveness only determines who should try a takeover; the journal decides who owns the saga. A live
owner that writes nothing also loses the saga after a growing timeout, because it may be hung or
suspended.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import (
    ConfigurationError,
    LogUnavailable,
    PayloadCodecError,
    TransactionError,
)
from syncpoint.coordinator.log.base import PAGE
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.members.base import Beat
from syncpoint.coordinator.members.lookout import until_one_dies
from syncpoint.coordinator.model import MemberId, RunId, SagaStart
from syncpoint.coordinator.runtime.alarm import in_time
from syncpoint.coordinator.runtime.logs import kind_of, log_event, raised_at
from syncpoint.saga import codec
from syncpoint.saga.calling import Calls, logger
from syncpoint.saga.clock import Clock
from syncpoint.saga.context import ContextVariables, SagaContext
from syncpoint.saga.course import Course
from syncpoint.saga.definition import Definitions
from syncpoint.saga.driver import SagaDriver
from syncpoint.saga.encoded_journal import with_payload_codec
from syncpoint.saga.forgetting import body_of, forget_sagas, keep
from syncpoint.saga.function import SagaFunction
from syncpoint.saga.journals import read_entries, read_outline
from syncpoint.saga.locks import free_what_ended_sagas_held
from syncpoint.saga.model import Done, Entry, Owner, Parked
from syncpoint.saga.newer_code import explain_newer_step, give_up_ownership
from syncpoint.saga.program import Services
from syncpoint.saga.service import Service
from syncpoint.saga.threads import Threads

LOOKED_AT_ONCE = 16
PAUSE_TIMES = 10
PAUSE_SECONDS_MOST = 30.0

LISTEN_SECONDS = 0.3
"""Seconds between polls for events that were sent to the sagas running here."""

FORGET_SECONDS = 60.0
"""Average seconds between purges."""

SILENCE_SECONDS = 600.0
"""Seconds for which a live owner may write nothing. It doubles with each takeover.

A plain step that takes longer is called a second time elsewhere, with the same key.
"""

DOUBLINGS_MOST = 10

IDLE_LOCK_ROUNDS = 60
"""Purges that skip the search for locks after one search found no saga locks.

To find them, ZooKeeper has to list the names of all idempotency keys.
"""

ORPHANED_SECONDS = 60.0
"""Seconds that a dead owner's saga waits before processes that lack its function warn."""

FOREIGN_SECONDS = 10.0
"""The same delay for another service's saga whose function name is also defined here."""


class Silent(msgspec.Struct):
    """Tracks how long the journal of a saga that is not driven here has been unchanged.

    Attributes:
        entries: The journal's length.
        since: The event loop time at which that length was first observed.
        owner: The saga's owner, once it has been read.
        takeover_timeout: Seconds of inactivity after which the saga is taken from a live owner.
    """

    entries: int
    since: float
    owner: MemberId | None = None
    patience: float = 0.0
    is_told: bool = False


class SagaEngine:
    """Drives, takes over and purges the sagas of one process, on the coordinator's event loop."""

    def __init__(
        self,
        coordinator: Coordinator,
        definitions: Definitions,
        services: Services,
        clock: Clock,
        variables: ContextVariables,
    ) -> None:
        self.engine = coordinator.engine()
        log = self.engine.log
        if not isinstance(log, Journal):
            raise ConfigurationError(
                f"the log {coordinator.log_url.partition(':')[0]}: keeps no sagas yet: use sqlite:"
            )
        self.journal = with_payload_codec(log, coordinator.payloads)
        self.threads = Threads(self.engine.settings.saga_threads)
        self.calls = Calls(coordinator, definitions, self.threads, clock)
        self.clock = clock
        self.drivers: dict[RunId, SagaDriver] = {}
        self._coordinator = coordinator
        self._definitions = definitions
        self._services = services
        self._variables = variables
        self._liveness_wait = 0.0
        """Seconds that the current scan has waited to learn which members are alive."""
        self._waiting: dict[RunId, list[asyncio.Future[Done | None]]] = {}
        self._silent: dict[RunId, Silent] = {}
        self._alive: set[MemberId] = set()
        """The members that were live in the last scan, or have joined since."""
        self._left: dict[RunId, tuple[int, str]] = {}
        """Sagas that cannot continue here: the journal's length at that time, and the reason."""
        self._handed_over: dict[RunId, tuple[int, str]] = {}
        """Sagas that need newer code: the journal's length at the last check, and the reason."""
        self._undecoded: set[RunId] = set()
        """Sagas in `_blocked` that are read again, because the payload codec may recover."""
        self._given_up: set[RunId] = set()
        """Sagas of this process that lost their driver and can be taken over immediately."""
        self._background: list[asyncio.Task[None]] = []
        self._ended: BaseException | None = None

    def start(self) -> None:
        """Start the background tasks. Idempotent."""
        if self._background:
            return
        loop = asyncio.get_running_loop()
        self._background = [
            loop.create_task(self._keep_looking()),
            loop.create_task(self._keep_listening()),
            loop.create_task(self._keep_forgetting()),
        ]

    async def stop(self) -> None:
        """Let running steps end within the drain timeout, then release all sagas."""
        for task in self._background:
            task.cancel()
        await asyncio.gather(*self._background, return_exceptions=True)
        drivers = list(self.drivers.values())
        if drivers:
            draining = [asyncio.create_task(driver.drain()) for driver in drivers]
            await asyncio.wait(draining, timeout=self.engine.settings.drain_timeout)
            for task in draining:
                task.cancel()
        self.end(TransactionError("the coordinator is closing"))

    def end(self, error: BaseException) -> None:
        """Stop immediately, and raise `error` in every caller that waits for a saga."""
        self._ended = error
        for task in self._background:
            task.cancel()
        for driver in list(self.drivers.values()):
            driver.drop()
        for waiter in [future for waiters in self._waiting.values() for future in waiters]:
            if not waiter.done():
                waiter.set_exception(error)

    # Sagas that run in this process.

    async def begin(
        self, saga: SagaFunction[..., Any, Any], start: SagaStart, body: codec.Body
    ) -> SagaStart:
        """Start a saga unless its id is in use, and return the start record stored under that id.

        Raises:
            LogUnavailable: The saga may have started.
        """
        context = SagaContext(self._variables, saga.name, body.context)
        driver = self.drivers[start.run] = SagaDriver(self, start, saga, context)
        started = driver.begin(start, body.arguments)
        seconds = self.engine.settings.timeout

        def give_up() -> None:
            if not started.done():
                started.set_exception(
                    LogUnavailable(
                        f"the log did not confirm the start of saga {start.saga} within "
                        f"{seconds:g} s: start it again under the same id"
                    )
                )

        try:
            return await in_time(started, seconds, give_up)
        except BaseException:
            self._given_up.add(start.run)
            raise

    def drive(self, saga_run: SagaRun, entries: list[Entry]) -> None:
        """Continue a saga in this process, given its complete journal."""
        run = saga_run.start.run
        saga = self._definitions.functions.get(saga_run.start.definition)
        if saga is None or run in self.drivers:
            return
        body = codec.decode_start(saga_run.start.body, run=run)
        context = SagaContext(self._variables, saga.name, body.context)
        try:
            context.check()
        except TransactionError as error:  # left to a process that can restore the variables
            self._cannot_go_on(run, len(entries), str(error))
            return
        context.warn_if_incomplete()
        driver = self.drivers[run] = SagaDriver(self, saga_run.start, saga, context)
        self._silent.pop(run, None)
        self._undecoded.discard(run)
        driver.open(body.arguments, entries)

    def look_for(self, saga: str) -> None:
        """Drive, without waiting for a scan, a saga that a local commit may have started."""
        task = asyncio.get_running_loop().create_task(self._find(saga))
        self._background.append(task)
        task.add_done_callback(self._background.remove)

    async def _find(self, saga: str) -> None:
        with suppress(LogUnavailable):  # the next scan finds it
            saga_run = await self.journal.find_saga(saga)
            if saga_run is not None and not saga_run.entries:
                self.drive(saga_run, [])

    def told(self, run: RunId, done: Done) -> None:
        """Deliver a saga's durable outcome to the callers that wait for it."""
        for waiter in self._waiting.pop(run, ()):
            if not waiter.done():
                waiter.set_result(done)

    def left(self, driver: SagaDriver, reason: str) -> None:
        """Remove a stopped driver. `reason` is set if the saga cannot continue here."""
        self.drivers.pop(driver.run, None)
        self._silent.pop(driver.run, None)
        if reason:
            self._cannot_go_on(driver.run, driver.core.next_entry, reason)

    def hand_over(self, run: RunId, reason: str) -> None:
        """Release the saga at the next scan, because it needs newer code."""
        self._handed_over[run] = -1, reason

    def take_again(self, run: RunId) -> None:
        """Let the next scan take the saga over again, after a temporary shortage."""
        self._given_up.add(run)

    def _cannot_go_on(self, run: RunId, entries: int, reason: str) -> None:
        """Skip the saga in this process until its journal grows."""
        if self._left.get(run) == (entries, reason) and run in self._undecoded:
            return
        self._left[run] = entries, reason
        message = "saga run %s cannot continue in this process: %s"
        log_event(logger, logging.WARNING, "left", message, run, reason, run=run, why=reason)

    def why_left(self, run: RunId, entries: int) -> str:
        """Return why the saga cannot continue here at this journal length, or an empty string."""
        blocked_at, reason = self._left.get(run, (0, ""))
        return reason if blocked_at == entries else ""

    @property
    def is_waited_for(self) -> bool:
        """True if a caller in this process waits for a saga to end."""
        return bool(self._waiting)

    async def until_told(self, run: RunId, seconds: float) -> Done | None:
        """Wait up to `seconds` for a locally driven saga to end. Return None on timeout."""
        if self._ended is not None:
            raise self._ended
        waiter: asyncio.Future[Done | None] = asyncio.get_running_loop().create_future()
        waiters = self._waiting.setdefault(run, [])
        waiters.append(waiter)

        def give_up() -> None:
            if not waiter.done():
                waiter.set_result(None)

        try:
            return await in_time(waiter, seconds, give_up)
        finally:
            waiters.remove(waiter)
            if not waiters and self._waiting.get(run) is waiters:
                del self._waiting[run]

    # Sagas of other processes.

    async def _keep_looking(self) -> None:
        clock = asyncio.get_running_loop().time
        while True:
            started_at, self._liveness_wait = clock(), 0.0
            try:
                await self._look()
            except Exception as error:  # perhaps a thread shortage; the next scan retries
                is_expected = isinstance(error, LogUnavailable)
                reason = str(error) if is_expected else f"{kind_of(error)} at {raised_at(error)}"
                message = "cannot scan sagas now: %s"
                log_event(logger, logging.WARNING, "not-looked", message, reason, error=reason)
            scan_seconds = clock() - started_at - self._liveness_wait
            delay = pause_after(scan_seconds, self.engine.settings.sweep_interval)
            await until_one_dies(self.engine.living, self._alive, delay * random.uniform(0.5, 1.0))

    async def _keep_listening(self) -> None:
        """Poll the journals of sagas that wait for events, so that they resume promptly."""
        clock = asyncio.get_running_loop().time
        delay = LISTEN_SECONDS
        while True:
            await asyncio.sleep(delay)
            waiting = {
                run: driver.core.next_entry
                for run, driver in self.drivers.items()
                if driver.core.awaits_events
            }
            started_at = clock()
            with suppress(LogUnavailable):  # the scan loop reports outages
                grown = await self.journal.grown(waiting) if waiting else ()
                delay = pause_after(clock() - started_at, LISTEN_SECONDS)
                checks = [self.drivers[run].look() for run in grown if run in self.drivers]
                await asyncio.gather(*checks)

    async def _look(self) -> None:
        """Scan unfinished sagas: read operators' entries, and take over those without an owner."""
        previously_alive, idle_sagas = self._alive, list[SagaRun]()
        driven, to_retake = list(self.drivers.values()), set(self._given_up)
        seen: set[RunId] = set()
        after: RunId | None = None
        while True:
            page = await self.journal.sagas(after, PAGE)
            alive = self.engine.known
            if any(saga_run.start.run not in self.drivers for saga_run in page.runs):
                alive = (
                    await self._list_members()
                )  # after the read, so that a new member is not presumed dead
            if after is None:
                self._alive = set(alive)
            # The first scan may come after all other members have died.
            member_died = not previously_alive or bool(previously_alive - alive.keys())
            seen.update(saga_run.start.run for saga_run in page.runs)
            # Each member scans in a different order, which reduces contention for takeovers.
            runs = sorted(page.runs, key=self._turn)
            check = partial(
                self._look_at, alive=alive, somebody_died=member_died, resting=idle_sagas
            )
            await _some_at_a_time(check, runs)
            after = page.after
            if after is None:
                break
        await _some_at_a_time(self._go_on_with, idle_sagas)
        for driver in driven:
            if driver.run not in seen:
                await driver.look()  # another process has finished it
        self._silent = {run: info for run, info in self._silent.items() if run in seen}
        self._left = {run: info for run, info in self._left.items() if run in seen}
        self._handed_over = {run: v for run, v in self._handed_over.items() if run in seen}
        self._undecoded &= self._left.keys()
        self._given_up -= to_retake - seen - self.drivers.keys()

    async def _list_members(self) -> Mapping[MemberId, Beat]:
        """Return the live members. Waiting for their heartbeats does not count as scan time."""
        clock = asyncio.get_running_loop().time
        started_at = clock()
        try:
            return await self.engine.alive()
        finally:
            self._liveness_wait += clock() - started_at

    def _turn(self, saga_run: SagaRun) -> int:
        return hash((saga_run.start.run, self.engine.member))

    async def _look_at(
        self,
        saga_run: SagaRun,
        *,
        alive: Mapping[MemberId, Beat],
        somebody_died: bool,
        resting: list[SagaRun],
    ) -> None:
        """Take over a saga if necessary. An idle one goes into `idle_sagas`, to be taken last."""
        run = saga_run.start.run
        driver = self.drivers.get(run)
        if driver is not None:
            if saga_run.entries > driver.core.next_entry:
                await driver.look()
            return
        if run in self._handed_over:
            with suppress(ValueError):  # an unreadable journal is reported below
                await self._release_if_owned(saga_run, *self._handed_over[run])
        if self.engine.duty.obeys.drains:
            return  # a draining process takes nothing over
        if self.why_left(run, saga_run.entries) and run not in self._undecoded:
            return  # still blocked, since the journal is unchanged
        try:
            saga = self._definitions.functions.get(saga_run.start.definition)
            if saga is None:
                await self._look_at_unknown(saga_run, alive)
            elif await self._is_free(saga_run, alive, somebody_died=somebody_died):
                service = body_of(saga_run.start).service
                if service and (reason := self._services.why_another(service, saga)):
                    self._leave_to(service, saga_run, reason)
                    return
                entries = await read_entries(self.journal, run)
                state = Course.read(entries)
                if len(entries) != saga_run.entries:
                    return  # another process is working on it
                if (
                    state.resting is not None
                    and (state.resting.until_ms or inf) > self.engine.clock.now_ms()
                ):
                    resting.append(saga_run)
                else:
                    self._take_over(saga_run, entries, state)
        except ValueError as error:  # damaged or too new; continue with the other sagas
            self._cannot_go_on(run, saga_run.entries, str(error))
            if isinstance(error, PayloadCodecError) and self.engine.payloads.codec is not None:
                self._undecoded.add(run)

    async def _look_at_unknown(self, saga_run: SagaRun, alive: Mapping[MemberId, Beat]) -> None:
        """Warn about a saga whose function is unknown here, if no other service continues it."""
        if not await self._is_free(saga_run, alive, somebody_died=False):
            return
        inactivity = self._silent[saga_run.start.run]
        inactive_seconds = asyncio.get_running_loop().time() - inactivity.since
        is_parked = (
            saga_run.entries and not inactivity.owner
        )  # its own service has already reported that
        if inactive_seconds > ORPHANED_SECONDS and not is_parked:
            name = saga_run.start.definition
            reason = (
                f"no process has continued it for {inactive_seconds:.0f} s, and this "
                "process has no saga "
                f"{name}; if that was renamed, use @sagas.saga(name={name!r})"
            )
            self._cannot_go_on(saga_run.start.run, saga_run.entries, reason)

    def _leave_to(self, service: Service, saga_run: SagaRun, reason: str) -> None:
        """Warn once if another service does not continue its saga. Later scans check it again."""
        run, inactivity = saga_run.start.run, self._silent[saga_run.start.run]
        inactive_seconds = asyncio.get_running_loop().time() - inactivity.since
        is_parked = saga_run.entries and not inactivity.owner
        if inactive_seconds > FOREIGN_SECONDS and not is_parked and not inactivity.is_told:
            inactivity.is_told = True
            message = (
                "saga run %s waits for its own service, %s, and this process is of another one: %s"
            )
            fields = {"run": run, "service": service.shown, "why": reason}
            log_event(logger, logging.WARNING, "foreign", message, *fields.values(), **fields)

    async def _go_on_with(self, saga_run: SagaRun) -> None:
        entries = await read_entries(self.journal, saga_run.start.run)
        if len(entries) == saga_run.entries:
            self._take_over(saga_run, entries, Course.read(entries))

    def _take_over(self, saga_run: SagaRun, entries: list[Entry], state: Course) -> None:
        """Drive a saga, unless it needs a step or a value that this process does not define."""
        steps = {step.started.name for step in state.left()}
        missing = steps - self._definitions.steps.keys()
        if missing:
            reason = f"this process has no step {', '.join(sorted(missing))}"
            self._cannot_go_on(saga_run.start.run, len(entries), reason)
        elif reason := explain_newer_step(state, self._definitions.steps):
            self._cannot_go_on(saga_run.start.run, len(entries), reason)
        else:
            self.drive(saga_run, entries)

    async def _release_if_owned(self, saga_run: SagaRun, checked: int, reason: str) -> None:
        """Release a saga that needs newer code, since others wait a long time for a live owner."""
        run = saga_run.start.run
        if checked == saga_run.entries:
            return
        entries = await read_entries(self.journal, run)
        if _owner(entries)[0] != self.engine.member:
            self._handed_over[run] = len(entries), reason
        elif await give_up_ownership(self.journal, run, len(entries), self.clock.now_ms()):
            self._handed_over[run] = self._left[run] = len(entries) + 1, reason

    async def _is_free(
        self, saga_run: SagaRun, alive: Mapping[MemberId, Beat], *, somebody_died: bool
    ) -> bool:
        """Return whether the saga's owner is dead or has been inactive for too long."""
        now = asyncio.get_running_loop().time()
        inactivity = self._silent.get(saga_run.start.run)
        if inactivity is None or inactivity.entries != saga_run.entries:
            inactivity = self._silent[saga_run.start.run] = Silent(saga_run.entries, now)
            if not somebody_died or not saga_run.entries:
                return False  # the journal is read only once it has stopped growing
        if saga_run.start.run in self._given_up:
            return True
        if inactivity.owner is None:
            try:
                inactivity.owner, owners = _owner(
                    await read_entries(self.journal, saga_run.start.run)
                )
            except PayloadCodecError:
                outline = await read_outline(self.journal, saga_run.start.run)
                inactivity.owner, owners = (
                    MemberId("" if outline.is_parked else outline.owner or ""),
                    1,
                )
            doublings = min(owners, DOUBLINGS_MOST)
            inactivity.patience = SILENCE_SECONDS * 2.0**doublings * random.uniform(0.5, 1.0)
        return inactivity.owner not in alive or now - inactivity.since > inactivity.patience

    async def _keep_forgetting(self) -> None:
        rounds_to_skip = 0
        while True:
            await asyncio.sleep(FORGET_SECONDS * random.uniform(0.5, 1.5))
            try:
                result = await forget_sagas(self._coordinator, self.journal, keep)
                rounds_to_skip -= 1
                if result.sagas and rounds_to_skip < 0:
                    is_used = await free_what_ended_sagas_held(self.engine.log)
                    rounds_to_skip = 0 if is_used else IDLE_LOCK_ROUNDS
            except LogUnavailable as error:
                message = "purging ended sagas failed and will be retried: %s"
                log_event(
                    logger, logging.WARNING, "not-forgotten", message, error, error=str(error)
                )
                continue
            for name, reason in result.left.items():
                message = "%s still has barrier rows of purged sagas: %s"
                log_event(
                    logger, logging.WARNING, "rows-left", message, name, reason, participant=name
                )


async def _some_at_a_time(
    check: Callable[[SagaRun], Coroutine[Any, Any, None]], runs: Sequence[SagaRun]
) -> None:
    """Check sagas in concurrent batches, which a loaded log serves as fast as a single read."""
    for first in range(0, len(runs), LOOKED_AT_ONCE):
        checks = [check(saga_run) for saga_run in runs[first : first + LOOKED_AT_ONCE]]
        for error in await asyncio.gather(*checks, return_exceptions=True):
            if error is not None:
                raise error


def pause_after(seconds: float, interval: float) -> float:
    """Return the delay before the next poll, given that the last one took `seconds`.

    A scan reads every unfinished saga. With many thousands of sleeping sagas it gets slow, and must
    not take up all of the process's time.
    """
    return max(interval, min(seconds * PAUSE_TIMES, PAUSE_SECONDS_MOST))


def _owner(entries: Iterable[Entry]) -> tuple[MemberId, int]:
    """Return the current owner, which is empty while parked, and the number of owners so far."""
    owner, owners = MemberId(""), 0
    for entry in entries:
        for event in entry.events:
            if isinstance(event, Owner):
                owner, owners = event.member, owners + 1
            elif isinstance(event, Parked) and event.step is None:
                owner = MemberId("")
    return owner, owners
