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
    LockNotTaken,
    SagaCompensated,
    StepFailed,
    TransactionError,
)
from syncpoint.saga.carried import Kept, make_again, take_apart, text_of
from syncpoint.saga.model import Cause, StepFailure
from syncpoint.saga.values import VALUE_BYTES_MAX

INDEFINITE = (TimeoutError, ConnectionError, TransactionError)
"""Exceptions that leave it unknown whether a step took effect.

Two subclasses are definite: `SagaCompensated`, which is final for its saga id, and `LockTimeout`.
"""

_decoder = msgspec.json.Decoder(Kept)


class Declared:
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
        data = msgspec.json.encode(take_apart(error))
        if len(data) <= VALUE_BYTES_MAX and isinstance(self.decode(data), type(error)):
            return data
        text = msgspec.Raw(msgspec.json.encode(text_of(error)))
        return msgspec.json.encode(Kept(type(error).__name__, [text], {}))

    def decode(self, data: bytes) -> Exception:
        """Reconstruct an exception with its class, arguments and attributes.

        Return `StepFailed` instead if the class is no longer declared or reconstruction fails.
        """
        payload = _decoder.decode(data)
        kind = next((cls for cls in _family(self.classes) if cls.__name__ == payload.error), None)
        try:
            if kind is not None:
                return make_again(kind, payload)
        except Exception:  # the exception's own code may raise
            pass
        return StepFailed(payload.error, payload.text)


def _is_indefinite(kind: type[Exception]) -> bool:
    if issubclass(kind, SagaCompensated | LockNotTaken):
        return False
    return any(
        issubclass(indefinite, kind) or issubclass(kind, indefinite) for indefinite in INDEFINITE
    )


def read_declared(data: bytes) -> str:
    """Format an encoded declared error as name and message, without needing its class."""
    payload = _decoder.decode(data)
    return ": ".join([payload.error, *([payload.text] if payload.args else [])])


def failure_of(error: BaseException) -> StepFailure:
    """Convert an undeclared exception to its journal form."""
    error = _alone(error)
    return StepFailure(type(error).__name__, text_of(error))


def cause_of(error: BaseException, declaring: Iterable[tuple[str, Declared]]) -> Cause:
    """Convert a saga function's exception to a compensation cause.

    `declaring` holds the names and codecs of the steps that have raised declared errors in this
    run.
    """
    error = _alone(error)
    if isinstance(error, StepFailed):
        return Cause(error.error, error.message)
    for step, declared in declaring:
        if isinstance(error, declared.classes):
            return Cause(type(error).__name__, text_of(error), step, declared.encode(error))
    return Cause(type(error).__name__, text_of(error))


def _alone(error: BaseException) -> BaseException:
    """Unwrap exception groups with a single member, as `TaskGroup` raises when one task fails."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def _family(classes: Sequence[type[Exception]]) -> Iterator[type[Exception]]:
    for cls in classes:
        yield cls
        yield from _family(cls.__subclasses__())
