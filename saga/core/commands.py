"""The commands that a saga function issues, and the responses that it receives.

In one *activation* the function runs until all its tasks wait, and issues a sequence of commands.
It then receives exactly one response, which starts the next activation. Responses come in journal
order. Each carries its time in milliseconds since the epoch, which is the function's only clock.
The first activation starts at the time in the run's id.
"""

from __future__ import annotations

import msgspec

from .model import (
    CancellationRaised,
    CompensationCause,
    DeclaredError,
    EventRejected,
    EventValidated,
    ProgressReported,
    SentEventId,
    StepAbandoned,
    StepFailure,
    StepId,
    StepPolicy,
    StepResult,
)

# Commands.


class StepCommand(msgspec.Struct, frozen=True, gc=False):
    """Run a step. The response is a `StepOutcome` or `StepRejected`."""

    step: StepId
    name: str
    arguments: bytes
    kind: StepPolicy
    missing_await: str = ""
    """Describes an earlier call without `await`, if any. The step may not start in that case."""
    context: bytes = b""
    """The value for `StepStarted.context`. It is not compared at replay."""


class TimerCommand(msgspec.Struct, frozen=True, gc=False):
    """Respond with `TimerElapsed` `seconds` after the start time of this activation."""

    sleep: StepId
    seconds: float
    kind: str = "sleep"


class EventCommand(msgspec.Struct, frozen=True, gc=False):
    """Wait for the named event, whose value has this schema. The response is `EventDelivered`."""

    event: StepId
    name: str
    schema: bytes = b""


class VersionCommand(msgspec.Struct, frozen=True, gc=False):
    """Choose a code version. `VersionResponse` is delivered before any other response."""

    key: StepId
    name: str
    newest: int


class AbandonCommand(msgspec.Struct, frozen=True, gc=False):
    """No task waits for this step, timer or event any longer.

    A step responds with `StepAbandoned` once it is undone. A pivot or retriable step defers the
    cancellation and responds normally; see `StepEnded`. A timer or event gets no response.
    """

    key: StepId


class RecordCommand(msgspec.Struct, frozen=True, gc=False):
    """Record an event that a replay does not compare. There is no response."""

    event: ProgressReported | EventRejected | EventValidated | CancellationRaised


SagaCommand = (
    StepCommand | TimerCommand | EventCommand | VersionCommand | AbandonCommand | RecordCommand
)


# Responses, in addition to `StepOutcome`.


class TimerElapsed(msgspec.Struct, frozen=True, gc=False):
    """A timer has fired. If `is_early`, the function's clock does not advance to its due time."""

    is_early: bool = False


class EventDelivered(msgspec.Struct, frozen=True, gc=False):
    """An event with its recorded value.

    Attributes:
        awaited_schema: The schema that the journal has for the wait.
        outcome: The result of validating the value, if an earlier run did that.
    """

    sent: SentEventId
    value: bytes
    awaited_schema: bytes = b""
    outcome: EventValidated | EventRejected | None = None


class VersionResponse(msgspec.Struct, frozen=True, gc=False):
    number: int


class StepRejected(msgspec.Struct, frozen=True, gc=False):
    """The step may not start here; the function gets a `ConfigurationError` with this text."""

    reason: str


CommandResponse = (
    StepResult
    | DeclaredError
    | StepFailure
    | StepAbandoned
    | TimerElapsed
    | EventDelivered
    | VersionResponse
    | StepRejected
)


# Outcomes of the saga function.


class FunctionReturned(msgspec.Struct, frozen=True, gc=False):
    value: bytes


class FunctionRaised(msgspec.Struct, frozen=True, gc=False):
    """The saga function ended with an exception.

    Attributes:
        parks: Park the saga instead of compensating it.
        is_undeclared: The exception is probably a bug; see `is_undeclared`.
        place: The source locations of its traceback.
    """

    cause: CompensationCause
    parks: bool = False
    is_undeclared: bool = False
    place: str = ""


FunctionOutcome = FunctionReturned | FunctionRaised
