"""The fallback events that tell a worker of a release up to 0.2.0 about an operator's action.

Such a worker skips `StepMarked`. The same entry therefore also removes the saga's owner, which
stops the worker, and holds a *fallback*: an event that makes the next one carry out the action or
leave the operation alone.

Such a worker carries out `fail` and `terminate`, for which its callers get `CompensationFailed`,
and treats `retry` as `resume`. It parks (suspends) the saga for a newer worker after `succeed` on a
step, or a mark on a transactional or barrier compensation. A mark interrupts its parallel steps.
"""

from __future__ import annotations

import msgspec

from syncpoint.coordinator.model import MemberId

from ..serialization.exceptions import ExceptionPayload
from .model import (
    MARKED_AS_FAILED,
    AttemptFailed,
    CompensationEnded,
    CompensationSkipped,
    DeclaredError,
    JournalEvent,
    OperationKind,
    OwnerChanged,
    SagaParked,
    StepId,
    StepMode,
    VersionChosen,
)
from .state import StepState

NO_OWNER = OwnerChanged(MemberId(""))
NEEDS_NEWER_RELEASE = "an operator marked a step: only a release after 0.2.0 can continue"
PARKING_FALLBACK = VersionChosen(StepId("operator's mark"), NEEDS_NEWER_RELEASE, 0)
"""A version check that no saga function makes, so an older worker's replay parks the saga."""


def is_parking_fallback(event: JournalEvent) -> bool:
    """Return whether an event is `PARKING_FALLBACK`, which a replay must skip."""
    return isinstance(event, VersionChosen) and event.key == PARKING_FALLBACK.key


def build_failure_fallback(step: StepState, by: str, reason: str) -> AttemptFailed:
    """Return the event that makes an older worker fail a step."""
    # Every release ends a step with a declared error, and raises `StepFailed` for an unknown one.
    text = msgspec.Raw(msgspec.json.encode(f"{by}: {reason}"))
    error = DeclaredError(msgspec.json.encode(ExceptionPayload(MARKED_AS_FAILED, [text], {})))
    return AttemptFailed(step.id, OperationKind.STEP, error, counts=False)


def build_compensation_fallback(
    step: StepState, result: bytes | None, by: str, reason: str
) -> JournalEvent:
    """Return the event that keeps an older worker from calling a compensation again.

    `result` is None if the operator gave the compensation up.
    """
    if step.mode is not StepMode.PLAIN:  # a worker must fence it first
        return SagaParked(NEEDS_NEWER_RELEASE, step.id)
    if result is None:
        return CompensationSkipped(step.id, by, reason)
    return CompensationEnded(step.id)
