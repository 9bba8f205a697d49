"""Operator views of sagas: their state, their actions, and stuck ones.

`syncpoint sagas` and the dashboard use these views to show what each saga is doing, and whether it
is *parked*, that is, stopped until an operator acts. Only the decision log is read.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import cached_property, partial
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.statistics.stats import DueWork, SagaCensus
from syncpoint.coordinator.errors import PayloadCodecError, ProtocolError, TransactionError
from syncpoint.coordinator.log.base import Log
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.model import MemberId, TransactionId, id_time_ms
from syncpoint.coordinator.passwords import SecretMasker
from syncpoint.coordinator.runtime.payloads import is_encoded
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.core.failing import (
    FailingOperation,
    FailureKind,
    FailureThreshold,
    classify_failures,
)
from syncpoint.saga.core.model import JournalEntry, SagaState
from syncpoint.saga.core.service import ServiceIdentity
from syncpoint.saga.core.state import SagaJournalState
from syncpoint.saga.core.status import QUEUED, SLEEPING, SagaStatus
from syncpoint.saga.core.timeline import (
    ENCODED_NOTICE,
    Timeline,
    mask_timeline,
    read_timeline,
)
from syncpoint.saga.core.timeline_details import add_details, add_failure_groups
from syncpoint.saga.journal import codec, store
from syncpoint.saga.journal.codec import is_lra
from syncpoint.saga.journal.envelopes import with_payload_codec, without_payload_codec
from syncpoint.saga.journal.listing import (
    ALL_LRAS,
    FAILING,
    PARKED,
    SagaSelection,
    event_tag,
    get_service_label,
    iter_matching_sagas,
)
from syncpoint.saga.journal.monitor import (
    SagaMonitor,
    StuckSaga,
    classify_activity,
    find_stuck,
    iter_unfinished,
    read_or_park,
    read_status,
    take_census,
)
from syncpoint.saga.journal.relatives import (
    CONCURRENT_READS,
    Relative,
    find_children,
    find_parent,
    is_generated,
)
from syncpoint.saga.journal.store import outline_timeline
from syncpoint.saga.journal.text_search import SearchCoverage
from syncpoint.saga.journal.workers import find_missing_steps
from syncpoint.saga.worker.locks import list_saga_locks

from ..lra.journal import LRAStore
from ..lra.model import ParticipantResponded
from ..lra.timeline import read_lra_timeline
from .due import measure_sagas
from .interventions import SagaChoice, list_choices
from .locks import list_held_locks
from .saga_blockers import Blocker, BlockerSearch, list_awaited, list_failed
from .saga_labels import (
    apply_labels,
    find_labels,
    label_function,
    label_saga,
    label_steps,
)
from .saga_outbox import OutboxContents
from .saga_outbox_survey import survey_rows
from .saga_summary import (
    SagaExplainer,
    SagaSummary,
    describe_held_events,
    iter_operations,
    list_held_events,
)

HELD_ROW = "held in saga outbox"
WAITING_ROW = "in saga outbox"
MAX_CHILDREN = 200
"""The details of a saga describe only its latest children, since each needs its journal read."""
MAX_DESCENDANTS = 30
MAX_DESCENDANTS_PER_ROW = 5
"""The sagas that the search for a blocker reads for a saga's details, and for a row of a list."""


