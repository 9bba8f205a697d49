"""Encode exceptions for the journal, and decode them.

A step's declared errors are reconstructed as their own class, even in another process, because the
step lists the classes. For any other exception the journal stores the class name and the message,
and no class is looked up by that name.

A declared exception's arguments and attributes are stored too. They are decoded by the annotations
of the exception's class and its `__init__`; plain values need none. Of any other value only the
text is stored, and using it raises an error that explains this.
"""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, auto
from types import MemberDescriptorType
from typing import Any, NoReturn, TypeGuard, get_type_hints
from uuid import UUID

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.errors import (
    ConfigurationError,
    LockTimeout,
    SagaCompensated,
    StepFailed,
    TransactionError,
)
from syncpoint.coordinator.sanitize import get_error_message
from syncpoint.coordinator.values.plain import read_model, write_model

from .values import MAX_VALUE_BYTES

MAX_TEXT_CHARACTERS = 2000

_BUILTIN_TYPES = {
    cls.__name__: cls
    for cls in (
        *(str, int, float, bool, bytes, list, dict, tuple, set, frozenset),
        *(Decimal, UUID, datetime, date, time, timedelta),
    )
}
_TEXT_ONLY = "text"


class ExceptionPayload(msgspec.Struct, omit_defaults=True):
    """The stored form of a declared exception.

    Attributes:
        error: The name of its class.
        kinds: For each part that its annotation would not restore, the name of a built-in type or
            `_TEXT_ONLY`. The keys are attribute names, and "0", "1", ... for arguments.
        cause: The `__cause__` of a `SagaCompensated`.
        step: In a cause, a step or saga that declares its class.
    """

    error: str
    args: list[msgspec.Raw]
    fields: dict[str, msgspec.Raw]
    kinds: dict[str, str] = {}
    cause: ExceptionPayload | None = None
    step: str = ""

    @property
    def text(self) -> str:
        return ", ".join(str(msgspec.json.decode(argument)) for argument in self.args)


class UnrecordedValue:
    """Placeholder for a value that could not be recorded. It prints like the original."""

    def __init__(self, text: str, subject: str) -> None:
        self._text = text
        self._reason = (
            f"{subject} was {text:.80}, of which only the text was recorded: annotate it in the "
            "__init__ of the exception, with a class that its module knows, or carry plain values"
        )

    def __repr__(self) -> str:
        return self._text

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(object.__getattribute__(self, "_reason"))


def to_payload(error: Exception) -> ExceptionPayload:
    """Convert an exception to its stored form."""
    annotations = _annotations(type(error))
    kinds: dict[str, str] = {}

    def recorded(name: str, value: object) -> msgspec.Raw:
        data, kind = _encode_part(value, annotations.get(name))
        if kind:
            kinds[name] = kind
        return data

    return ExceptionPayload(
        type(error).__name__,
        [recorded(str(index), part) for index, part in enumerate(error.args)],
        {name: recorded(name, part) for name, part in _attributes(error).items()},
        kinds,
    )


def from_payload(kind: type[Exception], payload: ExceptionPayload) -> Exception:
    """Reconstruct an exception of class `kind`. Errors from the class's own code propagate."""
    annotations = _annotations(kind)

    def read(name: str, subject: str, data: msgspec.Raw) -> Any:
        if payload.kinds.get(name) == _TEXT_ONLY:
            return UnrecordedValue(msgspec.json.decode(data), f"{subject} of {kind.__name__}")
        return _decode_part(data, payload.kinds.get(name, ""), annotations.get(name))

    args = [read(str(index), f"argument {index}", part) for index, part in enumerate(payload.args)]
    error = kind.__new__(kind, *args)  # __init__ may take other arguments than `args`
    attributes = {name: read(name, name, part) for name, part in payload.fields.items()}
    for name, value in {"args": tuple(args), **attributes}.items():
        member = getattr(kind, name, None)
        if isinstance(member, property) and member.fset is None:
            continue  # the class that recorded it stored what this one computes
        object.__setattr__(error, name, value)  # also works for a frozen dataclass
    return error


