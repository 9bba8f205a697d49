"""Find a saga's *blocker*: the child or deeper descendant that it waits for, or that failed it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.log.journal import SagaRun
from syncpoint.coordinator.passwords import SecretMasker
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.sanitize import escape_text
from syncpoint.saga.core.model import SagaState
from syncpoint.saga.core.status import QUEUED, SagaStatus
from syncpoint.saga.core.timeline import Timeline
from syncpoint.saga.journal.monitor import create_status
from syncpoint.saga.journal.relatives import get_parent_link
from syncpoint.saga.journal.store import BACKLOG_DUE_TIMES
from syncpoint.saga.journal.workers import WorkerDirectory, find_missing_steps

from .saga_labels import apply_labels, label_function, label_steps
from .saga_summary import (
    SagaExplainer,
    SagaSummary,
    describe_held_events,
    explain_missing_steps,
    find_commit_wait,
    find_last_failure,
    list_held_events,
    name_operation,
)

if TYPE_CHECKING:
    from .sagas import SagaReader

_SEVERITIES = ("ok", "warning", "error")


class BlockerSearch:
    """One depth-first search for a blocker, which reads at most `limit` descendants."""

    def __init__(self, reader: SagaReader, limit: int) -> None:
        self._reader = reader
        self._remaining = limit
        self._now_ms = now_ms()
        self._workers = WorkerDirectory()
        self._workers.update(reader.alive, self._now_ms, overdue_after=0)

    async def find(
        self, parent_run: str, awaited: Sequence[str], failed: Sequence[str] = ()
    ) -> Blocker | None:
        """Return the most severe blocker at or below these children. Raises `LogUnavailable`."""
        found = []
        for saga in dict.fromkeys([*failed, *awaited]):
            if not self._remaining:
                break
            self._remaining -= 1
            run = await self._reader.journal.find_saga(saga)
            if run is None or saga not in (awaited if run.ended_ms is None else failed):
                continue
            link = get_parent_link(run)
            if link and link.run == parent_run and (blocker := await self._inspect(run)):
                found.append(blocker)
        return max(found, key=_rank, default=None)

    async def _inspect(self, run: SagaRun) -> Blocker | None:
        try:
            line, _, masker = await self._reader.read_detailed(run)
        except (ValueError, ProtocolError) as error:
            return self._describe(run, Timeline(parked=f"its journal cannot be read: {error}"))
        if line.state is SagaState.COMPLETED:
            return None
        own = self._describe(run, line)
        below = await self.find(run.start.run, list_awaited(line), list_failed(line))
        if below is None:
            return own
        below = below.mask(masker)
        if below.has_ended and not own.has_ended:  # only this one can still be acted on
            return replace(own, error=below.error, traceback=below.traceback, place=below.place)
        return replace(below, via=[own.label, *below.via]) if _rank(below) >= _rank(own) else own

    def _describe(self, run: SagaRun, line: Timeline) -> Blocker:
        status = create_status(run).with_timeline(line)
        if status.classify(self._now_ms, self._reader.alive) == QUEUED:
            # If the end of a child woke it, its journal does not show that it is due.
            status = replace(status, due_ms=status.began_ms)
        label = label_function(status.function, status.service)
        summary = SagaExplainer(
            line=line, began_ms=status.began_ms, now_ms=self._now_ms, owner_alive=True
        ).summarize()
        severity = summary.severity
        advice = summary.next if line.parked or line.retrying else ""
        action = "resume" if line.parked else "retry" if line.retrying else ""
        if line.ended_ms is not None:
            condition = "was terminated" if line.terminated else "failed"
            severity = "warning"
        elif self._workers.is_unowned(status, self._now_ms):
            condition = "has no worker"
            severity = "warning"
            service = f" of {status.service}" if status.service else ""
            advice = f"Start a worker{service} that has the function {status.function}."
            steps = (step.name for step in line.steps)
            alive = self._reader.alive
            if missing := find_missing_steps(alive, status.service, status.function, steps):
                advice = explain_missing_steps(missing)
            action = ""
        else:
            condition = self._describe_activity(status, line)
        operation, error, traceback = _find_error(line)
        return Blocker(
            saga=status.saga,
            label=label,
            function=status.function,
            service=status.service,
            condition=condition,
            severity=severity,
            next=advice,
            action=action,
            has_ended=line.ended_ms is not None,
            place=f"{apply_labels(operation, label_steps(line.steps))} of {label}"
            if operation
            else label,
            error=error,
            traceback=traceback,
        )

    def _describe_activity(self, status: SagaStatus, line: Timeline) -> str:
        if line.parked:
            return "is parked"
        if (waiting := find_commit_wait(line)) is not None:
            return f"waits for {waiting[1].awaited_limit}"
        if line.retrying:
            error = line.retrying[0].kind.error
            return f"is failing with {error}" if error else "is failing"
        if status.awaits_limit or status.stored_due_ms in BACKLOG_DUE_TIMES:
            return "waits for a limit"
        activity = status.classify(self._now_ms, self._reader.alive)
        if activity == QUEUED:
            return "waits for a free worker"
        if line.awaits:
            waits = f"waits for the event {' or '.join(line.awaits)}"
            held = list_held_events(line)
            return f"{waits} but {describe_held_events(held)}" if held else waits
        return f"is {activity}"


class Blocker(msgspec.Struct, frozen=True, kw_only=True):
    """The descendant that a saga waits for or, if it `has_ended`, that made a step of it fail.

    `label` is its function and service, and `via` has those of the sagas in between. `condition` is
    a phrase such as `has no worker`. `severity` and `next` are as in a saga's summary. `action` is
    resume or retry if that can help. `error` and `traceback` are from the step or saga in `place`.
    """

    saga: str
    label: str
    function: str
    service: str
    condition: str
    severity: str
    next: str
    action: str
    has_ended: bool
    place: str
    error: str
    traceback: str
    via: list[str] = []

    def describe(self) -> str:
        """Return a phrase such as `reserve in stock, which has no worker`."""
        via = f" (called by {self.via[-1]})" if self.via else ""
        return f"{self.label}{via}, which {self.condition}"

    @property
    def unescaped(self) -> dict[str, str]:
        """A label that restores the line breaks of `error`, which ancestors' errors escape."""
        return {escape_text(self.error): self.error} if "\n" in self.error else {}

    def is_named_in(self, message: str) -> bool:
        """Return whether an ancestor's error only passes on this saga's failure."""
        return self.has_ended and f"saga {self.saga} " in message

    def explain(self, parent: SagaSummary) -> SagaSummary:
        """Return the waiting saga's summary, in which a problem of its own comes first."""
        if self.has_ended:
            return parent
        status = f"It waits for {self.describe()}."
        if parent.severity != "ok":
            severity = max(parent.severity, self.severity, key=_SEVERITIES.index)
            return SagaSummary(f"{parent.status} {status}", parent.next, severity)
        return SagaSummary(status, self.next or "It continues when that saga ends.", self.severity)

    def mask(self, masker: SecretMasker) -> Blocker:
        """Hide an ancestor's secrets, which the descendant may have received as plain values."""
        mask = masker.mask_message
        return replace(self, error=mask(self.error), traceback=mask(self.traceback))


