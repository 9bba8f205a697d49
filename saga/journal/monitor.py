"""Track the unfinished sagas of a log, and count them for metrics and the dashboard.

The monitor also finds the *stuck* sagas: those that are parked (stopped until an operator acts),
keep failing, or have work due and no live process.

To limit the load on the log, it reads a journal again only if that has changed. The journal of an
*unloaded* saga, which waits in the log without an owner, is not read until the saga is due.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterable, Sequence
from contextlib import suppress

import msgspec

from syncpoint.coordinator.engine.statistics.stats import (
    FunctionCensus,
    LabelLimiter,
    SagaCensus,
    StepCensus,
)
from syncpoint.coordinator.errors import LogUnavailable, TransactionError
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import RunId, TransactionId, id_time_ms

from ..core.failing import FailingOperation, FailureThreshold
from ..core.model import CHILD_STEP_PREFIX, REMOTE_ID_SEPARATOR, ParentLink
from ..core.status import SagaActivity, SagaStatus
from ..core.timeline import Timeline
from .codec import is_lra
from .retention import read_start_record
from .store import (
    BACKLOG_DUE_TIMES,
    DUE_AT_EVENT,
    PARKED_DUE_TIMES,
    WOKEN_AHEAD,
    note_enqueued,
)
from .workers import WorkerDirectory

RUN_PAGE_SIZE = 500
MAX_CONCURRENT_READS = 20
MAX_REREADS = 500
"""The journals of sagas that are known to keep failing which one refresh reads again."""

StatusReader = Callable[[SagaRun], Awaitable[SagaStatus]]


class StuckSaga(msgspec.Struct, frozen=True):
    """A saga or LRA that is parked, keeps failing, or has work due and no live process."""

    status: SagaStatus
    failing: Sequence[FailingOperation]
    is_unowned: bool


def classify_activity(run: SagaRun, timeline: Timeline, now_ms: int, alive: Container[str]) -> str:
    """Return `SagaStatus.classify` for a run, or an empty string if it has ended."""
    if timeline.ended_ms or run.ended_ms:
        return ""
    status = create_status(run, is_lra=is_lra(run.start)).with_timeline(timeline)
    return status.classify(now_ms, alive)


async def read_or_park(run: SagaRun, read: Callable[[SagaRun], Awaitable[Timeline]]) -> Timeline:
    """Read a run's timeline. An unreadable journal counts as parked; raises `LogUnavailable`."""
    try:
        return await read(run)
    except LogUnavailable:
        raise
    except (ValueError, TransactionError) as error:
        return Timeline(parked=f"its journal cannot be read: {error}")


async def read_status(
    run: SagaRun, read_timeline: Callable[[SagaRun], Awaitable[Timeline]], *, is_lra: bool = False
) -> SagaStatus:
    """Read a run's status; raises `LogUnavailable`."""
    timeline = note_enqueued(await read_or_park(run, read_timeline), run)
    waiting = create_status(run, is_lra=is_lra)
    status = waiting.with_timeline(timeline)
    if run.due_ms not in BACKLOG_DUE_TIMES:
        return status
    # Its step is not running yet. An encoded journal does not show when it reached the step.
    due_ms = None if timeline.encoded else status.due_ms
    return msgspec.structs.replace(waiting, due_ms=due_ms, is_unloaded=True)


def create_status(run: SagaRun, *, is_lra: bool = False) -> SagaStatus:
    """Return the status of a waiting run, which needs no journal."""
    start = run.start
    service = parent = None
    with suppress(ValueError):  # reported when its journal is read
        record = read_start_record(start)
        service = record.service
        parent = record.parent
    return SagaStatus(
        saga=start.saga,
        run=start.run,
        function=start.definition,
        began_ms=id_time_ms(TransactionId(start.run)),
        is_lra=is_lra,
        service=service.name if service else "",
        activity=SagaActivity.WAITING,
        stored_due_ms=run.due_ms,
        parent_run=_get_parent_run(run, parent),
    )


def _get_parent_run(run: SagaRun, link: ParentLink | None) -> str:
    # A compensation's remote call is detached, since nothing cancels it, but its parent waits.
    is_awaited = f"/compensation{REMOTE_ID_SEPARATOR}" in run.start.saga
    if link is not None:
        return "" if link.detached and not is_awaited else link.run
    # Without the payload codec, only a generated id shows the parent.
    if is_awaited:
        return run.start.saga.partition("/")[0]
    parent, is_child, _ = run.start.saga.partition(f"/{CHILD_STEP_PREFIX}")
    return parent if is_child else ""


