"""Cron schedules: their occurrences, their records in the log, and operators' actions on them.

A schedule starts a saga at each *occurrence*, a time that matches its cron expression. An
occurrence must start only once, even if several workers try or one of them crashes.

Each schedule has one *register*, a value in the log that is changed by compare-and-set. Earlier
releases ignore it. A worker first *claims* the due occurrences in it, which decides about pause,
overlap and catch-up. Any worker then starts them, on the condition that the register is unchanged,
and clears the claim. While a claim lasts, the saga id prevents a second start, and afterwards that
condition does. So no id stays reserved for long.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from itertools import islice, takewhile
from typing import Any, Literal
from zoneinfo import ZoneInfo

import msgspec
from cronsim import CronSim, CronSimError
from msgspec.structs import replace
from uuid_utils import uuid7

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.log.base import Log
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.log.registers import RegisterSpace, RegisterValue
from syncpoint.coordinator.model import RunId, SagaStart

from ..core.service import ServiceIdentity
from ..serialization.values import RecordedValueCodec
from . import codec

SPACE = "schedule"
MISSED_AFTER_MS = 60_000
"""An occurrence that is less late always starts, so a failover loses none."""
MAX_CATCH_UP = 1_000
MAX_TRIGGERED = 20

ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
"""The log stores the expression, not its alias."""

_FIELDS = (
    ("second", "minute", 60),
    ("minute", "hour", 60),
    ("hour", "day", 24),
    ("day", "month", 31),
    ("month", "year", 12),
    ("weekday", "week", 7),
)
"""Each field's name, the period after which it starts over, and its number of values."""

_ARGUMENTS = RecordedValueCodec(dict[str, datetime], "the time of an occurrence")
"""Keeps the time zone, of which plain JSON has only the offset."""

Overlap = Literal["allow", "skip"]


class NoSuchSchedule(TransactionError):
    """The log has no schedule with this name."""


class TriggeredMeanwhile(TransactionError):
    """A schedule has been triggered since the preview that an operator confirms."""