class SagaReader(msgspec.Struct, frozen=True):
    """The saga journals of an open log, with the live members."""

    journal: Journal
    alive: Mapping[MemberId, Heartbeat]
    threshold: FailureThreshold = FailureThreshold()

    async def entries(self, run: SagaRun) -> list[JournalEntry]:
        """Read a run's whole journal; raise `ValueError` if an entry is unreadable."""
        return await store.read_entries(self.journal, run.start.run)

    async def line(self, run: SagaRun) -> Timeline:
        """Return the masked timeline of a saga or an LRA; raise `ValueError` if unreadable."""
        timeline, entries = await self.read_unmasked(run)
        mask_timeline(timeline, entries, _get_arguments(run))
        return timeline

    async def read_detailed(self, run: SagaRun) -> tuple[Timeline, SagaJournalState, SecretMasker]:
        """Return the masked timeline with waits and tracebacks, the state, and the masker used."""
        timeline, entries = await self.read_unmasked(run)
        if is_lra(run.start) and not timeline.encoded:
            entries = await self.entries(run)
        state = SagaJournalState.from_entries(entries)
        add_details(timeline, entries, state, id_time_ms(TransactionId(run.start.run)))
        return timeline, state, mask_timeline(timeline, entries, _get_arguments(run))

    async def read_unmasked(self, run: SagaRun) -> tuple[Timeline, list[JournalEntry]]:
        """Return a timeline with its secrets, and its entries unless it is an LRA's or encoded."""
        try:
            timeline, entries = await self._read_whole(run)
        except ValueError, ProtocolError:
            if (last := await store.read_termination(self.journal, run)) is None:
                raise
            return read_timeline([last]), [last]
        if timeline.encoded and (last := await store.read_termination(self.journal, run)):
            timeline.terminated = True
            timeline.said = read_timeline([last]).said
        return store.note_enqueued(timeline, run), entries

    async def _read_whole(self, run: SagaRun) -> tuple[Timeline, list[JournalEntry]]:
        if is_lra(run.start):
            return read_lra_timeline(await LRAStore(self.journal).entries(run.start.run)), []
        with suppress(PayloadCodecError):
            if not is_encoded(run.start.body):
                entries = await self.entries(run)
                return read_timeline(entries), entries
        outline = await store.read_outline(self.journal, run.start.run)
        return outline_timeline(outline, ENCODED_NOTICE), []


class SagaView(msgspec.Struct, frozen=True):
    """Summary of a saga.

    `doing` lists its running steps and compensations or, if there are none, what it waits for.
    `awaits` names the awaited events, and `until_ms` is when it continues by itself. `parked` is
    why it needs an operator. `progress` is the value that it has published. `waits_for` names its
    service while none of that service's processes is running it.
    """

    saga: str
    run: str
    function: str
    state: str
    age_seconds: float
    owner: str
    owner_alive: bool
    doing: list[str]
    parked: str
    cause: str
    waits_for: str = ""
    awaits: list[str] = []
    until_ms: int | None = None
    progress: Any = None
    failing: list[FailingOperation] = []
    """The steps, compensations and callbacks that keep failing."""
    service: str = ""
    began_ms: int = 0
    ended_ms: int | None = None
    terminated: bool = False
    unloaded: bool = False
    queued_ms: int | None = None
    """If it is enqueued and no worker has picked it up, the time from which one may."""
    failures: list[FailureKind] = []
    """The ways in which it currently fails, which the filters `step` and `error` test."""
    error: str = ""
    """The last error of its first operation that is being retried or is parked."""
    undone_by: FailureKind | None = None
    """The cause of its compensation, which those filters test if ended sagas are included."""
    activity: str = ""
    """Queued, running, sleeping, compensating or parked. Empty once it has ended."""
    label: str = ""
    """For a child with a generated id, a name such as `reserve in stock, for ORD-400`."""
    labels: dict[str, str] = {}
    """Readable forms of children's ids, step names and escaped errors in the other fields."""
    pending_children: list[str] = []
    """The ids of up to five children of its operations in progress."""
    blocked_by: str = ""
    """The descendant that it waits for, such as `reserve in stock, which has no worker`."""
    held_events: list[str] = []
    """While it waits for an event, the names of the other events that it has not received."""

    def describe_work(self) -> list[str]:
        """Return `doing` for display, with labels, its blocker and its held events."""
        work = [apply_labels(text, self.labels) for text in self.doing]
        if self.blocked_by:
            is_only_waiting = self.activity == SLEEPING and not self.awaits
            work = [*([] if is_only_waiting else work), f"waits for {self.blocked_by}"]
        if self.held_events:
            work.append(describe_held_events(self.held_events))
        return work


class UnreadableSaga(TransactionError):
    """The journal of `run` is damaged, inconsistent or too new."""

    def __init__(self, run: SagaRun, cause: Exception) -> None:
        super().__init__(f"saga {run.start.saga} cannot be shown: {cause}")
        self.run = run