def safe_str(value: object) -> str:
    """Return a truncated, encodable `str(value)`, including the members of an exception group."""
    text = get_error_message(value)
    if isinstance(value, BaseExceptionGroup):
        text += ": " + "; ".join(f"{type(e).__name__}: {safe_str(e)}" for e in value.exceptions)
    text = text.encode("utf-8", "backslashreplace").decode()  # file names may contain surrogates
    return text if len(text) <= MAX_TEXT_CHARACTERS else text[: MAX_TEXT_CHARACTERS - 1] + "…"


def _encode_part(value: object, annotation: Any) -> tuple[msgspec.Raw, str]:
    """Return a value as JSON with its `ExceptionPayload.kinds` entry; empty if none is needed."""
    try:
        data = msgspec.Raw(msgspec.json.encode(value, enc_hook=write_model))
        for kind in ("", type(value).__name__):
            copy = _decode_part(data, kind, annotation)
            if type(copy) is type(value) and copy == value:
                return data, kind
    except Exception:  # the value's own code may raise
        pass
    # A string that is not valid JSON text is still restored as a string, with escapes.
    kind = "str" if isinstance(value, str) else _TEXT_ONLY
    return msgspec.Raw(msgspec.json.encode(safe_str(value))), kind


def _decode_part(data: msgspec.Raw, kind: str, annotation: Any) -> Any:
    target_type = _BUILTIN_TYPES.get(kind, Any) if kind else annotation or Any
    try:
        return msgspec.json.decode(data, type=target_type, dec_hook=read_model)
    except (TypeError, ValueError):  # for example, a string that __init__ derived from the argument
        return msgspec.json.decode(data)


def _attributes(error: Exception) -> dict[str, Any]:
    """Return an exception's attributes, including those in `__slots__`."""
    slots = [
        name
        for cls in type(error).__mro__
        for name, member in vars(cls).items()
        if isinstance(member, MemberDescriptorType) and not name.startswith("__")
    ]
    return {**{name: getattr(error, name) for name in slots if hasattr(error, name)}, **vars(error)}


def _annotations(kind: type[Exception]) -> dict[str, Any]:
    """Return the annotations of attributes and `__init__` parameters, the latter also by index."""
    # The built-in `__init__` of `Exception` takes anything.
    initializer = kind.__init__ if inspect.isfunction(kind.__init__) else None
    try:
        hints = {
            **({} if initializer is None else get_type_hints(initializer)),
            **get_type_hints(kind),
        }
        parameters = (
            [] if initializer is None else list(inspect.signature(initializer).parameters)[1:]
        )
    except Exception:  # an annotation may name what only type checkers import
        return {}
    return {**hints, **{str(index): hints.get(name) for index, name in enumerate(parameters)}}


INDEFINITE_ERRORS = (TimeoutError, ConnectionError, TransactionError)
"""Exceptions that leave it unknown whether a step took effect.

Two subclasses are definite: `SagaCompensated`, which is final for its saga id, and `LockTimeout`.
"""

_decoder = msgspec.json.Decoder(ExceptionPayload)


class ErrorKind(Enum):
    """The meaning of an exception that leaves a step or a saga function."""

    RESULT = auto()
    """It describes the work: the attempt counts, and the saga may be compensated."""
    CONDITION = auto()
    """It describes this worker or a server: the saga waits or is handed over, at no attempt."""
    CONFIGURATION = auto()
    """Only a deploy or an operator can correct it: the saga is parked."""


