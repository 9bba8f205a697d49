"""The validated filter of a saga listing."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, timedelta
from typing import Protocol

import msgspec

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log.journal import SagaRun
from syncpoint.coordinator.model import RunId, parse_transaction_id
from syncpoint.coordinator.runtime.scheduling import now_ms

from ..core.model import SagaState
from ..journal.store import get_service

# Parse points in time as operators type them.

TimeBound = str | date | timedelta
"""A point in time, or an age."""

_DAY_MS = 86_400_000
_MAX_ID_TIME_MS = (1 << 48) - 1
_UNIT_MS = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1000),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60_000),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3_600_000),
    **dict.fromkeys(("d", "day", "days"), _DAY_MS),
    **dict.fromkeys(("w", "week", "weeks"), 7 * _DAY_MS),
}
_AMOUNT = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,6})?) ?([a-z]+) ?")
# `fromisoformat` accepts any character after the date, so it would read the offset as the time.
_DATE_WITH_OFFSET = re.compile(r"\s*\d{4}-?(\d\d-?\d\d|[Ww]\d\d(-?\d)?)\s*[+-]\d\d")


def parse_time(name: str, value: TimeBound, now_ms: int) -> int:
    """Return a time in Unix milliseconds, within the range of a run id's timestamp.

    Text and dates without an offset are in UTC. A naive `datetime` is local, as in Python.

    Raises:
        ConfigurationError: The value of the parameter `name` is not a time.
    """
    at_ms: float | None = None
    if isinstance(value, timedelta):
        at_ms = now_ms - value.total_seconds() * 1000
    elif isinstance(value, datetime):
        at_ms = 0 if value.year < 1970 else min(value, _latest(value)).timestamp() * 1000
    elif isinstance(value, str) and _DATE_WITH_OFFSET.match(value):
        raise ConfigurationError(
            f"{name} is {value!r:.80}: an offset needs a time, such as 2026-03-01T00:00+02:00"
        )
    elif isinstance(value, str | date):
        at_ms = _parse_text(" ".join(str(value).lower().split()), now_ms)
    if at_ms is None:
        raise ConfigurationError(
            f"{name} is {value!r:.80}: give an age such as 30m, 2h or 7d, or a time in UTC such as "
            "2026-03-01 or 2026-03-01T14:30"
        )
    return min(max(round(at_ms), 0), _MAX_ID_TIME_MS)


def _latest(value: datetime) -> datetime:
    """Return a far future time that, unlike `datetime.max`, has a timestamp in every zone."""
    return datetime(9000, 1, 1, tzinfo=value.tzinfo)


def _parse_text(text: str, now_ms: int) -> float | None:
    midnight_ms = now_ms - now_ms % _DAY_MS
    named = {"now": now_ms, "today": midnight_ms, "yesterday": midnight_ms - _DAY_MS}
    if text in named:
        return named[text]
    age = text.removesuffix(" ago").removeprefix("-")
    amounts = _AMOUNT.findall(age)
    if amounts and not _AMOUNT.sub("", age) and all(unit in _UNIT_MS for _, unit in amounts):
        return now_ms - sum(float(number) * _UNIT_MS[unit] for number, unit in amounts)
    try:
        moment = datetime.fromisoformat(text.removesuffix(" utc").upper())
    except ValueError:
        return None
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000


# The validated filter of a saga listing.

PARKED = "parked"
"""Filter value, in addition to the saga states, for sagas that need an operator."""
FAILING = "failing"
"""Filter value for sagas with a step, compensation or callback that keeps failing."""
FINAL_STATES = (SagaState.COMPLETED, SagaState.COMPENSATED, SagaState.FAILED_TO_COMPENSATE)
ALL_LRAS = "LRA"
"""The function filter that selects every long running action, whatever its client."""
MAX_FILTER_BYTES = 4096

_STATES = {state.lower().replace("_", "-"): str(state) for state in (*SagaState, PARKED, FAILING)}


class SagaStatus(Protocol):
    """The parts of a saga's summary that a state filter tests."""

    @property
    def state(self) -> str: ...

    @property
    def parked(self) -> object: ...

    @property
    def failing(self) -> object: ...


class SagaSelection(msgspec.Struct, frozen=True, kw_only=True):
    """The sagas to list, and their order. Empty fields select everything.

    Attributes:
        since_ms: The earliest start time.
        until_ms: The time before which the saga started.
        after: The last run of the previous page.
    """

    function: str = ""
    service: str = ""
    state: str = ""
    prefix: str = ""
    since_ms: int | None = None
    until_ms: int | None = None
    include_ended: bool = False
    newest_first: bool = False
    after: RunId | None = None


def select_sagas(
    *,
    function: str | None = None,
    service: str | None = None,
    state: str | None = None,
    prefix: str | None = None,
    since: TimeBound | None = None,
    until: TimeBound | None = None,
    include_ended: bool = False,
    newest_first: bool = False,
    after: RunId | None = None,
) -> SagaSelection:
    """Validate a filter as it was typed. Raises `ConfigurationError` that names the bad value."""
    now = now_ms()
    since_ms, until_ms = (
        None if value is None or not str(value).strip() else parse_time(name, value, now)
        for name, value in (("since", since), ("until", until))
    )
    if since_ms is not None and until_ms is not None and since_ms > until_ms:
        raise ConfigurationError(f"since ({since}) is later than until ({until}): swap them")
    parsed_state = parse_state(state)
    return SagaSelection(
        function=_check_text("function", function).strip(),
        service=_check_text("service", service).strip(),
        state=parsed_state,
        prefix=_check_text("prefix", prefix),
        since_ms=since_ms,
        until_ms=until_ms,
        include_ended=parsed_state in FINAL_STATES or (include_ended and not parsed_state),
        newest_first=newest_first,
        after=after,
    )


def parse_state(text: str | None, name: str = "state") -> str:
    """Return the canonical form of a state filter. Raises `ConfigurationError`."""
    words = _check_text(name, text).lower().replace("_", " ").split()
    if words and "-".join(words) not in _STATES:
        given = f"{name} {text}" if name.startswith("--") else f"{name} is {text!r:.80}"
        raise ConfigurationError(f"{given}: use one of {', '.join(_STATES)}")
    return _STATES.get("-".join(words), "")


def _check_text(name: str, value: object) -> str:
    text = "" if value is None else value
    try:
        if isinstance(text, str) and len(text.encode()) <= MAX_FILTER_BYTES:
            return str(text)
    except UnicodeEncodeError:  # a lone surrogate
        pass
    raise ConfigurationError(
        f"{name} is {value!r:.80}: give valid text of up to {MAX_FILTER_BYTES} bytes"
    )


def is_in_state(saga: SagaStatus, state: str) -> bool:
    """Return whether a saga matches a state filter.

    A parked saga matches only `parked` and, if that is its state, `FAILED_TO_COMPENSATE`.
    """
    if saga.parked and state != SagaState.FAILED_TO_COMPENSATE:
        return state == PARKED
    return bool(saga.failing) if state == FAILING else state == saga.state


def get_service_label(run: SagaRun) -> str:
    """Return the name of a saga's service or, if it has none, its function's module."""
    service = get_service(run)
    return "" if service is None else service.name or service.program


def parse_cursor(after: str | None) -> RunId | None:
    """Validate the run id after which a page begins. Raises `ConfigurationError`."""
    try:
        return RunId(parse_transaction_id(after)) if after else None
    except ValueError as error:
        raise ConfigurationError(
            f"after is {after!r:.80}: give the run id of the last saga of the previous page"
        ) from error
