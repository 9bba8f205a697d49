"""Filter and list the sagas of a log, for the dashboard, the API, the CLI and `Sagas.list`.

The log cannot decode journals, but it can look for the MessagePack form of a name or an event's tag
in them. That narrows the runs to a superset of the matches, and only those are read and tested.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Sequence
from contextlib import aclosing
from datetime import UTC, date, datetime, timedelta
from functools import partial
from itertools import compress
from typing import Protocol

import msgspec
from msgspec.msgpack import encode
from msgspec.structs import astuple, replace

from syncpoint.coordinator.errors import LogUnavailable, TransactionError, invalid_data_error
from syncpoint.coordinator.log.journal import ID_LIMIT, Journal, RunSearch, SagaRun, id_to_number
from syncpoint.coordinator.model import RunId, TransactionId, id_time_ms, parse_transaction_id
from syncpoint.coordinator.runtime.log_setup import emit
from syncpoint.coordinator.runtime.payloads import PREFIX
from syncpoint.coordinator.runtime.scheduling import now_ms

from ..core.failing import UNREADABLE, FailureKind, FailureThreshold, classify_failures
from ..core.model import AttemptFailed, ChildBlocked, SagaCompensating, SagaParked, SagaState
from ..core.service import ServiceIdentity
from ..core.status import ACTIVITIES, SagaStatus, classify_due_time
from ..core.timeline import ENCODED_NOTICE, Timeline, read_timeline
from . import store
from .codec import DELIVERY_FUNCTION
from .store import get_service
from .text_search import SearchCoverage, TextSearch

logger = logging.getLogger("syncpoint.sagas")

# Times, as operators type them.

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
        raise invalid_data_error(
            f"{name} is {value!r:.80}: an offset needs a time, such as 2026-03-01T00:00+02:00"
        )
    elif isinstance(value, str | date):
        at_ms = _parse_text(" ".join(str(value).lower().split()), now_ms)
    if at_ms is None:
        raise invalid_data_error(
            f"{name} is {value!r:.80}: give an age such as 30m, 2h or 7d, or a time in UTC such as "
            "2026-03-01 or 2026-03-01T14:30"
        )
    return min(max(round(at_ms), 0), _MAX_ID_TIME_MS)


def _latest(value: datetime) -> datetime:
    """Return a far future time that, unlike `datetime.max`, has a timestamp in every zone."""
    return datetime(9000, 1, 1, tzinfo=value.tzinfo)


def parse_duration_ms(text: str) -> float | None:
    """Return a duration such as `1h 30m` in milliseconds, or None if the text is not one."""
    amounts = _AMOUNT.findall(text)
    if amounts and not _AMOUNT.sub("", text) and all(unit in _UNIT_MS for _, unit in amounts):
        return sum(float(number) * _UNIT_MS[unit] for number, unit in amounts)
    return None


def _parse_text(text: str, now_ms: int) -> float | None:
    midnight_ms = now_ms - now_ms % _DAY_MS
    named = {"now": now_ms, "today": midnight_ms, "yesterday": midnight_ms - _DAY_MS}
    if text in named:
        return named[text]
    if (age_ms := parse_duration_ms(text.removesuffix(" ago").removeprefix("-"))) is not None:
        return now_ms - age_ms
    try:
        moment = datetime.fromisoformat(text.removesuffix(" utc").upper())
    except ValueError:
        return None
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000


# The filter.

PARKED = "parked"
"""Filter value, in addition to the saga states, for sagas that need an operator."""
FAILING = "failing"
"""Filter value for sagas with a step, compensation or callback that keeps failing."""
FINAL_STATES = (SagaState.COMPLETED, SagaState.COMPENSATED, SagaState.FAILED_TO_COMPENSATE)
ALL_LRAS = "LRA"
"""The function filter that selects every long running action, whatever its client."""
MAX_FILTER_BYTES = 4096

_STATES = {state.lower().replace("_", "-"): str(state) for state in (*SagaState, PARKED, FAILING)}


class FilterableSummary(Protocol):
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
        containing: A part of the id or, unless `ids_only` is set, of a value in the arguments.
        failure: The fields that one current failure of the saga must have. With `include_ended`,
            the cause of its compensation may have them instead.
        since_ms: The earliest start time.
        until_ms: The time before which the saga started.
        after: The last run of the previous page.
    """

    function: str = ""
    service: str = ""
    state: str = ""
    activity: str = ""
    prefix: str = ""
    containing: str = ""
    ids_only: bool = False
    failure: FailureKind = FailureKind()
    since_ms: int | None = None
    until_ms: int | None = None
    include_ended: bool = False
    newest_first: bool = False
    after: RunId | None = None

    def matches_failures(
        self, failures: Sequence[FailureKind], undone_by: FailureKind | None = None
    ) -> bool:
        """Return whether a saga with these failures matches `failure`."""
        if self.include_ended and undone_by is not None:
            failures = [*failures, undone_by]
        wanted = astuple(self.failure)
        return not any(wanted) or any(
            all(part in ("", value) for part, value in zip(wanted, astuple(kind), strict=True))
            for kind in failures
        )


