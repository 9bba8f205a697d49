"""Turn recorded step outcomes and events into the values and exceptions of a saga function."""

from __future__ import annotations

from typing import Any

from syncpoint.coordinator.errors import ConfigurationError, ProtocolError, StepFailed

from ..core.events import CommandResponse, EventDelivered, StepRejected
from ..core.model import DeclaredError, EventValidated, StepFailure, StepId, StepPolicy, StepResult
from ..serialization.event_values import EventType
from ..serialization.exceptions import DeclaredErrorCodec
from ..serialization.signature import RecordedFunction
from ..serialization.values import RecordedByNewerCode


class ResponseDecoder:
    """Decodes the responses of one execution, and keeps what its outcome depends on.

    Attributes:
        seen_values: The stored values whose secrets an exception's message could quote.
        error_codecs: The codec of each step that has raised a declared error.
        newer_code_error: The error for a value that only newer code can decode.
        unrecorded_use: Describes the first use of a declared error's part that the journal lacks.
    """

    def __init__(self, arguments: bytes) -> None:
        self.seen_values = [arguments]
        self.error_codecs: dict[str, DeclaredErrorCodec] = {}
        self.newer_code_error: RecordedByNewerCode | None = None
        self.unrecorded_use = ""

    def decode_step(self, step: RecordedStep, key: StepId, response: CommandResponse) -> Any:
        """Return a step's result, or raise its error."""
        match response:
            case StepResult(value):
                self.seen_values.append(value)
                try:
                    return step.result_codec.decode(value)
                except RecordedByNewerCode as error:
                    self.newer_code_error = error
                    raise
            case DeclaredError(value):
                self.error_codecs[step.name] = step.error_codec
                raise step.error_codec.decode(value, self.report_unrecorded)
            case StepFailure(error, message):
                raise StepFailed(error, message)
            case StepRejected(reason):
                raise ConfigurationError(reason)
            case other:
                raise ProtocolError(f"{key} was answered {other}")

    def decode_event(
        self, delivered: EventDelivered, expected: EventType
    ) -> tuple[Any, bytes | None]:
        """Return an event's value, and its validated form if that has yet to be recorded."""
        if isinstance(delivered.outcome, EventValidated):
            self.seen_values.append(delivered.outcome.value)
            return expected.codec.decode(delivered.outcome.value), None
        value, validated = expected.read(delivered.value, delivered.awaited_schema)
        self.seen_values.append(validated or delivered.value)
        return value, validated

    def report_unrecorded(self, reason: str) -> None:
        """Keep the first reason that is not empty as `unrecorded_use`."""
        self.unrecorded_use = self.unrecorded_use or reason


class RecordedStep(RecordedFunction):
    """A step, with the options that the replay of a call to it needs."""

    policy: StepPolicy
    error_codec: DeclaredErrorCodec