ERROR_KINDS = {
    ErrorKind.RESULT: (
        *("TransactionError", "TransactionAborted", "LockTimeout", "LockLost", "AlreadyDecided"),
        *("HeuristicOutcome", "IdempotencyKeyConflict", "SagaCompensated", "CompensationFailed"),
        *("SagaTerminated", "StepFailed", "NoSuchSaga", "SagaEnded", "ResultNotRecorded"),
        *("NeverAwaited", "SessionOver", "ActionRefused", "PossibleDuplicate", "ServerError"),
        *("RequestRefused", "GroupMembershipLost", "SagaPurged"),
    ),
    ErrorKind.CONDITION: (
        *("CoordinatorClosed", "EventLoopBlocked", "ResourceExhausted", "OutcomeUnknown"),
        *("RecordedByNewerCode", "StepUnavailable", "PayloadCodecError", "AuditUnavailable"),
        *("LogUnavailable", "LogFull", "RecordUnreadable", "SagaUndecided", "KeysLocked"),
        *("ReplicationUnconfirmed", "SessionRefused", "StoreRolledBack", "KafkaUnavailable"),
        *("DatabaseUnavailable", "ServerUnresponsive", "JournalUnreadable", "ReadOnlyServer"),
        *("SnapshotUnavailable", "ParticipantNotOpen", "SnapshotSourceNotOpen"),
    ),
    ErrorKind.CONFIGURATION: (
        *("ConfigurationError", "LogCreationDenied", "ProtocolError", "PositionLost"),
        *("LogSealed", "OutcomeOverwritten", "RequestUnsupported", "TransactionsUnavailable"),
    ),
}
"""Syncpoint's exceptions that can reach a step or a saga function.

They are named because this package cannot import the participants or the worker.
"""

_KIND_BY_NAME = {name: kind for kind, names in ERROR_KINDS.items() for name in names}


def classify_error(error: BaseException) -> ErrorKind:
    """Return the meaning of an exception. A group is a result if any of its members is.

    An application's exception is a result, unless it was raised `from` a condition.
    """
    if isinstance(error, BaseExceptionGroup):
        kinds = set(map(classify_error, error.exceptions))
        order = ErrorKind.RESULT, ErrorKind.CONFIGURATION, ErrorKind.CONDITION
        return next(kind for kind in order if kind in kinds)
    cause = error
    seen = {id(error)}
    while (kind := _find_kind(cause)) is None:
        if cause.__cause__ is None or id(cause := cause.__cause__) in seen:
            return ErrorKind.RESULT
        seen.add(id(cause))
    return kind if cause is error or kind is ErrorKind.CONDITION else ErrorKind.RESULT


def _find_kind(error: BaseException) -> ErrorKind | None:
    """Return the kind of the nearest base class that is in `ERROR_KINDS`, if any."""
    own = (cls for cls in type(error).__mro__ if cls.__module__.startswith("syncpoint."))
    return next(filter(None, (_KIND_BY_NAME.get(cls.__qualname__) for cls in own)), None)


