"""Classify the failures of sagas, and decide when an operation keeps failing. No clock or I/O.

Listings, metrics and alerts use this to group sagas by cause, and to point out those that need an
operator. Causes include an *undeclared* error, which the step does not list in `errors`, and the
reason for which a saga is *parked* (stopped until an operator acts). The classification does not
affect retries. The callbacks of long running actions (LRAs) are classified like steps.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

import msgspec

from syncpoint.coordinator.config import Settings

from .command_limits import LIMIT_REACHED, VALUE_TOO_LARGE
from .model import MARKED_AS_FAILED, THREAD_WAIT, DeclaredError, StepFailure
from .state import SagaJournalState

_DEFAULTS = Settings()

THREAD_STILL_RUNNING = "thread still running"
"""The `error` of an operation that waits for a thread. It need not have failed before."""


class FailureKind(msgspec.Struct, frozen=True):
    """What the sagas that fail in the same way have in common. It holds no message or id.

    `error` is an exception's class, or a reason for parking such as `changed function`. `step` is
    a step's name or an LRA participant's host. It and `operation` are empty if no step is at fault.
    """

    step: str = ""
    error: str = ""
    operation: str = ""


class FailingOperation(msgspec.Struct, frozen=True):
    """A step, compensation or LRA callback that has failed and has not ended.

    `step` is the step's id or the participant's number, and `name` its name or URL; both are empty
    if the journal is encoded. `operation` is step, compensation or the type of a callback. `error`
    is the last failure, and `since_ms` and `last_ms` are the times of the first and the last.
    `is_exact` is false for a callback: not every repeat is recorded, so `attempts` is a minimum.
    """

    step: str
    name: str
    operation: str
    attempts: int
    error: str
    since_ms: int
    last_ms: int
    is_exact: bool = True

    @property
    def kind(self) -> FailureKind:
        """The failure without its message, and without a URL's path, which may hold an id."""
        name = self.name if self.is_exact else self.name.partition("//")[2].partition("/")[0]
        return FailureKind(name, self.error.partition(": ")[0], str(self.operation))

    @property
    def summary(self) -> str:
        """The operation and its failure count, such as "step charge failed 30 times"."""
        subjects = {"step": "step", "compensation": "the compensation of"}
        subject = subjects.get(self.operation, f"the {self.operation} callback to")
        count = "once" if self.attempts == 1 else f"{self.attempts:,} times"
        label = f"{subject} {self.name}" if self.name else f"a {self.operation}"
        if self.error == THREAD_STILL_RUNNING:
            return f"{label} waits for {THREAD_WAIT}"
        return f"{label} failed {count if self.is_exact else f'at least {count}'}"


UNREADABLE = "unreadable journal"
_PARKED_BY = {
    "its journal cannot be read": UNREADABLE,
    "the saga function has changed": "changed function",
    r"\d+ processes died": "process crashes",
    LIMIT_REACHED: "limit reached",
    VALUE_TOO_LARGE: "value too large",
    "child saga ": "blocked child saga",
    "[^:]* was enqueued with invalid arguments": "invalid arguments",
    r"[^:]*saga function raised ([^\s:]+)": r"\1",
}


def classify_failures(parked: str, retrying: Sequence[FailingOperation]) -> list[FailureKind]:
    """Return the distinct ways in which a saga fails; steps may fail concurrently."""
    for pattern, error in _PARKED_BY.items():
        if match := re.match(pattern, parked):
            return [FailureKind(error=match.expand(error))]
    kinds = list(dict.fromkeys(operation.kind for operation in retrying))
    return [FailureKind(error="other reason")] if parked and not kinds else kinds


def find_undoing_failure(state: SagaJournalState) -> FailureKind | None:
    """Return the step's undeclared error that made the saga compensate, if one did.

    An error that the saga function handled, or replaced with its own, is not the cause.
    """
    cause = state.cause
    if cause is None or cause.value:
        return None
    raised = StepFailure(cause.error, cause.message)
    # The journal has no members of a group, which is how concurrent failures end a `TaskGroup`.
    is_group = cause.error == ExceptionGroup.__name__
    for step in reversed(state.steps.values()):
        failure = step.outcome
        if is_group and isinstance(failure, DeclaredError):
            break
        if not isinstance(failure, StepFailure) or failure.error == MARKED_AS_FAILED:
            continue
        if is_group or failure == raised:
            return FailureKind(step.started.name, failure.error, "step")
    return None


class FailureThreshold(msgspec.Struct, frozen=True):
    """The number of failed attempts, or their duration, at which an operation keeps failing."""

    attempts: int = _DEFAULTS.failing_attempts
    seconds: float = _DEFAULTS.failing_after

    @classmethod
    def from_settings(cls, settings: Settings) -> FailureThreshold:
        """Return the threshold that `failing_attempts` and `failing_after` set."""
        return cls(settings.failing_attempts, settings.failing_after)

    def is_reached(self, operation: FailingOperation, now_ms: int) -> bool:
        """Return whether the operation keeps failing.

        The duration ends at the last failure, so a long attempt after one failure does not count.
        """
        is_ongoing = not operation.is_exact or operation.error == THREAD_STILL_RUNNING
        until_ms = now_ms if is_ongoing else operation.last_ms
        seconds = (until_ms - operation.since_ms) / 1000
        return operation.attempts >= self.attempts or seconds >= self.seconds

    def select(self, operations: Iterable[FailingOperation], now_ms: int) -> list[FailingOperation]:
        """Return the operations that keep failing."""
        return [operation for operation in operations if self.is_reached(operation, now_ms)]