def list_awaited(line: Timeline) -> list[str]:
    """Return the ids of the children that a saga may be waiting for, each step's latest first."""
    if line.ended_ms is not None:
        return []
    running = [step for step in line.steps if (step.compensation or step).ended_ms is None]
    return [*line.awaited_children, *(saga for step in running for saga in reversed(step.children))]


def list_failed(line: Timeline) -> list[str]:
    """Return the ids of the children of the steps that are failing, or that stopped the saga."""
    retrying = {operation.step for operation in line.retrying}
    steps = [step for step in line.steps if step.step in retrying]
    steps = steps or [step for step in line.steps if _is_cause(step.error, line)]
    return [saga for step in reversed(steps) for saga in reversed(step.children)]


def _is_cause(error: str, line: Timeline) -> bool:
    """Return whether a step's error stopped the saga, rather than being handled by its function."""
    name = error.partition(": ")[0]
    return bool(name) and name in f"{line.cause} {line.parked}"


def _find_error(line: Timeline) -> tuple[str, str, str]:
    """Return the operation at fault, if there is one, with the error and its traceback."""
    if failed := find_last_failure(line):
        work = failed[1]
        if work.ended_ms is None:
            return name_operation(*failed), work.failures[-1].error, work.traceback
    for step in reversed(line.steps):
        if _is_cause(step.error, line):
            return name_operation(step, step), step.error, step.traceback or line.traceback
    return "", line.parked or line.cause, line.traceback


def _rank(blocker: Blocker) -> tuple[int, bool]:
    return _SEVERITIES.index(blocker.severity), not blocker.has_ended