class SagaDetail(msgspec.Struct, frozen=True):
    """Full details of a saga, with the available actions in `choices`.

    `service` is the owning service, if recorded. `waits_for` and `activity` are as in `SagaView`.
    """

    run: SagaRun
    owner_alive: bool
    line: Timeline
    choices: list[SagaChoice]
    service: ServiceIdentity | None
    waits_for: str
    parent: Relative | None = None
    children: list[Relative] = []
    omitted_children: int = 0
    locks: list[str] = []
    """The names of the locks that the saga holds."""
    activity: str = ""
    label: str = ""
    labels: dict[str, str] = {}
    blocker: Blocker | None = None
    blocker_choices: list[SagaChoice] = []
    missing_steps: list[str] = []
    """While it `waits_for` its service, the steps that a live process of that service lacks."""

    @property
    def began_ms(self) -> int:
        return id_time_ms(TransactionId(self.run.start.run))

    def summarize(self) -> SagaSummary:
        """Explain what the saga is doing now, and what happens next."""
        return SagaExplainer(
            line=self.line,
            began_ms=self.began_ms,
            now_ms=now_ms(),
            owner_alive=self.owner_alive,
            service=self.waits_for,
            is_lra=is_lra(self.run.start),
            missing_steps=self.missing_steps,
        ).summarize()

    def explain(self) -> SagaSummary:
        """Return the summary for display, with labels, its blocker and its held events."""
        summary = self.summarize()
        if self.blocker is not None:
            summary = self.blocker.explain(summary)
        if held := list_held_events(self.line):
            status = f"{summary.status} It {describe_held_events(held)} instead."
            advice = "If a name is wrong, send the event again under the awaited name."
            summary = replace(summary, status=status, next=f"{summary.next} {advice}")
        return replace(summary, status=apply_labels(summary.status, self.labels))


def _get_arguments(run: SagaRun) -> bytes:
    """Return the stored arguments of a saga function, or nothing if they cannot be read."""
    with suppress(ValueError, PayloadCodecError):
        return codec.decode_start(run.start.body, run=run.start.run).arguments
    return b""


async def iter_runs(journal: Journal) -> AsyncIterator[SagaRun]:
    """Yield the unfinished runs in start order."""
    async for page in iter_unfinished(journal):
        for run in page:
            yield run


async def build_saga_view(reader: SagaReader, run: SagaRun) -> SagaView:
    """Build a saga's view from its journal. An unreadable journal is reported as parked."""
    timeline = await read_or_park(run, reader.line)
    return SagaView(
        run.start.saga,
        run.start.run,
        run.start.definition,
        timeline.state,
        max(now_ms() - id_time_ms(TransactionId(run.start.run)), 0) / 1000,
        timeline.owner,
        timeline.owner in reader.alive,
        timeline.doing(),
        timeline.parked,
        timeline.cause,
        _awaited_service(reader, run, timeline),
        timeline.awaits,
        timeline.until_ms,
        timeline.progress,
        service=get_service_label(run),
        began_ms=id_time_ms(TransactionId(run.start.run)),
        ended_ms=run.ended_ms,
        terminated=timeline.terminated,
        failing=reader.threshold.select(timeline.retrying, now_ms()),
        activity=classify_activity(run, timeline, now_ms(), reader.alive),
        unloaded=timeline.unloaded,
        queued_ms=timeline.queued_ms,
        undone_by=timeline.undone_by,
        failures=classify_failures(timeline.parked, timeline.retrying),
        error=next((operation.error for operation in timeline.retrying), ""),
        label=await label_saga(reader.journal, run),
        labels=label_steps(timeline.steps),
        pending_children=list_awaited(timeline)[:MAX_DESCENDANTS_PER_ROW],
        held_events=list_held_events(timeline),
    )


