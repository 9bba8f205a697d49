"""Start a service's scheduled sagas when they are due, in the processes elected to do so.

The election only saves work; see `journal.schedules` for why an occurrence starts once. A worker
reads a schedule's record in the log, its *register*, when an occurrence is due or the members
change, and never polls it. One that is not elected waits for its *turn*, a short period in which it
also does the elected processes' work; see `coordinator.members.duties`. If it then finds an
occurrence to start, it acts as if it were elected, until another process starts one first.

During a deploy, each version of the code has its own elected processes. All of them follow the
stored schedule. A process replaces it with its own if it is younger than the author, or if the
author has ended, so the newest version wins and a rollback needs no action.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import zlib
from dataclasses import dataclass
from itertools import chain, count

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import LogUnavailable, TransactionError
from syncpoint.coordinator.log.base import BelowHorizon, LockNotHeld, Proposal, Recorded
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.log.registers import RegisterSpace, RegisterValue, RegisterVersion
from syncpoint.coordinator.members.jobs import ElectedJob, Pause, RoundResult
from syncpoint.coordinator.model import Decision, RunId, Verdict, id_floor
from syncpoint.coordinator.runtime.log_setup import describe_error_type, emit, retry_level
from syncpoint.coordinator.runtime.payloads import Payloads

from ...definition.saga import SagaDefinition
from ...journal import envelopes
from ...journal.schedules import (
    MISSED_AFTER_MS,
    SPACE,
    Schedule,
    ScheduleRecord,
    decode_record,
    format_occurrence_id,
    list_schedules,
    write_record,
)
from ...log_records import logger
from ...registry import SagaRegistry, bind_schedule
from ..clock import WorkerClock
from ..election import WorkerElection
from ..steps.step_keys import derive_id
from .takeovers import SagaTakeovers

CHECK_INTERVAL = 1.0
"""Seconds between looks at the clock and the election, which need no I/O, and between retries."""

SALT_NAME = "\tschedule salt"
"""The log's metadata entry that separates the keys of deployments. A restore keeps it."""

ON_TIME_MS = 1000
"""An occurrence that is less late has its key base as its run id, and so needs no recorded keys.

A later one cannot, because deadlines and the purge of barrier rows count from the time in that id.
"""


