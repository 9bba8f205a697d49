"""The query behind every saga listing: the dashboard, the API, the CLI and `Sagas.list`.

The log cannot decode journals, but it can look for the MessagePack form of a name or an event's tag
in them. That narrows the runs to a superset of the matches, and only those are read and tested.
"""

from __future__ import annotations

import asyncio
import builtins
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, TypeVar

import msgspec
from msgspec.msgpack import encode
from msgspec.structs import replace

from syncpoint.coordinator.errors import (
    ConfigurationError,
    LogUnavailable,
    PayloadCodecError,
    TransactionError,
)
from syncpoint.coordinator.log.journal import ID_LIMIT, Journal, RunSearch, SagaRun, id_to_number
from syncpoint.coordinator.model import TransactionId, id_time_ms
from syncpoint.coordinator.runtime.payloads import PREFIX, is_encoded
from syncpoint.coordinator.runtime.scheduling import now_ms

from ..core.failing import FailureThreshold
from ..core.model import AttemptFailed, ChildBlocked, SagaCompensating, SagaParked, SagaState
from ..core.service import ServiceIdentity
from ..core.timeline import ENCODED_NOTICE, Timeline, read_timeline
from ..journal import store
from ..journal.store import outline_timeline
from .selection import (
    ALL_LRAS,
    FAILING,
    PARKED,
    SagaSelection,
    SagaStatus,
    TimeBound,
    get_service_label,
    is_in_state,
    parse_cursor,
    select_sagas,
)

_Summary = TypeVar("_Summary", bound=SagaStatus)

MIN_BATCH_SIZE, MAX_BATCH_SIZE = 51, 500
MAX_CONCURRENT_READS = 20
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
"""The array headers of a `ServiceIdentity` as release 0.2.0 and this release write it."""


def plan_search(selection: SagaSelection, failure_tags: Sequence[bytes] = ()) -> RunSearch:
    """Return a search whose runs include every saga of the selection."""
    state, function = selection.state, selection.function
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
        ended=None if selection.include_ended else False,
        prefix=selection.prefix,
        definition="" if function == ALL_LRAS else function,
        in_body=tuple(in_body),
        in_any_entry=(*_IN_ANY_ENTRY.get(state, ()), *(failure_tags if state == FAILING else ())),
        in_last_entry=_IN_LAST_ENTRY.get(state, ()),
    )
    return search if selection.after is None else search.after(id_to_number(selection.after))


async def iter_matching_sagas(
    journal: Journal,
    selection: SagaSelection,
    summarize: Callable[[SagaRun], Awaitable[_Summary]],
    *,
    failure_tags: Sequence[bytes] = (),
) -> AsyncIterator[tuple[SagaRun, _Summary]]:
    """Yield the selected runs with their summaries, reading the log on demand.

    `failure_tags` are those of other events after which `summarize` may report a saga as failing.

    Raises:
        LogUnavailable: The log did not respond.
    """
    batch: list[SagaRun] = []
    async for run in _iter_candidates(journal, selection, plan_search(selection, failure_tags)):
        if run is not None and _matches_start(selection, run):
            batch.append(run)
        if run is None or len(batch) == MAX_CONCURRENT_READS:
            summaries = await asyncio.gather(*map(summarize, batch))
            for candidate, summary in zip(batch, summaries, strict=True):
                if not selection.state or is_in_state(summary, selection.state):
                    yield candidate, summary
            batch = []


def _matches_start(selection: SagaSelection, run: SagaRun) -> bool:
    if selection.function == ALL_LRAS and run.start.definition.partition(" ")[0] != ALL_LRAS:
        return False
    return not selection.service or selection.service == get_service_label(run)


async def _iter_candidates(
    journal: Journal, selection: SagaSelection, search: RunSearch
) -> AsyncIterator[SagaRun | None]:
    """Yield the runs of a search, and None before each further request and at the end."""
    searches, size = [search], MIN_BATCH_SIZE
    if selection.state == PARKED:
        searches, size = [replace(search, in_any_entry=())], UNFILTERED_RUNS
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