class Schedule(msgspec.Struct, frozen=True):
    """The options of `Sagas.saga`. `parameter` receives the time of an occurrence, if any does."""

    cron: str
    timezone: str = "UTC"
    catch_up: int = 1
    overlap: Overlap = "allow"
    parameter: str = ""

    @property
    def zone(self) -> tzinfo:
        """The time zone. Raises `ConfigurationError` if this process does not know it."""
        try:
            return UTC if self.timezone == "UTC" else ZoneInfo(self.timezone)
        except (KeyError, ValueError, TypeError, OSError) as error:
            raise ConfigurationError(
                f"timezone is {self.timezone!r}, which this process does not know: use a name "
                'like "Europe/Berlin", or upgrade the tzdata package'
            ) from error

    def iter_occurrences(self, after_ms: int) -> Iterator[int]:
        """Yield the times of the occurrences after `after_ms`, in increasing order."""
        start = datetime.fromtimestamp(after_ms // 1000 - 60, self.zone)
        seconds = sorted(CronSim(self.cron, start).seconds)
        # Given seconds, cronsim would drop or repeat a fixed time when the clocks change.
        for minute in CronSim(" ".join(self.cron.split()[-5:]), start):
            for second in seconds:
                if (due_ms := (int(minute.timestamp()) + second) * 1000) > after_ms:
                    after_ms = due_ms
                    yield due_ms

    def _iter_between(self, low_ms: int, high_ms: int) -> Iterator[int]:
        return takewhile(lambda due_ms: due_ms <= high_ms, self.iter_occurrences(low_ms))

    def list_latest(self, count: int, after_ms: int, until_ms: int) -> list[int]:
        """Return the last `count` occurrences after `after_ms` and up to `until_ms`, in order."""
        # Searching backwards keeps a long period of a frequent schedule cheap.
        latest: list[int] = []
        span = MISSED_AFTER_MS
        while len(latest) < count and until_ms > after_ms:
            low_ms = max(after_ms, until_ms - span)
            latest[:0] = self._iter_between(low_ms, until_ms)
            until_ms = low_ms
            span *= 2
        return latest[max(len(latest) - count, 0) :]

    def select_due(self, after_ms: int, now_ms: int) -> tuple[list[int], int]:
        """Return the occurrences to start, and the number left out, counted up to a limit."""
        late_ms = max(after_ms, now_ms - MISSED_AFTER_MS)
        missed = self.list_latest(self.catch_up, after_ms, late_ms)
        earlier = self._iter_between(after_ms, missed[0] - 1 if missed else late_ms)
        dropped = islice(earlier, MAX_CATCH_UP)
        return [*missed, *self._iter_between(late_ms, now_ms)], len([*dropped])


def create_schedule(owner: str, cron: Any, **options: Any) -> Schedule | None:
    """Return the schedule of a saga function, if any. Raises `ConfigurationError`."""
    if isinstance(cron, str):
        cron = ALIASES.get(cron.strip().lower(), cron)
    schedule = Schedule(cron, **options)
    has_defaults = schedule == Schedule(cron)
    if has_defaults and cron is None:
        return None
    problem = ""
    if type(schedule.catch_up) is not int or not 0 <= schedule.catch_up <= MAX_CATCH_UP:
        problem = f"catch_up is {schedule.catch_up!r}: give a whole number up to {MAX_CATCH_UP}"
    elif str(schedule.overlap) not in ("allow", "skip"):
        problem = f'overlap is {schedule.overlap!r}: give "allow" or "skip"'
    try:
        start = datetime.fromtimestamp(0, schedule.zone)
        next(CronSim(cron if isinstance(cron, str) else "", start))
    except (CronSimError, StopIteration, ValueError) as error:
        problem = (
            f"cron is {cron!r} ({str(error) or 'it matches no date'}): give minute, hour, day, "
            'month and weekday, like "0 3 * * *", optionally after a field for seconds, or one '
            f"of {', '.join(ALIASES)}"
        )
    except ConfigurationError as error:
        problem = str(error)
    if problem := problem or _explain_oversized_step(cron):
        raise ConfigurationError(f"{owner}: {problem}")
    return schedule


def _explain_oversized_step(cron: str) -> str:
    """Describe a step of a valid expression that is larger than its field, if there is one."""
    fields = cron.split()
    for field, (name, period, size) in zip(fields, _FIELDS[-len(fields) :], strict=True):
        for term in field.split(","):
            step = term.partition("/")[2]
            if step and int(step) > size:
                return (
                    f"cron is {cron!r}, but a step counts only within its field, so {term} in the "
                    f"{name} field would match once in every {period}: give a step of at most "
                    f"{size}, or list the values. Every 90 minutes, for example, takes two "
                    'schedules, "0 0-21/3 * * *" and "30 1-22/3 * * *"'
                )
    return ""


class ScheduleRecord(msgspec.Struct, frozen=True):
    """The content of a schedule's register. Later versions may add fields.

    Attributes:
        author: The member that stored `schedule`, and `authored_ms` the time when it first had it.
        cursor_ms: The occurrences up to this time are claimed or left out. It never decreases.
        claimed: The occurrences that must start, and may have.
        last_saga: The id of the latest claimed occurrence, and `last_ms` its time.
        triggered: The id of the saga that an operator started last.
        triggered_before: The ids of some before that, newest first. Release 0.9.0 drops them.
        former_service: The service before it was renamed, whose processes may still run.
    """

    function: str
    service: ServiceIdentity
    schedule: Schedule
    author: str
    authored_ms: int
    cursor_ms: int
    claimed: tuple[int, ...] = ()
    last_saga: str = ""
    last_ms: int = 0
    triggered: str = ""
    paused: bool = False
    removed: bool = False
    former_service: ServiceIdentity | None = None
    triggered_before: tuple[str, ...] = ()

    @property
    def triggered_sagas(self) -> list[str]:
        """The ids of the latest sagas that operators started, newest first."""
        return [saga for saga in (self.triggered, *self.triggered_before) if saga]

    @property
    def awaited_sagas(self) -> list[str]:
        """The ids of the sagas during which occurrences are skipped."""
        latest = (self.last_saga, self.triggered) if self.schedule.overlap == "skip" else ()
        return [saga for saga in latest if saga]

    @property
    def next_ms(self) -> int | None:
        """The next occurrence, or None if paused. It is in the past if no worker starts it."""
        return None if self.paused else next(self.schedule.iter_occurrences(self.cursor_ms), None)

    @property
    def trigger_version(self) -> str:
        """A value that every trigger changes."""
        return self.triggered or "untriggered"

    def build_start(self, saga: str, run: RunId, due_ms: int, key_base: str = "") -> SagaStart:
        """Build the start record of the saga for one time."""
        name = self.schedule.parameter
        due = datetime.fromtimestamp(due_ms / 1000, self.schedule.zone)
        arguments = _ARGUMENTS.encode({name: due} if name else {})
        body = codec.SagaStartRecord(arguments, "", self.service, key_base=key_base)
        return SagaStart(saga, run, self.function, codec.encode_start(body, run=run))


def format_occurrence_id(name: str, due_ms: int) -> str:
    """Return the saga id of an occurrence. The ids of one schedule sort by time."""
    return f"{name}/{datetime.fromtimestamp(due_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def is_settled(saga: str, schedules: Mapping[str, ScheduleRecord]) -> bool:
    """Return whether this is the id of an occurrence that no worker can start any more."""
    name, _, time = saga.rpartition("/")
    if (record := schedules.get(name)) is not None:
        with suppress(ValueError):
            due_ms = int(datetime.fromisoformat(time).timestamp()) * 1000
            is_past = due_ms <= record.cursor_ms and due_ms not in record.claimed
            return is_past and saga == format_occurrence_id(name, due_ms)
    return False


def decode_record(value: RegisterValue) -> ScheduleRecord:
    """Decode a register. Raises `ValueError` if it is damaged."""
    return msgspec.json.decode(value.text, type=ScheduleRecord)


async def write_record(
    log: Log, name: str, record: ScheduleRecord, expected: RegisterValue | None
) -> RegisterValue | None:
    """Replace the value `expected`; return the new value, or None after a conflict."""
    text = msgspec.json.encode(record).decode()
    return await RegisterSpace(log, SPACE).compare_and_set(name, text, expected)


async def list_schedules(log: Log, *, with_removed: bool = False) -> dict[str, ScheduleRecord]:
    """Return the readable schedules of all services by name."""
    records = {}
    for name, value in (await RegisterSpace(log, SPACE).read_all()).items():
        with suppress(ValueError):  # the schedule's workers report it
            records[name] = decode_record(value)
    return {name: record for name, record in records.items() if with_removed or not record.removed}


async def _update(
    log: Log, name: str, change: Callable[[ScheduleRecord], ScheduleRecord]
) -> ScheduleRecord:
    while value := await RegisterSpace(log, SPACE).read(name):
        record = change(decode_record(value))
        if await write_record(log, name, record, value):
            return record
    known = ", ".join(await list_schedules(log)) or "none"
    raise NoSuchSchedule(f"there is no schedule {name!r:.80}; the log has: {known}")


async def pause_schedule(log: Log, name: str) -> ScheduleRecord:
    """Let no further occurrence be claimed. Sagas that have started continue."""
    return await _update(log, name, lambda record: replace(record, paused=True))


async def resume_schedule(log: Log, name: str, now_ms: int) -> ScheduleRecord:
    """Continue a paused schedule with the first occurrence after `now_ms`."""

    def resume(record: ScheduleRecord) -> ScheduleRecord:
        cursor_ms = max(record.cursor_ms, now_ms if record.paused else 0)
        return replace(record, paused=False, cursor_ms=cursor_ms)

    return await _update(log, name, resume)


async def remove_schedule(log: Log, name: str) -> ScheduleRecord:
    """Hide a schedule from the list, until a worker that declares it next reads it."""
    return await _update(log, name, lambda record: replace(record, removed=True))


async def trigger_schedule(
    log: Log, journal: Journal, name: str, now_ms: int, version: str = ""
) -> str:
    """Start a schedule's saga for the time `now_ms`, even if it is paused; return the saga id."""
    run = RunId(str(uuid7()))

    def trigger(record: ScheduleRecord) -> ScheduleRecord:
        if version not in ("", record.trigger_version) and record.triggered != run:
            raise TriggeredMeanwhile(
                f"schedule {name} has been triggered since the preview: check saga "
                f"{record.triggered}, and preview again to start another"
            )
        before = [saga for saga in record.triggered_sagas if saga != run]
        return replace(record, triggered=run, triggered_before=tuple(before[: MAX_TRIGGERED - 1]))

    record = await _update(log, name, trigger)
    await journal.start_saga(replace(record.build_start(run, run, now_ms), due_ms=now_ms))
    return run
