"""Operators' ways to start sagas: by name, and through schedules. Only the decision log is used."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from enum import StrEnum
from typing import cast

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.errors import (
    ConfigurationError,
    LogUnavailable,
    PayloadCodecError,
    TransactionError,
)
from syncpoint.coordinator.log.base import Log
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.model import TransactionId, id_time_ms
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.time_format import format_moment
from syncpoint.saga.core.failing import FailureKind
from syncpoint.saga.core.status import SLEEPING
from syncpoint.saga.journal import schedules, starts
from syncpoint.saga.journal.envelopes import without_payload_codec
from syncpoint.saga.journal.listing import parse_duration_ms, parse_time

from .codec_check import require_codec_to_start
from .saga_blockers import BlockerSearch
from .sagas import MAX_DESCENDANTS_PER_ROW, SagaReader, SagaView, build_saga_view


class SagaIdTaken(TransactionError):
    """An id belongs to a different saga. The message holds none of that saga's arguments."""


class Started(msgspec.Struct, frozen=True):
    """The result of an action that may start a saga. `saga` is its id, if it has one yet."""

    message: str
    saga: str = ""
    is_needless: bool = False
    version: str = ""


def parse_start_time(text: str, at_ms: int) -> int:
    """Return the time that a delay or a date names; 0 means now. Raises `ConfigurationError`."""
    words = " ".join(text.lower().split())
    if words in ("", "now"):
        return 0
    with suppress(ConfigurationError, OverflowError):
        if (delay_ms := parse_duration_ms(words.removeprefix("in "))) is not None:
            return parse_time("at", "now", at_ms + round(delay_ms))
        # Without the hyphen, some Unix timestamps would be read as dates in the past.
        if words[:4].isdigit() and words[4:5] == "-":
            return parse_time("at", words, at_ms)
    raise ConfigurationError(
        f"the start time is {text!r:.80}: give a delay such as 30m or 2h, or a time such as "
        "2027-03-01T14:30 (UTC) or 2027-03-01T14:30+02:00"
    )


def parse_head_start(text: str) -> int:
    """Return a head start in milliseconds; 0 means none. Raises `ConfigurationError`."""
    words = " ".join(text.lower().split())
    ahead_ms = 0 if words in ("", "0") else parse_duration_ms(words)
    if ahead_ms is None or ahead_ms > 1000 * starts.MAX_AHEAD.total_seconds():
        raise ConfigurationError(
            f"the head start is {text!r:.80}: give a duration such as 30m or 2h, of at most "
            f"{starts.MAX_AHEAD.days} days"
        )
    return round(ahead_ms)


async def start_saga(
    reader: SagaReader,
    function: str,
    arguments: Mapping[str, object],
    *,
    saga: str | None,
    service: str,
    at: str,
    ahead: str = "",
    dry_run: bool,
) -> Started:
    """Enqueue a saga by name. A dry run validates the request, without looking up its id.

    Raises:
        ConfigurationError: The request is invalid.
        PayloadCodecError: This process lacks the payload codec of the saga's service.
        SagaIdTaken: The id belongs to a different saga.
    """
    now = now_ms()
    at_ms = parse_start_time(at, now)
    when = f" for {format_moment(at_ms, now)}" if at_ms else ""  # shows a mistaken time zone
    at_ms = at_ms if at_ms > now else 0
    ahead_ms = parse_head_start(ahead)
    try:
        starts.build_input_record(function, arguments, service, at_ms)
    except TransactionError as error:
        raise ConfigurationError(str(error)) from error
    saga = None if saga is None else starts.validate_saga_id(saga)
    await require_codec_to_start(reader, function, service)
    if dry_run:
        return Started(f"a saga of function {function} would be enqueued{when}", saga or "")
    try:
        start, is_new = await starts.enqueue_by_name(
            reader.journal,
            function,
            arguments,
            saga_id=saga,
            service=service,
            at_ms=at_ms,
            ahead_ms=ahead_ms,
        )
    except LogUnavailable, PayloadCodecError:
        raise
    except TransactionError as error:
        raise SagaIdTaken(
            f"saga {saga} exists with another function, service or arguments: give a new saga a "
            "new id"
        ) from error
    outcome = f"is enqueued{when}" if is_new else "exists already, and is unchanged"
    return Started(f"saga {start.saga} {outcome}", start.saga, not is_new)