# `Sagas.list`: the sagas of a log as small summaries.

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
    async for _, summary in iter_matching_sagas(journal, selection, summarize):
        summaries.append(summary)
        if len(summaries) == limit:
            break
    return summaries


async def _read_timeline(journal: Journal, run: SagaRun) -> Timeline:
    with suppress(PayloadCodecError):
        if not is_encoded(run.start.body):
            return read_timeline(await store.read_entries(journal, run.start.run))
    return outline_timeline(await store.read_outline(journal, run.start.run), ENCODED_NOTICE)


async def _summarize(journal: Journal, threshold: FailureThreshold, run: SagaRun) -> ListedSaga:
    try:
        timeline = await _read_timeline(journal, run)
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


class SagaListing(ABC):
    """The listing method of `Sagas`."""

    @abstractmethod
    def _open_listing(self) -> tuple[Journal, FailureThreshold]: ...

    async def list(
        self,
        *,
        function: str | None = None,
        service: str | None = None,
        state: SagaState | str | None = None,
        prefix: str | None = None,
        since: TimeBound | None = None,
        until: TimeBound | None = None,
        include_ended: bool = True,
        newest_first: bool = True,
        after: ListedSaga | str | None = None,
        limit: int = 100,
    ) -> builtins.list[ListedSaga]:
        """List the sagas of all services in the log that match every given filter.

        Args:
            function: The name of the saga function.
            service: The name of the service.
            state: A `SagaState`, "parked" or "failing".
            prefix: The beginning of the saga id.
            since: The earliest start: a `datetime`, an age as a `timedelta`, or text such as "2h".
            until: The time before which the saga started, in the same forms.
            include_ended: Include ended sagas that have not been purged. Ignored with `state`.
            newest_first: Order by descending start time.
            after: The last summary of the previous page, or its `run`.
            limit: The maximum number of sagas. A shorter list is the last page.

        Returns:
            The summaries of the matching sagas.

        Raises:
            ConfigurationError: An argument is invalid.
            LogUnavailable: The log did not respond.
        """
        if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
            raise ConfigurationError(f"limit is {limit!r:.80}: give a whole number of at least 1")
        selection = select_sagas(
            function=function, service=service, state=state, prefix=prefix, since=since,
            until=until, include_ended=include_ended, newest_first=newest_first,
            after=parse_cursor(after.run if isinstance(after, ListedSaga) else after),
        )  # fmt: skip
        journal, threshold = self._open_listing()
        return await list_summaries(journal, selection, limit, threshold)


class BlockingSagaListing:
    """The listing method of `BlockingSagas`."""

    _sagas: SagaListing
    _wait: Callable[[Coroutine[Any, Any, Any]], Any]

    def list(
        self,
        *,
        function: str | None = None,
        service: str | None = None,
        state: SagaState | str | None = None,
        prefix: str | None = None,
        since: TimeBound | None = None,
        until: TimeBound | None = None,
        include_ended: bool = True,
        newest_first: bool = True,
        after: ListedSaga | str | None = None,
        limit: int = 100,
    ) -> builtins.list[ListedSaga]:
        """List the sagas that match every given filter; see `Sagas.list`.

        Args:
            function: The name of the saga function.
            service: The name of the service.
            state: A `SagaState`, "parked" or "failing".
            prefix: The beginning of the saga id.
            since: The earliest start: a `datetime`, an age as a `timedelta`, or text such as "2h".
            until: The time before which the saga started, in the same forms.
            include_ended: Include ended sagas that have not been purged. Ignored with `state`.
            newest_first: Order by descending start time.
            after: The last summary of the previous page, or its `run`.
            limit: The maximum number of sagas. A shorter list is the last page.

        Returns:
            The summaries of the matching sagas.

        Raises:
            TransactionError: The same errors as for `Sagas.list`.
        """
        listing = self._sagas.list(
            function=function, service=service, state=state, prefix=prefix, since=since,
            until=until, include_ended=include_ended, newest_first=newest_first, after=after,
            limit=limit,
        )  # fmt: skip
        summaries: builtins.list[ListedSaga] = self._wait(listing)
        return summaries