def _note_wakeup(status: SagaStatus, run: SagaRun, now_ms: int) -> SagaStatus:
    """Take an unloaded saga's due time from the log, since its journal may not show one."""
    if not status.is_unloaded or status.parked or not 0 < run.due_ms <= now_ms:
        return status
    if run.due_ms > WOKEN_AHEAD:
        return msgspec.structs.replace(status, due_ms=run.due_ms)
    return _make_due(status, now_ms)  # the other values are not times


def _make_due(status: SagaStatus, now_ms: int) -> SagaStatus:
    """Count a saga's wait from now, unless an earlier time is known."""
    return msgspec.structs.replace(status, due_ms=min(status.due_ms or now_ms, now_ms))


class SagaMonitor:
    """Keeps the status of unfinished sagas, re-reading only the journals that have changed."""

    def __init__(self) -> None:
        self._cache: dict[RunId, tuple[int, SagaStatus]] = {}
        """Each status with the number of entries that were read for it, or -1."""
        self._reread_after = ""
        self.workers = WorkerDirectory()

    @property
    def statuses(self) -> list[SagaStatus]:
        """The unfinished sagas at the latest refresh, oldest first."""
        return [status for _, status in self._cache.values()]

    @property
    def versions(self) -> frozenset[tuple[RunId, int]]:
        """The unfinished runs, each with the length of its journal."""
        return frozenset((run, entries) for run, (entries, _) in self._cache.items())

    @property
    def running(self) -> Counter[str]:
        """The number of sagas that are not parked, by owner."""
        return Counter(status.owner for status in self.statuses if not status.parked)

    async def track(
        self,
        pages: AsyncIterator[Sequence[SagaRun]],
        read: StatusReader,
        now_ms: int,
        keeps_failing: Callable[[SagaStatus], bool] = lambda status: False,
    ) -> None:
        """Keep the status of exactly these runs. Raises `LogUnavailable`.

        The journal of an unloaded saga is not read until it is due. Each retry changes a journal,
        so the sagas for which `keeps_failing` holds are read in turns.
        """
        cache: dict[RunId, tuple[int, SagaStatus]] = {}
        failing: list[SagaRun] = []
        backlogs: set[tuple[int, str]] = set()

        async def update(runs: Sequence[SagaRun]) -> None:
            for first in range(0, len(runs), MAX_CONCURRENT_READS):
                batch = runs[first : first + MAX_CONCURRENT_READS]
                for run, status in zip(batch, await asyncio.gather(*map(read, batch)), strict=True):
                    cache[run.start.run] = run.entries, _note_wakeup(status, run, now_ms)

        async for page in pages:
            changed: list[SagaRun] = []
            for run in page:
                if run.due_ms in BACKLOG_DUE_TIMES:
                    backlog = run.due_ms, run.start.definition
                    if backlog in backlogs:  # its first saga gives its age
                        cache[run.start.run] = -1, create_status(run)
                        continue
                    backlogs.add(backlog)
                known = self._cache.get(run.start.run) or (-1, create_status(run))
                if known[1].stored_due_ms != run.due_ms:  # it can change without an entry
                    entries = -1 if run.due_ms in BACKLOG_DUE_TIMES else known[0]
                    known = entries, msgspec.structs.replace(known[1], stored_due_ms=run.due_ms)
                cache[run.start.run] = known
                is_waiting = run.entries and now_ms < run.due_ms <= DUE_AT_EVENT
                is_asleep = is_waiting and run.due_ms not in PARKED_DUE_TIMES
                # A saga gets its due time after its last entry, and may have been read in between.
                if known[0] == run.entries and not (is_asleep and known[1].is_unloaded):
                    cache[run.start.run] = known[0], _note_wakeup(known[1], run, now_ms)
                    continue
                if not is_asleep:
                    (failing if keeps_failing(known[1]) else changed).append(run)
                elif known[0] >= 0:
                    cache[run.start.run] = -1, create_status(run)
            await update(changed)
        failing.sort(key=lambda run: run.start.run <= self._reread_after)
        await update(turn := failing[:MAX_REREADS])
        self._cache = cache
        self._reread_after = turn[-1].start.run if turn else ""

    def note_ended_children(self, now_ms: int) -> None:
        """Make the parents of ended children due. All unfinished sagas must have been tracked."""
        unfinished = {status.saga for status in self.statuses}
        for run, (entries, status) in self._cache.items():
            is_free = not status.parked and status.owner not in self.workers.alive
            if is_free and any(map(unfinished.isdisjoint, status.children)):
                self._cache[run] = entries, _make_due(status, now_ms)