# Schedules.

SCHEDULE_ACTIONS = {
    "pause": "starts no further occurrences; sagas that have started continue",
    "resume": "continues with the next occurrence; those during the pause are left out",
    "trigger": "starts one extra saga now, even if the schedule is paused or its last saga runs",
    "remove": "hides a schedule that no code declares; a worker that declares it brings it back",
}
LISTED_OUTCOMES = 5
DETAILED_OUTCOMES = 20


class ScheduleOutcome(msgspec.Struct, frozen=True):
    """A saga that a schedule has started.

    `outcome` is its state in lower case, or else queued, sleeping, parked or terminated. `failure`
    is its current failure or the cause of its compensation. `triggered` is true if an operator
    started it.
    """

    saga: str
    outcome: str
    began_ms: int
    ended_ms: int | None
    failure: FailureKind | None
    triggered: bool = False


class ScheduleState(StrEnum):
    """The values of `ScheduleView.state`."""

    ACTIVE = "active"
    PAUSED = "paused"
    OVERDUE = "overdue"
    BLOCKED = "blocked"
    UNKNOWN = "unknown"


class ScheduleView(msgspec.Struct, frozen=True, kw_only=True):
    """A schedule. `state` is active, paused, or overdue if no worker started `next_ms` in time.

    It is blocked if it skips every occurrence until an operator acts on the saga `blocked_by`,
    which is parked or waits for a parked child.
    `last_saga` is the id of its latest occurrence, and `last_ms` the time of that occurrence.
    `triggered_saga` is the id of the saga that an operator started last, at `triggered_ms`.
    `problem` says why this process cannot compute `next_ms`; `state` is then paused or unknown.
    `recent` has its latest sagas that the log retains, newest first.
    """

    name: str
    function: str
    service: str
    cron: str
    timezone: str
    catch_up: int
    overlap: str
    state: str
    next_ms: int | None
    last_saga: str
    last_ms: int | None
    problem: str = ""
    recent: list[ScheduleOutcome] = []
    blocked_by: str = ""
    triggered_saga: str = ""
    triggered_ms: int | None = None

    @property
    def latest_start(self) -> tuple[int, str]:
        """The time and id of the latest occurrence or triggered saga; 0 and "" without either."""
        return max(
            (self.last_ms or 0, self.last_saga), (self.triggered_ms or 0, self.triggered_saga)
        )


async def list_schedule_views(journal: Journal) -> list[ScheduleView]:
    """Return the schedules of all services, ordered by name."""
    records = await schedules.list_schedules(cast(Log, without_payload_codec(journal)))
    views = [
        await _read_view(journal, name, records[name], LISTED_OUTCOMES) for name in sorted(records)
    ]
    return [replace(view, recent=view.recent[:LISTED_OUTCOMES]) for view in views]


async def _read_view(
    journal: Journal, name: str, record: schedules.ScheduleRecord, outcomes: int
) -> ScheduleView:
    schedule = record.schedule
    problem = ""
    try:
        next_ms = next(schedule.iter_occurrences(record.cursor_ms), None)
    except ConfigurationError as error:  # its workers may know the time zone
        next_ms = None
        problem = str(error)
    blocked_by = await _find_blocking_saga(journal, record)
    if record.paused:
        state = ScheduleState.PAUSED
    elif problem:
        state = ScheduleState.UNKNOWN
    elif next_ms is not None and now_ms() - next_ms > schedules.MISSED_AFTER_MS:
        state = ScheduleState.OVERDUE
    elif blocked_by:
        state = ScheduleState.BLOCKED
    else:
        state = ScheduleState.ACTIVE
    return ScheduleView(
        name=name,
        function=record.function,
        service=record.service.name or record.service.program,
        cron=schedule.cron,
        timezone=schedule.timezone,
        catch_up=schedule.catch_up,
        overlap=schedule.overlap,
        state=state,
        next_ms=None if record.paused else next_ms,
        last_saga=record.last_saga,
        last_ms=record.last_ms or None,
        problem=problem,
        recent=await _read_outcomes(journal, name, record, outcomes) if outcomes else [],
        blocked_by=blocked_by,
        triggered_saga=record.triggered,
        triggered_ms=id_time_ms(TransactionId(record.triggered)) if record.triggered else None,
    )


