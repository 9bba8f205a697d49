"""Encode exceptions for the journal, and decode them.

A step's declared errors are reconstructed as their own class, even in another process, because the
step lists the classes. For any other exception the journal stores the class name and the message,
and no class is looked up by that name.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from syncpoint.coordinator.errors import (
    ConfigurationError,
    LockTimeout,
    SagaCompensated,
    StepFailed,
    TransactionError,
)
from syncpoint.saga.carried import ExceptionPayload, from_payload, safe_str, to_payload
from syncpoint.saga.model import CompensationCause, StepFailure
from syncpoint.saga.values import MAX_VALUE_BYTES

INDEFINITE_ERRORS = (TimeoutError, ConnectionError, TransactionError)
"""Exceptions that leave it unknown whether a step took effect.

Two subclasses are definite: `SagaCompensated`, which is final for its saga id, and `LockTimeout`.
"""

_decoder = msgspec.json.Decoder(ExceptionPayload)


class DeclaredErrorCodec:
    """Codec for the exceptions that one step declares in `errors`."""

    def __init__(self, classes: Iterable[type[Exception]], step: str) -> None:
        """Raise `ConfigurationError` for a class that leaves the step's effect unknown."""
        self.classes = tuple(classes)
        for cls in self.classes:
            if not (isinstance(cls, type) and issubclass(cls, Exception)):
                raise ConfigurationError(f"errors of {step}: {cls!r} is not an exception class")
            if _is_indefinite(cls):
                raise ConfigurationError(
                    f"errors of {step}: after {cls.__name__} it is not known whether the step "
                    "happened, perhaps at an earlier attempt. Declare exceptions that say that it "
                    "did not; after any other the step is compensated"
                )

    def encode(self, error: Exception) -> bytes:
        """Encode an exception; only its message if it is too large or cannot be reconstructed."""
        data = msgspec.json.encode(to_payload(error))
        if len(data) <= MAX_VALUE_BYTES and isinstance(self.decode(data), type(error)):
            return data
        text = msgspec.Raw(msgspec.json.encode(safe_str(error)))
        return msgspec.json.encode(ExceptionPayload(type(error).__name__, [text], {}))

    def decode(self, data: bytes) -> Exception:
        """Reconstruct an exception with its class, arguments and attributes.

        Return `StepFailed` instead if the class is no longer declared or reconstruction fails.
        """
        payload = _decoder.decode(data)
        kind = next(
            (cls for cls in _with_subclasses(self.classes) if cls.__name__ == payload.error), None
        )
        try:
            if kind is not None:
                return from_payload(kind, payload)
        except Exception:  # the exception's own code may raise
            pass
        return StepFailed(payload.error, payload.text)


def _is_indefinite(kind: type[Exception]) -> bool:
    if issubclass(kind, SagaCompensated | LockTimeout):
        return False
    return any(
        issubclass(indefinite, kind) or issubclass(kind, indefinite)
        for indefinite in INDEFINITE_ERRORS
    )


def format_declared_error(data: bytes) -> str:
    """Format an encoded declared error as name and message, without needing its class."""
    payload = _decoder.decode(data)
    return ": ".join([payload.error, *([payload.text] if payload.args else [])])


def to_step_failure(error: BaseException) -> StepFailure:
    """Convert an undeclared exception to its journal form."""
    error = _unwrap_group(error)
    return StepFailure(type(error).__name__, safe_str(error))


def to_cause(
    error: BaseException, declaring: Iterable[tuple[str, DeclaredErrorCodec]]
) -> CompensationCause:
    """Convert a saga function's exception to a compensation cause.

    `declaring` holds the names and codecs of the steps that have raised declared errors in this
    run.
    """
    error = _unwrap_group(error)
    if isinstance(error, StepFailed):
        return CompensationCause(error.error, error.message)
    for step, declared in declaring:
        if isinstance(error, declared.classes):
            return CompensationCause(
                type(error).__name__, safe_str(error), step, declared.encode(error)
            )
    return CompensationCause(type(error).__name__, safe_str(error))


def _unwrap_group(error: BaseException) -> BaseException:
    """Unwrap exception groups with a single member, as `TaskGroup` raises when one task fails."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def _with_subclasses(classes: Sequence[type[Exception]]) -> Iterator[type[Exception]]:
    for cls in classes:
        yield cls
        yield from _with_subclasses(cls.__subclasses__())
