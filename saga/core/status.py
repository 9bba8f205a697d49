"""The compact state of an unfinished saga that monitoring keeps. No clock or I/O.

`journal.monitor` keeps one for each saga or long running action (LRA) that it tracks, so that it
need not read an unchanged journal again.
"""

from __future__ import annotations

from collections.abc import Container
from enum import StrEnum

import msgspec

from .failing import FailingOperation
from .model import OperationKind, SagaState, names_limit
from .timeline import DeliveryState, Timeline

UNOWNED_AFTER_MS = 60_000
"""How long work may be due without a live process. A takeover needs only seconds."""


class SagaActivity(StrEnum):
    """The activity of an unfinished saga. A waiting one is enqueued, sleeps or awaits something."""

    RUNNING = "running"
    WAITING = "waiting"
    COMPENSATING = "compensating"
    PARKED = "parked"


QUEUED = "queued"
SLEEPING = "sleeping"
ACTIVITIES = (QUEUED, SagaActivity.RUNNING.value, SLEEPING)
"""The results of `SagaStatus.classify` that no state filter selects."""


def classify_due_time(stored_due_ms: int, now_ms: int) -> str:
    """Return the activity of a saga that has a due time in the log, unless it is parked."""
    return QUEUED if stored_due_ms <= now_ms else SLEEPING


class OpenOperation(msgspec.Struct, frozen=True):
    """A step or compensation in progress."""

    name: str
    operation: str
    began_ms: int


class SagaStatus(msgspec.Struct, frozen=True, kw_only=True):
    """An unfinished saga or LRA, without its arguments and results.

    Attributes:
        due_ms: The time from which it needs a worker; None if only an event or an operator can
            continue it.
        operations: The operations in progress, except for steps that wait for a child saga.
        children: For each of those steps, the ids of its child sagas.
        retrying: The operations that have failed and have not ended.
        service: The name of its service, if that has one.
        is_queued: It is enqueued, and no worker has picked it up.
        is_unloaded: Its owner gave it up, and its journal has not changed since.
        awaits_limit: An operation waits for a limit in its owner's memory.
        stored_due_ms: Its due time in the log, or 0.
        parent_run: The run of the saga that called it and waits for it.
        outbox: If this stands for a row of a saga outbox, the participant that has the row.
    """

    saga: str
    run: str
    function: str
    began_ms: int
    is_lra: bool = False
    service: str = ""
    is_queued: bool = False
    is_unloaded: bool = False
    awaits_limit: bool = False
    activity: SagaActivity = SagaActivity.RUNNING
    owner: str = ""
    parked: str = ""
    parked_ms: int | None = None
    is_compensating: bool = False
    due_ms: int | None = None
    operations: tuple[OpenOperation, ...] = ()
    children: tuple[list[str], ...] = ()
    retrying: tuple[FailingOperation, ...] = ()
    stored_due_ms: int = 0
    parent_run: str = ""
    outbox: str = ""

    def classify(self, now_ms: int, alive: Container[str]) -> str:
        """Return queued, sleeping, running, compensating or parked.

        The backlog of a limit is queued too, although no further worker would shorten it.
        """
        if self.stored_due_ms and not self.parked:
            return classify_due_time(self.stored_due_ms, now_ms)
        if self.queued_since(now_ms, alive) is not None:
            return QUEUED
        if self.activity is not SagaActivity.WAITING:
            return self.activity.value
        if self.is_lra:  # its client does the work
            return SagaActivity.RUNNING.value
        return SLEEPING

    def queued_since(self, now_ms: int, alive: Container[str]) -> int | None:
        """Return since when the saga has waited for a worker, or None if it has or needs none."""
        if self.due_ms is None or self.is_lra or self.owner in alive:
            return None
        return self.due_ms if self.due_ms <= now_ms else None

    def with_timeline(self, timeline: Timeline) -> SagaStatus:
        """Return the status of this saga according to its timeline."""
        operations, children = _list_operations(timeline)
        is_compensating = timeline.state is not SagaState.RUNNING
        is_idle = bool(timeline.awaits or timeline.until_ms is not None or timeline.is_idle)
        is_waiting = not operations and bool(is_idle or children or self.is_lra)
        changed_ms = find_unanswered_transition_ms(timeline) or _last_change_ms(timeline)
        due_ms: int | None = max(self.began_ms, changed_ms)
        if timeline.parked:
            activity = SagaActivity.PARKED
            due_ms = None
            operations = []
        elif timeline.queued_ms is not None:
            activity = SagaActivity.WAITING
            due_ms = max(timeline.queued_ms, self.began_ms)
        elif is_compensating:
            activity = SagaActivity.COMPENSATING
        elif is_waiting and not timeline.retrying:
            activity = SagaActivity.WAITING
            due_ms = find_wakeup_ms(timeline)
        else:
            activity = SagaActivity.RUNNING
        return msgspec.structs.replace(
            self,
            activity=activity,
            is_queued=timeline.queued_ms is not None,
            is_unloaded=timeline.unloaded,
            awaits_limit=_awaits_limit(timeline),
            owner=timeline.owner,
            parked=timeline.parked,
            parked_ms=timeline.parked_ms if timeline.parked else None,
            is_compensating=is_compensating,
            due_ms=due_ms,
            operations=tuple(operations),
            children=tuple(children),
            retrying=tuple(timeline.retrying),
        )


def _list_operations(timeline: Timeline) -> tuple[list[OpenOperation], list[list[str]]]:
    """Return the operations in progress, and the child sagas of each step that waits for some."""
    operations = []
    children = []
    for step in timeline.steps:
        if step.ended_ms is None and step.children:
            children.append(step.children)
        elif step.ended_ms is None:
            operations.append(OpenOperation(step.name, OperationKind.STEP, step.began_ms))
        elif step.compensation is not None and step.compensation.ended_ms is None:
            began_ms = step.compensation.began_ms
            operations.append(OpenOperation(step.name, OperationKind.COMPENSATION, began_ms))
    return operations, children


def _last_change_ms(timeline: Timeline) -> int:
    times = [operation.last_ms for operation in timeline.retrying]
    for step in timeline.steps:
        for work in filter(None, (step, step.compensation)):
            times.append(work.ended_ms or work.began_ms)
    return max(times, default=0)


def find_unanswered_transition_ms(timeline: Timeline) -> int | None:
    """Return when the saga last woke or changed its state, unless an operation has followed."""
    at_ms = max(timeline.state_ms or 0, timeline.woken_ms or 0)
    return at_ms if at_ms > _last_change_ms(timeline) else None


def find_wakeup_ms(timeline: Timeline) -> int | None:
    """Return the earliest time of the next timer, an awaited event and a new cancellation."""
    times = [
        event.at_ms
        for event in timeline.events
        if event.state == DeliveryState.WAITING and event.name in timeline.awaits
    ]
    changed_ms = _last_change_ms(timeline)
    times += (
        said.at_ms for said in timeline.said if said.what == "cancel" and said.at_ms >= changed_ms
    )
    return min(filter(None, (*times, timeline.until_ms)), default=None)


def _awaits_limit(timeline: Timeline) -> bool:
    limits = ((step.compensation or step).awaited_limit for step in timeline.steps)
    return any(map(names_limit, limits))