async def _find_blocking_saga(journal: Journal, record: schedules.ScheduleRecord) -> str:
    """Return the id of a saga that the schedule waits for and that needs an operator, if any."""
    reader = SagaReader(journal, {})
    for saga in record.awaited_sagas:
        run = await journal.find_saga(saga)
        if run is None or run.ended_ms is not None:
            continue
        view = await build_saga_view(reader, run)
        search = BlockerSearch(reader, MAX_DESCENDANTS_PER_ROW)
        child = await search.find(view.run, view.pending_children)
        if view.parked or (child and child.severity == "error"):
            return saga
    return ""


async def _read_outcomes(
    journal: Journal, name: str, record: schedules.ScheduleRecord, count: int
) -> list[ScheduleOutcome]:
    """Return the retained sagas of the last `count` occurrences and triggers each, newest first.

    They are looked up by id, because a search would read the sagas of every other function too.
    """
    triggered = record.triggered_sagas[:count]
    ids = {record.last_saga, *triggered} - {""}
    with suppress(ConfigurationError):  # the view reports an unknown time zone
        times = record.schedule.list_latest(count, 0, record.last_ms)
        ids.update(schedules.format_occurrence_id(name, due_ms) for due_ms in times)
    runs = await asyncio.gather(*map(journal.find_saga, ids))
    reader = SagaReader(journal, {})
    views = await asyncio.gather(*(build_saga_view(reader, run) for run in runs if run))
    views.sort(key=lambda view: (view.began_ms, view.saga), reverse=True)
    return [_build_outcome(view, view.saga in triggered) for view in views]


def _build_outcome(view: SagaView, triggered: bool) -> ScheduleOutcome:
    outcome = view.state.lower().replace("_", " ")
    if view.terminated:
        outcome = "terminated"
    elif view.parked:
        outcome = "parked"
    elif view.queued_ms is not None:
        outcome = "queued"
    elif outcome == "running" and view.activity == SLEEPING:
        outcome = SLEEPING
    failure = next(iter(view.failures), view.undone_by)
    return ScheduleOutcome(view.saga, outcome, view.began_ms, view.ended_ms, failure, triggered)


async def find_schedule(journal: Journal, name: str, outcomes: int = 0) -> ScheduleView:
    """Return one schedule with `outcomes` recent sagas of each kind, or raise `NoSuchSchedule`."""
    records = await schedules.list_schedules(cast(Log, without_payload_codec(journal)))
    if name in records:
        return await _read_view(journal, name, records[name], outcomes)
    raise schedules.NoSuchSchedule(
        f"there is no schedule {name!r:.80}: check the list, or start a worker that declares it"
    )


async def act_on_schedule(
    journal: Journal, name: str, verb: str, *, dry_run: bool, version: str = ""
) -> Started:
    """Run or preview one of `SCHEDULE_ACTIONS`. Raises `NoSuchSchedule` or `TriggeredMeanwhile`."""
    log = cast(Log, without_payload_codec(journal))
    participle = f"{verb.removesuffix('e')}ed"
    view = await find_schedule(journal, name)
    if verb == "trigger" and view.problem:
        raise ConfigurationError(f"schedule {name} cannot be triggered here; its {view.problem}")
    is_paused = view.state == ScheduleState.PAUSED
    if verb == ("pause" if is_paused else "resume"):
        state = "paused already" if is_paused else "not paused"
        return Started(f"schedule {name} is {state}", is_needless=True)
    if dry_run:
        record = (await schedules.list_schedules(log, with_removed=True))[name]
        message = f"schedule {name} would be {participle}, which {SCHEDULE_ACTIONS[verb]}"
        return Started(message, version=record.trigger_version if verb == "trigger" else "")
    if verb == "trigger":
        saga = await schedules.trigger_schedule(log, journal, name, now_ms(), version)
        return Started(f"schedule {name} has enqueued saga {saga}", saga)
    if verb == "resume":
        await schedules.resume_schedule(log, name, now_ms())
    elif verb == "pause":
        await schedules.pause_schedule(log, name)
    else:
        await schedules.remove_schedule(log, name)
    return Started(f"schedule {name} is {participle}")