async def explain_views(reader: SagaReader, views: Sequence[SagaView]) -> list[SagaView]:
    """Add what only the children's records tell. Call this just for the views that are shown."""

    async def explain(view: SagaView) -> SagaView:
        if view.pending_children:
            search = BlockerSearch(reader, MAX_DESCENDANTS_PER_ROW)
            if blocker := await search.find(view.run, view.pending_children):
                view = replace(view, blocked_by=blocker.describe())
        messages = view.parked, view.cause, view.error, *view.doing
        labels = view.labels | await find_labels(reader.journal, messages)
        return replace(view, labels=labels | await _find_line_breaks(reader, view))

    explained: list[SagaView] = []
    for first in range(0, len(views), CONCURRENT_READS):
        explained += await asyncio.gather(*map(explain, views[first : first + CONCURRENT_READS]))
    return explained


async def _find_line_breaks(reader: SagaReader, view: SagaView) -> dict[str, str]:
    """Return a label that unescapes a descendant's error. Any other backslash is the user's."""
    text = f"{view.parked} {view.cause} {view.error}"
    if "\\n" not in text or (run := await reader.journal.find_saga(view.saga)) is None:
        return {}
    try:
        timeline, _, masker = await reader.read_detailed(run)
    except ValueError, ProtocolError:
        return {}
    search = BlockerSearch(reader, MAX_DESCENDANTS_PER_ROW)
    blocker = await search.find(view.run, (), list_failed(timeline))
    return blocker.mask(masker).unescaped if blocker else {}


def _awaited_service(reader: SagaReader, run: SagaRun, timeline: Timeline) -> str:
    service = store.get_service(run)
    is_abandoned = not (timeline.ended_ms or timeline.parked or timeline.owner in reader.alive)
    return (
        service.display_name if service and is_abandoned and timeline.needs_owner(now_ms()) else ""
    )


async def describe_saga(reader: SagaReader, saga: str) -> SagaDetail | None:
    """Return a saga's details, or None if unknown; raise `TransactionError` if it is corrupt."""
    run = await store.find_saga_or_run(reader.journal, saga)
    if run is None:
        return None
    try:
        timeline, state, masker = await reader.read_detailed(run)
    except (ValueError, ProtocolError) as error:
        raise UnreadableSaga(run, error) from error
    add_failure_groups(timeline)
    choices = await list_choices(reader.journal, run)
    service = store.get_service(run)
    is_alive = timeline.owner in reader.alive
    waits_for = _awaited_service(reader, run, timeline)
    parent = await find_parent(reader.journal, run, reader.alive)
    links = list(state.children.links.values())
    children = await find_children(
        reader.journal, run.start.run, links[-MAX_CHILDREN:], reader.alive
    )
    omitted = max(len(links) - MAX_CHILDREN, 0)
    locks = await list_saga_locks(cast(Log, without_payload_codec(reader.journal)), run.start.run)
    labels = {link.saga: link.function for link in links if is_generated(link.saga, link.run)}
    for relative in filter(None, (parent, *children)):
        if relative.function and (relative.saga in labels or is_generated(relative.saga)):
            labels[relative.saga] = label_function(relative.function, relative.service)
    labels |= label_steps(timeline.steps)
    errors = [work.failures[-1].error for _, work in iter_operations(timeline) if work.failures]
    messages = timeline.cause, timeline.parked, *errors
    labels |= await find_labels(reader.journal, (apply_labels(text, labels) for text in messages))
    blocker = await _find_blocker(reader, run, timeline, children)
    needed = [step.started.name for step in state.steps_to_undo()] if waits_for else []
    service_name = store.get_service_name(run)
    return SagaDetail(
        run,
        is_alive,
        timeline,
        choices,
        service,
        waits_for,
        parent,
        children,
        omitted,
        locks,
        classify_activity(run, timeline, now_ms(), reader.alive),
        label=await label_saga(reader.journal, run),
        labels=labels,
        blocker=blocker and blocker.mask(masker),
        blocker_choices=await _list_blocker_choices(reader.journal, blocker) if blocker else [],
        missing_steps=find_missing_steps(reader.alive, service_name, run.start.definition, needed),
    )