def select_sagas(
    *,
    function: str | None = None,
    service: str | None = None,
    state: str | None = None,
    activity: str | None = None,
    prefix: str | None = None,
    containing: str | int | None = None,
    step: str | None = None,
    error: str | None = None,
    operation: str | None = None,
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
        raise invalid_data_error(f"since ({since}) is later than until ({until}): swap them")
    parsed_state = parse_state(state)
    if ": " in _check_text("error", error):
        raise invalid_data_error("error includes a message: give only its class, such as KeyError")
    failure = {"step": step, "error": error, "operation": operation}
    if type(containing) is int:
        containing = str(containing)
    return SagaSelection(
        function=_check_text("function", function).strip(),
        service=_check_text("service", service).strip(),
        state=parsed_state,
        activity=_parse_activity(activity),
        prefix=_check_text("prefix", prefix),
        containing=_check_text("containing", containing).strip(),
        failure=FailureKind(*(_check_text(*item).strip() for item in failure.items())),
        since_ms=since_ms,
        until_ms=until_ms,
        include_ended=parsed_state in FINAL_STATES or (include_ended and not parsed_state),
        newest_first=newest_first,
        after=after,
    )


def parse_state(text: str | None, name: str = "state") -> str:
    """Return the canonical form of a state filter. Raises `ConfigurationError`."""
    text = _check_text(name, text)
    words = text.lower().replace("_", " ").split()
    if text.strip() and "-".join(words) not in _STATES:
        given = f"{name} {text}" if name.startswith("--") else f"{name} is {text!r:.80}"
        raise invalid_data_error(f"{given}: use one of {', '.join(_STATES)}")
    return _STATES.get("-".join(words), "")


def _parse_activity(text: str | None) -> str:
    activity = _check_text("activity", text).strip().lower()
    if activity and activity not in ACTIVITIES:
        raise invalid_data_error(f"activity is {text!r:.80}: use one of {', '.join(ACTIVITIES)}")
    return activity


def _check_text(name: str, value: object) -> str:
    text = "" if value is None else value
    try:
        if isinstance(text, str) and len(text.encode()) <= MAX_FILTER_BYTES:
            return str(text)
    except UnicodeEncodeError:  # a lone surrogate
        pass
    raise invalid_data_error(
        f"{name} is {value!r:.80}: give valid text of up to {MAX_FILTER_BYTES} bytes"
    )


def is_in_state(saga: FilterableSummary, state: str) -> bool:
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
        raise invalid_data_error(
            f"after is {after!r:.80}: give the run id of the last saga of the previous page"
        ) from error


# The query.


MIN_BATCH_SIZE = 51
MAX_BATCH_SIZE = 500
MAX_CONCURRENT_READS = 20
MAX_RARE_RUNS = 150
UNFILTERED_RUNS = 200
"""Runs that a query for parked sagas reads in full, because a damaged journal counts as parked."""


def event_tag(event: type[msgspec.Struct]) -> bytes:
    """Return bytes that every plain journal entry with an event of this type contains."""
    return encode(event.__struct_config__.tag)


_IN_ANY_ENTRY: dict[str, tuple[bytes, ...]] = {
    PARKED: (event_tag(SagaParked), event_tag(ChildBlocked), PREFIX),
    FAILING: (event_tag(AttemptFailed), PREFIX),
    SagaState.COMPENSATING: (event_tag(SagaCompensating), encode(SagaState.COMPENSATING)),
}
_IN_LAST_ENTRY: dict[str, tuple[bytes, ...]] = {
    state: (encode(state),)
    for state in (SagaState.COMPLETED, SagaState.COMPENSATED, SagaState.FAILED_TO_COMPENSATE)
}
_SERVICE_HEADERS = [bytes([0x90 + count]) for count in {5, len(ServiceIdentity.__struct_fields__)}]
"""The array headers of a `ServiceIdentity` stored with five fields, or with all of them."""


def plan_search(selection: SagaSelection, failure_tags: Sequence[bytes] = ()) -> RunSearch:
    """Return a search whose runs include every saga of the selection."""
    state = selection.state
    function = selection.function
    in_body = [encode(ALL_LRAS)] if function == ALL_LRAS else []
    if selection.service:
        name = encode(selection.service)
        in_body = [
            header + unnamed + name for header in _SERVICE_HEADERS for unnamed in (b"", b"\xa0")
        ]
    search = RunSearch(
        low=(selection.since_ms or 0) << 80,
        high=ID_LIMIT if selection.until_ms is None else selection.until_ms << 80,
        newest_first=selection.newest_first,
        ended=None if selection.include_ended and not selection.activity else False,
        prefix=selection.prefix,
        definition="" if function == ALL_LRAS else function,
        in_body=tuple(in_body),
        in_any_entry=(*_IN_ANY_ENTRY.get(state, ()), *(failure_tags if state == FAILING else ())),
        in_last_entry=_IN_LAST_ENTRY.get(state, ()),
    )
    if " " in selection.failure.error or selection.failure.operation not in ("", "step"):
        search = replace(search, ended=False)  # only an unfinished saga fails in these ways
    elif selection.failure != FailureKind() and selection.include_ended:
        search = replace(search, in_any_entry=(*_IN_ANY_ENTRY[FAILING], *failure_tags))
    if (error := selection.failure.error) and " " not in error:  # a class, which entries name
        search = replace(search, in_any_entry=(error.encode(), PREFIX, *failure_tags))
    elif error == UNREADABLE:
        search = replace(search, in_any_entry=())
    return search if selection.after is None else search.after(id_to_number(selection.after))


async def iter_matching_sagas[Summary: FilterableSummary](
    journal: Journal,
    selection: SagaSelection,
    summarize: Callable[[SagaRun], Awaitable[Summary]],
    coverage: SearchCoverage,
    *,
    failure_tags: Sequence[bytes] = (),
) -> AsyncGenerator[tuple[SagaRun, Summary]]:
    """Yield the selected runs with their summaries, reading the log on demand.

    `failure_tags` are those of other events after which `summarize` may report a saga as failing.

    Raises:
        LogUnavailable: The log did not respond.
    """
    batch: list[SagaRun] = []
    search = plan_search(selection, failure_tags)
    if selection.containing:
        text = TextSearch(selection.containing, ids_only=selection.ids_only)
        candidates = _iter_text_candidates(journal, selection, search, text, coverage)
    else:
        candidates = _iter_candidates(journal, selection, search)
    async with aclosing(candidates):
        async for run in candidates:
            if run is not None and _matches_start(selection, run):
                batch.append(run)
            if run is None or len(batch) == MAX_CONCURRENT_READS:
                if selection.containing:
                    matches = await asyncio.gather(*(text.matches(journal, item) for item in batch))
                    batch = list(compress(batch, matches))
                summaries = await asyncio.gather(*map(summarize, batch))
                for candidate, summary in zip(batch, summaries, strict=True):
                    if not selection.state or is_in_state(summary, selection.state):
                        yield candidate, summary
                batch = []


def _matches_start(selection: SagaSelection, run: SagaRun) -> bool:
    if run.due_ms and selection.activity not in ("", classify_due_time(run.due_ms, now_ms())):
        return False
    if run.start.definition == DELIVERY_FUNCTION and run.ended_ms and not selection.function:
        return False
    if selection.function == ALL_LRAS and run.start.definition.partition(" ")[0] != ALL_LRAS:
        return False
    return not selection.service or selection.service == get_service_label(run)


async def _iter_text_candidates(
    journal: Journal,
    selection: SagaSelection,
    search: RunSearch,
    text: TextSearch,
    coverage: SearchCoverage,
) -> AsyncGenerator[SagaRun | None]:
    """Like `_iter_candidates`, for only the runs that may contain a text."""
    # The log finds a rare state faster. It would also match an error's name in masked values.
    if selection.state and not selection.failure.error:
        in_state = []
        async for run in _iter_candidates(journal, selection, search):
            if run is not None:
                in_state.append(id_to_number(run.start.run))
            if len(in_state) > MAX_RARE_RUNS:
                break
        if not in_state:
            return
        if len(in_state) <= MAX_RARE_RUNS:
            search = search.among(in_state)
    async with aclosing(text.iter_candidates(journal, search, coverage)) as batches:
        async for runs in batches:
            async for run in _iter_candidates(journal, selection, search.among(runs)):
                yield run


async def _iter_candidates(
    journal: Journal, selection: SagaSelection, search: RunSearch
) -> AsyncGenerator[SagaRun | None]:
    """Yield the runs of a search, and None before each further request and at the end."""
    searches = [search]
    size = MIN_BATCH_SIZE
    if selection.state == PARKED and not selection.containing:
        searches = [replace(search, in_any_entry=())]
        size = UNFILTERED_RUNS
    elif selection.state == SagaState.FAILED_TO_COMPENSATE:
        # A saga is also in this state while it is parked by a compensation or by a child saga.
        tags = _IN_ANY_ENTRY[PARKED]
        searches.append(replace(search, ended=False, in_last_entry=(), in_any_entry=tags))
    while True:
        found = {
            run.start.run: run
            for part in searches
            for run in await journal.search_sagas(part, size)
        }
        ids = sorted(found, reverse=search.newest_first)[:size]
        for run_id in ids:
            yield found[run_id]
        yield None
        if len(ids) < size:
            return
        searches = [part.after(id_to_number(ids[-1])) for part in (search, *searches[1:])]
        size = min(2 * size, MAX_BATCH_SIZE)


def count_matching(
    statuses: Sequence[SagaStatus],
    selection: SagaSelection,
    threshold: FailureThreshold,
    alive: Container[str],
    at_ms: int,
) -> int | None:
    """Count a selection among all unfinished sagas, or return None if statuses cannot tell."""
    if selection.include_ended or selection.containing:
        return None
    matching = [
        status
        for status in statuses
        if _matches_status(selection, status)
        and (not selection.activity or selection.activity == status.classify(at_ms, alive))
        and (not selection.state or selection.state in _list_states(status, threshold, at_ms))
    ]
    if selection.service and not all(status.service or status.is_lra for status in matching):
        return None  # a status lacks the module that identifies an unnamed service
    return sum(selection.service in ("", status.service) for status in matching)


def _matches_status(selection: SagaSelection, status: SagaStatus) -> bool:
    return (
        selection.function in ("", status.function, ALL_LRAS if status.is_lra else "")
        and status.saga.startswith(selection.prefix)
        and (selection.since_ms is None or selection.since_ms <= status.began_ms)
        and (selection.until_ms is None or status.began_ms < selection.until_ms)
        and (
            selection.failure == FailureKind()
            or selection.matches_failures(classify_failures(status.parked, status.retrying))
        )
    )


def _list_states(status: SagaStatus, threshold: FailureThreshold, at_ms: int) -> list[str]:
    if status.parked:
        return [PARKED]
    state = SagaState.COMPENSATING if status.is_compensating else SagaState.RUNNING
    return [state, FAILING] if threshold.select(status.retrying, at_ms) else [state]


# The summaries that `Sagas.list` returns.

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class ListedSaga(msgspec.Struct, frozen=True, kw_only=True):
    """One saga in the result of `Sagas.list`.

    Attributes:
        id: The saga's id.
        run: The id of its run.
        function: The name of its saga function.
        service: The name of its service, or the function's module if the service has no name.
        state: Its state.
        parked: True if it waits for an operator.
        failing: True if a step or a compensation keeps failing.
        started_at: When it started, in UTC.
        ended_at: When it ended, or None if it has not.
    """

    id: str
    run: str
    function: str
    service: str
    state: SagaState
    parked: bool
    failing: bool
    started_at: datetime
    ended_at: datetime | None


async def list_summaries(
    journal: Journal, selection: SagaSelection, limit: int, threshold: FailureThreshold
) -> list[ListedSaga]:
    """Return the first `limit` selected sagas. Raises `LogUnavailable`."""
    summaries: list[ListedSaga] = []
    summarize = partial(_summarize, journal, threshold)
    coverage = SearchCoverage()
    async with aclosing(iter_matching_sagas(journal, selection, summarize, coverage)) as selected:
        async for _, summary in selected:
            summaries.append(summary)
            if len(summaries) == limit:
                break
    if coverage.has_encoded_arguments:
        message = (
            "the arguments of some sagas are encrypted and were not searched: set payload_codec "
            "to the codec of their service, or exclude them with service=, function= or since="
        )
        emit(logger, logging.WARNING, "search-incomplete", message)
    return summaries


async def _summarize(journal: Journal, threshold: FailureThreshold, run: SagaRun) -> ListedSaga:
    try:
        timeline = await store.read_summary(journal, run, ENCODED_NOTICE)
    except LogUnavailable:
        raise
    except (ValueError, TransactionError) as error:
        timeline = Timeline(parked=f"its journal cannot be read: {error}")
        if last := await store.read_termination(journal, run):
            timeline = read_timeline([last])
    return ListedSaga(
        id=run.start.saga,
        run=run.start.run,
        function=run.start.definition,
        service=get_service_label(run),
        state=timeline.state,
        parked=bool(timeline.parked),
        failing=bool(threshold.select(timeline.retrying, now_ms())),
        started_at=_EPOCH + timedelta(milliseconds=id_time_ms(TransactionId(run.start.run))),
        ended_at=None if run.ended_ms is None else _EPOCH + timedelta(milliseconds=run.ended_ms),
    )