class DeclaredErrorCodec:
    """Codec for the exceptions that one step or saga function declares in `errors`.

    `get_codecs` returns the codecs of all steps and sagas, for the cause of a child's failure.
    """

    def __init__(
        self,
        classes: Iterable[type[Exception]],
        step: str,
        get_codecs: Callable[[], Mapping[str, DeclaredErrorCodec]] = dict,
        *,
        is_saga: bool = False,
    ) -> None:
        """Raise `ConfigurationError` for a class that leaves a step's effect unknown."""
        self._get_codecs = get_codecs
        self.classes = tuple(classes)
        for cls in self.classes:
            if not (isinstance(cls, type) and issubclass(cls, Exception)):
                raise ConfigurationError(f"errors of {step}: {cls!r} is not an exception class")
            if not is_saga and _is_indefinite(cls):
                raise ConfigurationError(
                    f"errors of {step}: after {cls.__name__} it is not known whether the step "
                    "happened, perhaps at an earlier attempt. Declare exceptions that say that it "
                    "did not; for `except StepFailed`, give the step exhausted='compensate'"
                )

    def declares(self, error: BaseException) -> TypeGuard[Exception]:
        """Return whether the step declares this error. `ValueError` does not cover a condition."""
        return isinstance(error, self.classes) and _find_kind(error) is not ErrorKind.CONDITION

    def encode(self, error: Exception) -> bytes:
        """Encode an exception; only its message if it is too large or cannot be reconstructed."""
        payload = to_payload(error)
        candidates = [payload]
        if isinstance(error, SagaCompensated) and isinstance(error.__cause__, Exception):
            candidates.insert(0, replace(payload, cause=self._encode_cause(error.__cause__)))
        for data in map(msgspec.json.encode, candidates):
            if len(data) <= MAX_VALUE_BYTES and _has_class_of(self.decode(data), error):
                return data
        return msgspec.json.encode(_to_text_payload(type(error).__name__, safe_str(error)))

    def _encode_cause(self, error: Exception) -> ExceptionPayload:
        for step, codec in self._get_codecs().items():
            if isinstance(error, codec.classes):
                return replace(_decoder.decode(codec.encode(error)), step=step)
        cause = unwrap_group(error)
        if isinstance(cause, StepFailed):
            return _to_text_payload(cause.error, cause.message)
        return _to_text_payload(type(cause).__name__, safe_str(cause))

    def decode(self, data: bytes) -> Exception:
        """Reconstruct an exception with its class, arguments and attributes.

        Return `StepFailed` instead if the class is no longer declared or reconstruction fails.
        """
        return self._rebuild(_decoder.decode(data))

    def find_refusal(self, data: bytes) -> Exception | None:
        """Return another service's declared error, if a class of that name is declared here.

        The error may also be the cause with which a child of that service's saga failed.
        """
        payload = _decoder.decode(data)
        while not isinstance(error := self._rebuild(payload), self.classes):
            if payload.cause is None or not payload.cause.step:
                return None
            payload = payload.cause
        _fill_defaults(error)
        return error

    def _rebuild(self, payload: ExceptionPayload) -> Exception:
        kind = next(
            (cls for cls in _with_subclasses(self.classes) if cls.__name__ == payload.error), None
        )
        error: Exception = StepFailed(payload.error, payload.text)
        with suppress(Exception):  # the exception's own code may raise
            if kind is not None:
                error = from_payload(kind, payload)
            if (cause := payload.cause) is not None:
                codec = self._get_codecs().get(cause.step) or DeclaredErrorCodec((), "")
                error.__cause__ = codec._rebuild(cause)
        return error


def _fill_defaults(error: Exception) -> None:
    """Set the attributes for the optional parameters that the recorded class did not have."""
    cls: Any = type(error)
    for field in dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ():
        if callable(field.default_factory) and not hasattr(error, field.name):
            object.__setattr__(error, field.name, field.default_factory())
    initializer = type(error).__init__
    if inspect.isfunction(initializer):
        for name, parameter in inspect.signature(initializer).parameters.items():
            if parameter.default is not parameter.empty and not hasattr(error, name):
                object.__setattr__(error, name, parameter.default)


def _has_class_of(copy: Exception, error: Exception) -> bool:
    """Return whether decoding kept the class. A base class of the same name also counts."""
    has_same_name = type(copy).__name__ == type(error).__name__
    return isinstance(copy, type(error)) or (has_same_name and isinstance(error, type(copy)))


def _to_text_payload(error: str, message: str) -> ExceptionPayload:
    return ExceptionPayload(error, [msgspec.Raw(msgspec.json.encode(message))], {})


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


def is_undeclared(error: BaseException, codecs: Iterable[DeclaredErrorCodec]) -> bool:
    """Return whether a saga function's exception, or a member of its group, is probably a bug.

    A step's failure, a timeout and a cancelled task are ordinary ways for a saga to end.
    """
    declared = (cls for codec in codecs for cls in codec.classes)
    expected = (StepFailed, TimeoutError, asyncio.CancelledError, *declared)
    return BaseExceptionGroup("", [error]).split(expected)[1] is not None


def unwrap_group(error: BaseException) -> BaseException:
    """Unwrap exception groups with a single member, as `TaskGroup` raises when one task fails."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def _with_subclasses(classes: Sequence[type[Exception]]) -> Iterator[type[Exception]]:
    for cls in classes:
        yield cls
        yield from _with_subclasses(cls.__subclasses__())