async def _find_blocker(
    reader: SagaReader, run: SagaRun, timeline: Timeline, children: Sequence[Relative]
) -> Blocker | None:
    """Search the likeliest children first, since there may be too many to read them all again."""
    ranks = {PARKED: 0, QUEUED: 2, SLEEPING: 3, "": 4}
    known = {child.saga: ranks.get(child.activity, 1) for child in children}
    awaited = sorted(list_awaited(timeline), key=lambda saga: known.get(saga, ranks[SLEEPING]))
    completed = {child.saga for child in children if child.state == SagaState.COMPLETED}
    failed = [saga for saga in list_failed(timeline) if saga not in completed]
    return await BlockerSearch(reader, MAX_DESCENDANTS).find(run.start.run, awaited, failed)


async def _list_blocker_choices(journal: Journal, blocker: Blocker) -> list[SagaChoice]:
    """Return the action that helps, if the blocker's journal permits it."""
    run = await journal.find_saga(blocker.saga) if blocker.action else None
    choices = await list_choices(journal, run) if run else []
    return [choice for choice in choices if choice.verb == blocker.action]


async def iter_selected_sagas(
    reader: SagaReader, selection: SagaSelection, coverage: SearchCoverage | None = None
) -> AsyncGenerator[tuple[SagaRun, SagaView]]:
    """Yield the selected runs with their views, reading the log on demand."""
    coverage = coverage or SearchCoverage()
    summarize = partial(build_saga_view, reader)
    tags = [event_tag(ParticipantResponded)]
    matching = iter_matching_sagas(
        reader.journal, selection, summarize, coverage, failure_tags=tags
    )
    async with aclosing(matching):
        async for run, view in matching:
            if selection.activity not in ("", view.activity):
                continue
            if selection.matches_failures(view.failures, view.undone_by):
                yield run, view
            elif _has_encoded_failure(run, view):
                coverage.encoded_failures += 1


def _has_encoded_failure(run: SagaRun, view: SagaView) -> bool:
    """Return whether a saga has failed in a way that only its payload codec could tell."""
    if is_encoded(run.start.body) and view.state == SagaState.COMPENSATED:
        return True
    is_unnamed = any(not (failure.step or failure.error) for failure in view.failures)
    return is_unnamed or view.parked == ENCODED_NOTICE


# The sagas and long running actions that need an operator.


class SagaGroup(msgspec.Struct):
    """The stuck sagas of one function that fail in the same way, oldest first."""

    kind: str
    function: str
    failure: FailureKind
    first_ms: int
    last_ms: int
    sagas: list[StuckSaga] = []

    @property
    def filter(self) -> dict[str, str]:
        """The filter that selects these sagas; empty if they lack a process or a journal."""
        first = self.sagas[0]
        if first.status.outbox or (first.is_unowned and not first.failing):
            return {}
        state = PARKED if self.sagas[0].status.parked else FAILING
        fields = {"state": state, "function": self.function, **msgspec.structs.asdict(self.failure)}
        return {name: value for name, value in fields.items() if value}


class SagaSurvey(msgspec.Struct, frozen=True, dict=True):
    """The unfinished sagas and LRAs of a log, their counts, and the stuck ones, oldest first.

    They include the sagas that wait in `outbox`.
    """

    census: SagaCensus = msgspec.field(default_factory=SagaCensus)
    stuck: Sequence[StuckSaga] = []
    statuses: Sequence[SagaStatus] = []
    due: Sequence[DueWork] = []
    outbox: OutboxContents = OutboxContents()

    @cached_property
    def groups(self) -> list[SagaGroup]:
        """All stuck sagas by failure. One with several failures is in the group of each."""
        groups: dict[object, SagaGroup] = {}
        for saga in self.stuck:
            status = saga.status
            kind = classify_stuck(saga)
            function = ALL_LRAS if status.is_lra else status.function
            at_ms = status.parked_ms or status.due_ms or status.began_ms
            failures = classify_failures(status.parked, status.retrying)
            for failure in failures if status.parked or saga.failing else [FailureKind()]:
                own = [item for item in status.retrying if item.kind == failure]
                first_ms = min((item.since_ms for item in own), default=at_ms)
                last_ms = max((item.last_ms for item in own), default=at_ms)
                if not (status.parked or saga.is_unowned or status.is_lra):
                    kind = f"failing {failure.operation}"
                key = (kind, function, failure)
                if (group := groups.get(key)) is None:
                    group = groups[key] = SagaGroup(kind, function, failure, first_ms, last_ms)
                group.first_ms = min(group.first_ms, first_ms)
                group.last_ms = max(group.last_ms, last_ms)
                group.sagas.append(saga)
        return sorted(groups.values(), key=lambda group: group.first_ms)