@dataclass(eq=False, repr=False)
class Scheduler:
    """Runs the schedules of one saga engine."""

    _engine: TransactionEngine
    _registry: SagaRegistry
    _payloads: Payloads
    _journal: Journal
    _clock: WorkerClock
    _election: WorkerElection
    _takeovers: SagaTakeovers

    def __post_init__(self) -> None:
        self._registers = RegisterSpace(self._engine.log, SPACE)
        self._schedules: dict[str, LocalSchedule] = {}
        self._seen = self._engine.duties.changes
        self._wake_ms = math.inf
        self._job = ElectedJob(self._engine.duties, "schedules", self._list_duties)
        self._salt = ""
        self._ticked_ms = 0
        self._standby_since_ms = 0
        """Since when only the election has kept this process from starting occurrences."""
        self._ticking = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> asyncio.Task[None]:
        """Return a task that starts occurrences until it is cancelled."""
        job = self._job.run(self._run_round, self._choose_pause, has_own_work=self._has_schedules)
        self._task = asyncio.create_task(job)
        return self._task

    def _has_schedules(self) -> bool:
        return bool(self._schedules)

    def _list_duties(self) -> list[str]:
        schedules = self._collect(self._clock.now_ms())
        # The digest of the code misses an expression that comes from the environment.
        options = zlib.crc32(repr([local.saga.schedule for local in schedules]).encode())
        return [self._election.name_duty(f"schedules-{options:x}")] if schedules else []

    async def _run_round(self) -> None:
        # A test's clock calls `tick` itself.
        self._wake_ms = await self.tick(starts=self._clock.substitute is None)

    def _choose_pause(self) -> Pause:
        if not self._schedules:
            return Pause(CHECK_INTERVAL)
        seconds = (self._wake_ms - self._clock.now_ms()) / 1000
        return Pause(min(max(seconds, 0.001), CHECK_INTERVAL))

    async def tick(self, *, starts: bool = True) -> float:
        """Start the occurrences that are due, and return the time of the next tick."""
        async with self._ticking:
            now_ms = self._clock.now_ms()
            duties = self._engine.duties
            schedules = self._collect(now_ms)
            if not schedules or self._task is None or self._task.done():
                return math.inf
            is_elected = self._job.update_offers()
            if self._engine.cluster.is_drained:
                return math.inf
            was_paused = now_ms - self._ticked_ms > MISSED_AFTER_MS
            if is_elected or was_paused or self._engine.is_heartbeat_failing:
                self._standby_since_ms = now_ms
            self._ticked_ms = now_ms
            if not (is_elected or self._job.is_turn):
                schedules = [local for local in schedules if local.is_standing_in]
            has_changed = self._seen != duties.changes
            self._seen = duties.changes
            for local in schedules:
                if has_changed or not local.name or (starts and local.wake_ms <= now_ms):
                    await self._try_advance(local, now_ms, starts)
            return min((local.wake_ms for local in schedules if starts), default=math.inf)

    def _collect(self, now_ms: int) -> list[LocalSchedule]:
        """Return the declared schedules. A module may define one at any time."""
        known = self._schedules
        self._schedules = {}
        for name in sorted(self._registry.functions):
            saga = self._registry.get_saga(name)
            if name in known and known[name].saga is saga:
                self._schedules[name] = known[name]
            elif saga.schedule is not None:
                self._schedules[name] = LocalSchedule(saga, saga.schedule, now_ms)
        return [*self._schedules.values()]

    async def _try_advance(self, local: LocalSchedule, now_ms: int, starts: bool) -> None:
        local.is_standing_in = False
        try:
            local.schedule = bind_schedule(local.saga, local.schedule)  # if defined after opening
            while not await self._advance(local, now_ms, starts):
                pass
            local.failures = 0
        except Exception as error:  # one schedule must not stop the others
            local.failures += 1
            self._standby_since_ms = now_ms
            self._job.note(RoundResult.FAILED)
            local.wake_ms = self._clock.now_ms() + int(CHECK_INTERVAL * 1000)
            level = retry_level(local.failures)
            message = "cannot run the schedule of {function} now: {error}"
            why = str(error) if isinstance(error, TransactionError) else describe_error_type(error)
            name = local.saga.name
            emit(logger, level, "schedule-failed", message, function=name, error=why)

    async def _advance(self, local: LocalSchedule, now_ms: int, starts: bool) -> bool:
        """Make one change to the register, or set the time to wake and return True."""
        log = self._engine.log
        # Before the register, so that a backup with the schedule has the salt too.
        self._salt = self._salt or await log.exchange(SALT_NAME, secrets.token_hex(16), None)
        name = local.name or await self._find_name(local.saga)
        value = await self._registers.read(name)
        stored = None if value is None else decode_record(value)
        if stored is not None and not local.name and not self._is_own(stored, local.saga):
            return False  # another service has just taken the name
        record = await self._define(local, stored)
        if value is None or record != stored:
            await write_record(log, name, record, value)
            return False
        local.name = name
        if not starts:
            local.wake_ms = 0
            return True
        if record.claimed:
            await self._start_claimed(name, record, value)
            return False
        if (next_ms := record.next_ms) is not None and next_ms <= now_ms:
            # An occurrence does not count as missed because this process waited for its turn.
            in_time_ms = max(next_ms, self._standby_since_ms) + MISSED_AFTER_MS - 1
            if await self._claim(name, record, value, min(now_ms, in_time_ms)):
                local.is_standing_in = not self._job.is_holder
            return False
        after_ms = max(now_ms, record.cursor_ms)
        upcoming = (each.iter_occurrences(after_ms) for each in (record.schedule, local.schedule))
        local.wake_ms = min(next(times, math.inf) for times in upcoming)
        return True

    def _is_own(self, record: ScheduleRecord, saga: SagaDefinition) -> bool:
        services = filter(None, (record.service, record.former_service))
        return record.function == saga.name and not all(
            self._registry.services.explain_foreign(service, saga) for service in services
        )

    async def _find_name(self, saga: SagaDefinition) -> str:
        """Return the function's name, with a suffix if another service's schedule has that."""
        records = await list_schedules(self._engine.log, with_removed=True)
        own = (name for name, record in records.items() if self._is_own(record, saga))
        suffixes = chain(filter(None, [self._registry.services.name]), map(str, count(2)))
        names = chain([saga.name], (f"{saga.name}@{suffix}" for suffix in suffixes))
        return next(chain(own, (name for name in names if name not in records)))

    async def _define(self, local: LocalSchedule, stored: ScheduleRecord | None) -> ScheduleRecord:
        """Return the record with the schedule that is in force."""
        engine = self._engine
        schedule = local.schedule
        since_ms = local.since_ms
        service = self._registry.services.identity_for(local.saga)
        if stored is None:
            name = local.saga.name
            return ScheduleRecord(name, service, schedule, engine.member, since_ms, since_ms)
        is_newer = stored.schedule != schedule and since_ms > stored.authored_ms
        if not (is_newer or stored.removed) and (
            stored.author == engine.member
            or stored.author in engine.cluster.known_members
            or stored.author in await engine.cluster.read_members(promptly=True)
        ):
            return stored
        times = [(each.cron, each.timezone) for each in (schedule, stored.schedule)]
        is_fresh = stored.removed or times[0] != times[1]
        is_renamed = stored.service.name != service.name
        return replace(
            stored,
            service=service,
            former_service=stored.service if is_renamed else stored.former_service,
            schedule=schedule,
            author=engine.member,
            authored_ms=since_ms,
            cursor_ms=max(stored.cursor_ms, since_ms if is_fresh else 0),
            removed=False,
        )

    async def _claim(
        self, name: str, record: ScheduleRecord, value: RegisterValue, now_ms: int
    ) -> bool:
        """Decide which occurrences up to `now_ms` start. Return False if another process did."""
        due, missed = record.schedule.select_due(record.cursor_ms, now_ms)
        claimed = due
        if record.schedule.overlap == "skip":
            claimed = [] if await self._is_running(record) else due[-1:]
        record = replace(record, cursor_ms=now_ms, claimed=tuple(claimed))
        if claimed:
            last_saga = format_occurrence_id(name, claimed[-1])
            record = replace(record, last_saga=last_saga, last_ms=claimed[-1])
        if not await write_record(self._engine.log, name, record, value):
            return False
        stats = self._engine.stats.sagas
        skipped = len(due) - len(claimed)
        for outcome, number in ("started", len(claimed)), ("skipped", skipped), ("missed", missed):
            stats.occurrences[stats.labels.function(record.function), outcome] += number
        if skipped or missed:
            message = (
                "schedule {schedule} left out {skipped:d} occurrences that would overlap, "
                "and {missed:d} missed ones"
            )
            level = logging.WARNING if missed else logging.INFO
            emit(
                logger,
                level,
                "occurrences-dropped",
                message,
                schedule=name,
                skipped=skipped,
                missed=missed,
            )
        return True

    async def _is_running(self, record: ScheduleRecord) -> bool:
        runs = [await self._journal.find_saga(saga) for saga in record.awaited_sagas]
        return any(run is not None and run.ended_ms is None for run in runs)

    async def _start_claimed(self, name: str, record: ScheduleRecord, value: RegisterValue) -> None:
        """Start the claimed occurrences while the register is unchanged, then clear the claim."""
        engine = self._engine
        commit = Decision(Verdict.COMMIT)
        for due_ms in record.claimed:
            saga = format_occurrence_id(name, due_ms)
            transaction = engine.ids.generate()
            base = _derive_run_id(self._salt, saga, due_ms)
            is_on_time = 0 <= self._clock.now_ms() - due_ms < ON_TIME_MS
            run = base if is_on_time else self._clock.dated(RunId(transaction))
            start = record.build_start(saga, run, due_ms, base)
            starts = (envelopes.encode_start(self._payloads, start),)
            unchanged = (RegisterVersion(name, value.version, SPACE),)
            proposal = Proposal(transaction, commit, sagas=starts, locks=unchanged)
            result = await engine.log.propose(proposal)
            if isinstance(result, LockNotHeld):
                return
            if isinstance(result, BelowHorizon):
                raise LogUnavailable(f"the start of saga {saga} reached the log too late")
            if isinstance(result, Recorded):
                await self._takeovers.load(saga)
        await write_record(engine.log, name, replace(record, claimed=()), value)


def _derive_run_id(salt: str, saga: str, due_ms: int) -> RunId:
    time_and_version = id_floor(due_ms)[:15]
    return RunId(time_and_version + derive_id(salt, saga)[len(time_and_version) :])


class LocalSchedule(msgspec.Struct):
    """A schedule as this process has declared it since `since_ms`. `name` is that in the log."""

    saga: SagaDefinition
    schedule: Schedule
    since_ms: int
    name: str = ""
    wake_ms: float = 0
    failures: int = 0
    is_standing_in: bool = False
    """True if this process claimed the last occurrence without being elected."""
