"""Explain a saga's timeline in sentences: its present state, and what happens next."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from syncpoint.coordinator.runtime.commands import complete_commands, suggest_worker
from syncpoint.coordinator.time_format import format_moment, format_span
from syncpoint.saga.core.marks import PAST_PIVOT_NEXT_STEP
from syncpoint.saga.core.model import LOCK_STEP, THREAD_WAIT, SagaState, is_commit_wait
from syncpoint.saga.core.park_advice import FUNCTION_NEXT_STEP, FUNCTION_RAISED, STEP_NEXT_STEP
from syncpoint.saga.core.protocol import RAISED_PAST_PIVOT
from syncpoint.saga.core.status import (
    UNOWNED_AFTER_MS,
    find_unanswered_transition_ms,
    find_wakeup_ms,
)
from syncpoint.saga.core.timeline import (
    DeliveryState,
    StepLine,
    Timeline,
    WaitKind,
    WaitLine,
    Work,
    WorkState,
)
from syncpoint.saga.journal.workers import format_declaration

from ..lra.rules import MAX_BACKOFF

MAX_NAMES = 3


class SagaSummary(msgspec.Struct, frozen=True):
    """What a saga is doing, in `status`, and what happens `next`; that is empty once it has ended.

    `severity` is ok, warning (it is failing or no process runs it) or error (it needs an operator).
    """

    status: str = ""
    next: str = ""
    severity: str = "ok"


class SagaExplainer(msgspec.Struct, frozen=True, kw_only=True):
    """Builds the `SagaSummary` of a detailed timeline at the time `now_ms`.

    The sentences name steps and exception classes, but hold no values or exception messages, so
    every role may read them.
    """

    line: Timeline
    began_ms: int
    now_ms: int
    owner_alive: bool
    service: str = ""
    is_lra: bool = False
    missing_steps: Sequence[str] = ()

    def summarize(self) -> SagaSummary:
        """Return the summary."""
        line = self.line
        if line.ended_ms is not None:
            return self._explain_end(line.ended_ms)
        if line.parked:
            return self._explain_parked()
        if line.queued_ms is not None:
            return self._explain_queued(line.queued_ms)
        if line.encoded:
            return SagaSummary(
                f"It is {line.state.lower()}. Its payloads are encoded, so its steps are unknown.",
                "Set payload_codec here to see them.",
            )
        summary = self._explain_work()
        if (
            self.owner_alive
            or (self.is_lra and not line.owner)
            or not line.needs_owner(self.now_ms)
        ):
            return summary
        if not self.is_lra:
            summary = SagaSummary(self._explain_without_worker(summary.status))
        if self.missing_steps:
            return SagaSummary(summary.status, explain_missing_steps(self.missing_steps), "warning")
        process = f"a process of service {self.service}" if self.service else "one of its processes"
        process = "a daemon" if self.is_lra else process
        next_step = f"No process is running it: it continues only when {process} takes it over."
        if not self.is_lra:
            next_step += f" Start one, or a worker with {suggest_worker()}."
        return SagaSummary(summary.status, next_step, "warning")

    def _explain_without_worker(self, status: str) -> str:
        """Add a cancellation to `status`, and replace it if the saga has become due since."""
        line = self.line
        is_idle = line.awaits or line.until_ms is not None
        due_ms = find_wakeup_ms(line) if is_idle else find_unanswered_transition_ms(line)
        if due_ms is not None and due_ms <= self.now_ms:
            status = f"It has been waiting for a worker since {self._at(due_ms)}."
        for said in line.said:
            if said.what == "cancel":
                return f"Its cancellation was requested at {self._at(said.at_ms)}. {status}"
        return status

    def _at(self, at_ms: int) -> str:
        return format_moment(at_ms, self.now_ms)

    def _explain_end(self, ended_ms: int) -> SagaSummary:
        line = self.line
        when = f"at {self._at(ended_ms)}, after {format_span(ended_ms - self.began_ms)}"
        if line.terminated:
            status = f"An operator terminated it {when}. The effects of its steps may remain."
            return SagaSummary(status, severity="warning")
        if line.state is SagaState.COMPLETED:
            return SagaSummary(f"It completed {when}.")
        if line.state is SagaState.COMPENSATED:
            return SagaSummary(f"It did not complete, and was compensated {when}.")
        names = [
            step.name
            for step, work in iter_operations(line)
            if work.state == WorkState.SKIPPED or (self.is_lra and work.state == WorkState.FAILED)
        ]
        effects = f"The effects of {_join(names)}" if names else "Some of its effects"
        status = f"It ended {when}. {effects} may remain."
        if not line.skipped_cleanup:
            return SagaSummary(status, severity="warning")
        return SagaSummary(
            f"{status} Its cancellation skipped {_join(line.skipped_cleanup)}, which its function "
            "calls in `finally` or `except`.",
            "Do that work by hand, and move it into a compensation.",
            "warning",
        )

    def _explain_queued(self, due_ms: int) -> SagaSummary:
        if due_ms > self.now_ms:
            return SagaSummary("It is enqueued.", f"A worker starts it at {self._at(due_ms)}.")
        status = f"It has been waiting for a worker since {self._at(due_ms)}."
        if self.now_ms - due_ms <= UNOWNED_AFTER_MS:
            return SagaSummary(status, "It starts when a worker that has its function is free.")
        next_step = (
            "Either all workers are busy, or none has its function and service: check both names, "
            f"and start a worker with {suggest_worker()}."
        )
        return SagaSummary(status, next_step, "warning")

    def _explain_parked(self) -> SagaSummary:
        line = self.line
        names = [
            step.name for step, work in iter_operations(line) if work.state == WorkState.PARKED
        ]
        since = "" if line.parked_ms is None else f" at {self._at(line.parked_ms)}"
        cause = ""
        if steps := [step.name for step in line.steps if step.state == WorkState.PARKED]:
            status = f"It stopped{since}, because {_join(steps)} ran out of attempts."
            return SagaSummary(status, STEP_NEXT_STEP, "error")
        if names:
            cause = f", because the compensation of {_join(names)} is parked"
        elif line.parked.startswith(RAISED_PAST_PIVOT):
            if line.traceback:
                cause = ", because its function raised an exception after the point of no return"
            return SagaSummary(f"It stopped{since}{cause}.", PAST_PIVOT_NEXT_STEP, "error")
        elif line.parked.startswith(FUNCTION_RAISED):
            status = f"It stopped{since}, because its function raised an undeclared exception."
            return SagaSummary(status, FUNCTION_NEXT_STEP, "error")
        return SagaSummary(
            f"It stopped{since}{cause}.", "It does not continue until an operator acts.", "error"
        )

    def _explain_work(self) -> SagaSummary:
        line = self.line
        if (waiting := find_commit_wait(line)) is not None:
            step, work = waiting
            return SagaSummary(
                f"{_capitalize(name_operation(step, work))} waits for {work.awaited_limit}.",
                complete_commands(
                    "It continues when that commit ends. If this lasts, run `syncpoint show` with "
                    "the transaction's id."
                ),
                "warning",
            )
        running = [pair for pair in iter_operations(line) if pair[1].ended_ms is None]
        for step, work in running:
            if work.awaited_limit == THREAD_WAIT:
                return SagaSummary(
                    f"{_capitalize(name_operation(step, work))} waits for {THREAD_WAIT}.",
                    "A timeout or a cancellation cannot stop a thread. The saga continues when it "
                    "ends. If it hangs, restart the process that owns the saga.",
                    "warning",
                )
        failing = [pair for pair in running if pair[1].failures]
        if running and not failing and all(work.awaited_limit for _, work in running):
            names = _join([work.awaited_limit for _, work in running])
            subject = _capitalize(name_operation(*running[0], is_lra=False))
            status = f"{subject} waits for the limit {names}."
            return SagaSummary(status, "It continues after the calls that were waiting before it.")
        if failing:
            step, work = min(failing, key=lambda pair: pair[1].failures[0].at_ms)
            return self._explain_failures(step, work, len(failing) - 1)
        waits = [wait for wait in line.waits if wait.ended_ms is None]
        if running:
            return self._explain_running(running)
        if waits:
            return self._explain_waits(waits)
        if self.is_lra and line.state is SagaState.RUNNING:
            return SagaSummary(
                f"It has been active since {self._at(self.began_ms)}.",
                "It ends when its client closes or cancels it, or at its time limit if it has one.",
            )
        if line.steps:
            return SagaSummary("It is between two steps.", "It continues by itself.")
        status = f"It started at {self._at(self.began_ms)}, and no step has begun yet."
        return SagaSummary(status, "It continues by itself.")

    def _explain_failures(self, step: StepLine, work: Work, others: int) -> SagaSummary:
        count = len(work.failures)
        since = self._at(work.failures[0].at_ms)
        subject = _capitalize(name_operation(step, work, is_lra=self.is_lra))
        verb = "is" if others == 1 else "are"
        also = f" {others:,} more {verb} failing." if others else ""
        if self.is_lra:  # its journal does not record each call
            return SagaSummary(
                f"{subject} has not been confirmed since {since}.{also}",
                f"The participant is called again at least every {MAX_BACKOFF:g} s.",
                "warning",
            )
        times = f"{count:,} times since" if count > 1 else "once, at"
        error = work.failures[-1].error.partition(":")[0]
        status = f"{subject} has failed {times} {since}, last with {error}.{also}"
        if work.next_retry_ms is None:
            is_unknown = work.failures[-1].retry_ms is None
            retry = "The time of the next attempt is not recorded." if is_unknown else ""
            return SagaSummary(status, retry or "It is not attempted again.", "warning")
        verb = "starts" if work.next_retry_ms > self.now_ms else "was due"
        retry = f"Attempt {count + 1:,} {verb} at {self._at(work.next_retry_ms)}."
        return SagaSummary(status, f"{retry} {self._explain_limit(step, work)}".strip(), "warning")

    def _explain_limit(self, step: StepLine, work: Work) -> str:
        if work.max_attempts:
            end = "it is not retried" if work is step else "it waits for an operator"
            limit = f"After {work.max_attempts:,} failed attempts {end}; outages do not count."
            return limit if work.max_attempts > 1 else ""
        if work is step and step.pivot:
            return (
                "This is the pivot, the saga's point of no return, so it is retried until its "
                "outcome is known or an operator acts."
            )
        return "It is retried until it succeeds or an operator acts."

    def _explain_running(self, running: Sequence[tuple[StepLine, Work]]) -> SagaSummary:
        step, work = running[0]
        since = self._at(work.began_ms)
        if len(running) > 1:
            kind = "steps" if work is step else "compensations"
            names = _join([step.name for step, _ in running])
            status = f"{len(running):,} {kind} are running, the first since {since}: {names}."
            return SagaSummary(status, "It continues when they end.")
        if work is step and step.name == LOCK_STEP:
            wait: Any = step.arguments.get("wait") if isinstance(step.arguments, dict) else None
            until = f", or at {self._at(work.began_ms + round(wait * 1000))}" if wait else ""
            status = f"It has been waiting for a lock since {since}."
            return SagaSummary(status, f"It continues when the holder releases it{until}.")
        subject = _capitalize(name_operation(step, work, is_lra=self.is_lra))
        has_children = work is step and step.children
        children = f", and has started child saga {_join(step.children)}" if has_children else ""
        status = f"{subject} has been running since {since}{children}."
        return SagaSummary(status, "The saga continues when that ends.")

    def _explain_waits(self, waits: Sequence[WaitLine]) -> SagaSummary:
        first = waits[0]
        since = self._at(first.began_ms)
        names = _join([wait.name for wait in waits if wait.kind == first.kind], "or")
        until = "" if first.until_ms is None else f"at {self._at(first.until_ms)}"
        if first.kind == WaitKind.EVENT:
            limit = f", or {until}" if until else ", however long that takes"
            return SagaSummary(
                f"It has been waiting for the event {names} since {since}.",
                f"It continues when the event is sent{limit}.",
            )
        if first.kind == WaitKind.CHILD:
            return SagaSummary(
                f"It has been waiting for its child saga {names} to end since {since}.",
                "Then its own steps are compensated.",
            )
        return SagaSummary(f"It has been sleeping since {since}.", f"It wakes {until}.")


def explain_missing_steps(steps: Sequence[str]) -> str:
    """Return the advice for a saga whose service runs without these recorded steps."""
    names = [
        f"the declaration {decorator}"
        if (decorator := format_declaration(step))
        else f"step {step}"
        for step in steps
    ]
    return (
        f"Its service is running, but lacks {_join(names)}. Deploy code that still has the old "
        "name, and the saga continues."
    )


def list_held_events(timeline: Timeline) -> list[str]:
    """Return the names of the unreceived events of a saga that waits for events of other names."""
    waits = (wait for wait in timeline.waits if wait.ended_ms is None)
    awaited = {*timeline.awaits, *(wait.name for wait in waits if wait.kind == WaitKind.EVENT)}
    held = {event.name for event in timeline.events if event.state == DeliveryState.WAITING}
    return sorted(held) if awaited and held.isdisjoint(awaited) else []


def describe_held_events(names: Sequence[str]) -> str:
    """Return a phrase such as `holds the event "payed"`. The quotes reveal stray spaces."""
    quoted = [f'"{name}"' for name in names]
    return f"holds the event{'s' * (len(names) > 1)} {_join(quoted)}"


def iter_operations(timeline: Timeline) -> Iterator[tuple[StepLine, Work]]:
    """Yield each step with itself, and then with its compensation if it has one."""
    for step in timeline.steps:
        yield step, step
        if step.compensation is not None:
            yield step, step.compensation


def find_commit_wait(timeline: Timeline) -> tuple[StepLine, Work] | None:
    """Return the first operation that waits for the rows of a commit."""
    running = (pair for pair in iter_operations(timeline) if pair[1].ended_ms is None)
    return next((pair for pair in running if is_commit_wait(pair[1].awaited_limit)), None)


def find_last_failure(timeline: Timeline) -> tuple[StepLine, Work] | None:
    """Return the operation that failed last, preferring one that has not ended."""
    failed = [(step, work) for step, work in iter_operations(timeline) if work.failures]
    return max(
        reversed(failed),
        key=lambda pair: (pair[1].ended_ms is None, pair[1].failures[-1].at_ms),
        default=None,
    )


def name_operation(step: StepLine, work: Work, *, is_lra: bool = False) -> str:
    """Return a noun phrase for a step or its compensation, such as `step charge`."""
    if work is not step:
        return f"the compensation of {step.name}"
    return f"the completion of {step.name}" if is_lra else f"step {step.name}"


def _capitalize(text: str) -> str:
    return text[:1].upper() + text[1:]


def _join(names: Sequence[str], conjunction: str = "and") -> str:
    unique = list(dict.fromkeys(names))
    if len(unique) > MAX_NAMES:
        unique[MAX_NAMES:] = [f"{len(unique) - MAX_NAMES:,} more"]
    return f" {conjunction} ".join(filter(None, (", ".join(unique[:-1]), *unique[-1:])))