async def survey_sagas(
    coordinator: Coordinator,
    monitor: SagaMonitor,
    alive: Mapping[MemberId, Heartbeat],
    outbox: OutboxContents | None = None,
) -> SagaSurvey:
    """Refresh `monitor` from the log of an open coordinator; raises `LogUnavailable`."""
    engine = coordinator._require_engine()
    threshold = FailureThreshold.from_settings(coordinator.settings)
    reader = SagaReader(with_payload_codec(engine.log, engine.payloads), alive)

    async def read_listed(run: SagaRun) -> Timeline:
        if run.entries or is_lra(run.start) or is_encoded(run.start.body):
            return await reader.line(run)
        return read_timeline([])  # saves a request for each saga of a backlog

    async def read(run: SagaRun) -> SagaStatus:
        return await read_status(run, read_listed, is_lra=is_lra(run.start))

    def keeps_failing(status: SagaStatus) -> bool:
        is_retried = status.owner in alive and not status.parked
        return is_retried and bool(threshold.select(status.retrying, now_ms()))

    await monitor.track(iter_unfinished(reader.journal), read, now_ms(), keeps_failing)
    at_ms = now_ms()
    overdue_after = coordinator.settings.overdue_after
    monitor.workers.update(alive, at_ms, overdue_after)
    monitor.note_ended_children(at_ms)
    statuses = monitor.statuses
    stuck = find_stuck(statuses, threshold, monitor.workers, at_ms)
    outbox = outbox or OutboxContents()
    waiting, stuck_rows = survey_rows(outbox.rows, statuses, monitor.workers, at_ms)
    if waiting:
        statuses = sorted([*statuses, *waiting], key=lambda status: status.run)
        stuck = sorted([*stuck, *stuck_rows], key=lambda saga: saga.status.run)
    due = measure_sagas(statuses, alive, at_ms, overdue_after, is_outbox_capped=outbox.capped)
    due += [DueWork("saga_outbox", name, problem=why) for name, why in outbox.problems.items()]
    census = take_census(statuses, stuck, at_ms, alive=alive)
    return SagaSurvey(census, stuck, statuses, due, outbox)


async def list_locks_by_run(coordinator: Coordinator) -> dict[str, list[str]]:
    """Return the names of the locks that sagas hold, by run; raises `LogUnavailable`."""
    engine = coordinator._require_engine()
    names: dict[str, list[str]] = {}
    for lock in await list_held_locks(engine.log, engine.members):
        if lock.run:
            names.setdefault(lock.run, []).append(lock.name)
    return names


def classify_stuck(saga: StuckSaga) -> str:
    """Return the kind under which a stuck saga is listed."""
    if saga.status.outbox:
        return HELD_ROW if saga.status.parked else WAITING_ROW
    if saga.status.parked:
        return "failed compensation" if saga.status.is_compensating else "parked saga"
    if saga.is_unowned:
        return "not picked up" if saga.status.is_queued else "no worker"
    return "failing callback" if saga.status.is_lra else f"failing {saga.failing[0].operation}"


def explain_stuck(saga: StuckSaga) -> str:
    """Return why a saga is stuck. An exception's message follows the first colon, if any."""
    if saga.status.parked:
        return saga.status.parked
    if saga.status.outbox:
        what = "its start" if saga.status.is_queued else "an event"
        return f"{what} waits in the saga outbox of {saga.status.outbox}, and it has no worker"
    if saga.is_unowned and saga.status.is_queued:
        service = f" of service {saga.status.service}" if saga.status.service else ""
        return f"it is enqueued, and no worker{service} takes function {saga.status.function}"
    if saga.is_unowned:
        return "work is due, and no live process runs it"
    first = saga.failing[0]
    return f"{first.summary}, last: {first.error}" if first.error else first.summary