async def iter_unfinished(journal: Journal) -> AsyncIterator[Sequence[SagaRun]]:
    """Yield the unfinished runs in pages, oldest first."""
    after = None
    while True:
        page = await journal.sagas(after, RUN_PAGE_SIZE, unended_only=True)
        yield page.runs
        if (after := page.after) is None:
            return


def find_stuck(
    statuses: Sequence[SagaStatus],
    threshold: FailureThreshold,
    workers: WorkerDirectory,
    now_ms: int,
) -> list[StuckSaga]:
    """Return the sagas that will not end without an operator's help."""
    stuck = []
    for status in statuses:
        failing = threshold.select(status.retrying, now_ms) if status.retrying else []
        is_unowned = workers.is_unowned(status, now_ms)
        if status.parked or failing or is_unowned:
            stuck.append(StuckSaga(status, failing, is_unowned))
    return stuck


class UnloadedCount(msgspec.Struct):
    """The number of unloaded sagas of a function, and the start time of the oldest."""

    function: str
    activity: SagaActivity
    began_ms: int
    sagas: int = 0


async def count_unloaded(
    pages: AsyncIterator[Sequence[SagaRun]], activity: SagaActivity
) -> list[UnloadedCount]:
    """Count runs by function, without reading their journals or keeping them in memory."""
    counts: dict[str, UnloadedCount] = {}
    async for page in pages:
        for run in page:
            name = run.start.definition
            began_ms = id_time_ms(TransactionId(run.start.run))
            count = counts.setdefault(name, UnloadedCount(name, activity, began_ms))
            count.sagas += 1
            count.began_ms = min(count.began_ms, began_ms)
    return list(counts.values())


def take_census(
    statuses: Iterable[SagaStatus],
    stuck: Iterable[StuckSaga],
    now_ms: int,
    functions: Iterable[str] = (),
    unloaded: Iterable[UnloadedCount] = (),
    *,
    alive: Container[str] = (),
) -> SagaCensus:
    """Count sagas by function and step. `functions` are listed even if they have no sagas."""
    census = SagaCensus(now_ms)
    labels = LabelLimiter()
    lras = census.lras

    def get_function(name: str) -> FunctionCensus:
        label = labels.function(name)
        if label not in census.functions:
            census.functions[label] = FunctionCensus()
        return census.functions[label]

    def get_step(function: str, name: str, operation: str) -> StepCensus:
        label = labels.function(function)
        return census.steps.setdefault((label, labels.step(label, name), operation), StepCensus())

    def add(counts: FunctionCensus, activity: SagaActivity, began_ms: int, sagas: int) -> None:
        counts.counts[activity] += sagas
        oldest = counts.oldest_seconds.get(activity, 0.0)
        counts.oldest_seconds[activity] = max(oldest, (now_ms - began_ms) / 1000)

    for item in stuck:  # first, so that their names get the labels
        status = item.status
        counts = lras if status.is_lra else get_function(status.function)
        counts.unowned += item.is_unowned
        if item.failing and not status.parked:
            counts.failing += 1
            for failing in () if status.is_lra else item.failing:
                get_step(status.function, failing.name, failing.operation).failing += 1
    for group in unloaded:
        add(get_function(group.function), group.activity, group.began_ms, group.sagas)
    for status in statuses:
        counts = lras if status.is_lra else get_function(status.function)
        add(counts, status.activity, status.began_ms, 1)
        counts.activities[status.classify(now_ms, alive)] += 1
        if status.is_lra:
            continue
        for operation in status.operations:
            step = get_step(status.function, operation.name, operation.operation)
            step.oldest_seconds = max(step.oldest_seconds, (now_ms - operation.began_ms) / 1000)
        for failing in status.retrying:
            step = get_step(status.function, failing.name, failing.operation)
            step.failed_attempts = max(step.failed_attempts, failing.attempts)
    for name in functions:
        get_function(name)
    return census
