"""Encode `send(json=...)` and decode `value_type`, as plain JSON without an envelope. No I/O.

Pydantic is imported only for a type that uses it. JSON has no non-finite numbers, and both
libraries would write null, so these become strings, as in the JSON mapping of Protocol Buffers.
"""

from __future__ import annotations

import dataclasses
import math
import re
import sys
from collections.abc import Callable, Mapping
from datetime import date
from decimal import Decimal
from functools import partial
from typing import Any

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, add_advice
from syncpoint.coordinator.values import plain
from syncpoint.coordinator.values.errors import UnloadedAttribute
from syncpoint.coordinator.values.hints import (
    UnionMember,
    describe,
    field_annotations,
    reachable_classes,
)
from syncpoint.coordinator.values.records import is_pydantic
from syncpoint.coordinator.values.unloaded import encode_loaded

from .json_decimals import quote_long_decimals, reject_rounded
from .json_parts import RecordingIterator, record_iterators
from .json_subclasses import dump_as, find_omissions

_NON_FINITE = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}
_STRING_FOR_FLOAT = re.compile(r"Expected `[^`]*float[^`]*`, got `str`")
_REJECTION_ATTRIBUTE = "_syncpoint_rejected_value"
_SUPPORTED = "a dict, a list, a dataclass, or a Pydantic or msgspec model"


@dataclasses.dataclass(frozen=True)
class RejectedValue:
    """A value that could not be encoded. Validating its record raises, and fails the send."""

    reason: str
    cause: Exception | None = None


class _UnsupportedType(TypeError):
    """An encoding error whose message quotes no data."""


class _OmittedFields(TypeError):
    """A model that would be sent without some of its fields. The message quotes no data."""


def encode_json(json: object, value: object) -> bytes | RejectedValue:
    """Return a record's value for the arguments `json` and `value`."""
    if value is not None:
        return RejectedValue("a record has both value and json: give only one of them")
    try:
        return msgspec.json.encode(_to_builtins(json))
    except (UnloadedAttribute, _OmittedFields) as error:
        return RejectedValue(f"json cannot be encoded: {error}", error)
    except Exception as error:  # a model's serializer may raise anything
        reason = str(error) if isinstance(error, _UnsupportedType) else type(error).__name__
        return RejectedValue(
            f"json cannot be encoded ({reason}): give {_SUPPORTED}, with serializable contents",
            error,
        )


def _to_builtins(value: object) -> object:
    if value is None or type(value) in (str, int, bool):
        return value
    if isinstance(value, float):
        number = float(value)
        return number if math.isfinite(number) else _NON_FINITE[str(number)]
    if isinstance(value, dict | frozendict):
        return {key: _to_builtins(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_builtins(item) for item in value]
    return encode_loaded(value, _convert_object)


def _convert_object(value: object) -> object:
    if is_pydantic(type(value)):  # msgspec would ignore the aliases of a Pydantic dataclass
        return _to_builtins(_dump_model(value))
    return _to_builtins(msgspec.to_builtins(value, enc_hook=_convert_unsupported))


def _convert_unsupported(value: object) -> object:
    """Convert models, and the subclasses that msgspec rejects, such as freezegun's datetime."""
    if is_pydantic(type(value)):
        return _dump_model(value)
    if isinstance(value, date):
        return re.sub(r"\+00:00$", "Z", value.isoformat())
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, getattr(sys.modules.get("django.utils.functional"), "Promise", ())):
        return str.__str__(str(value))  # a lazy translation, as in Django's own encoder
    raise _UnsupportedType(f"unsupported type {type(value).__name__}")


def _dump_model(value: object) -> object:
    recordings: list[RecordingIterator] = []
    record_iterators(value, recordings)
    dumped = dump_as(type(value), value)
    if omission := next(find_omissions(value, dumped), None):
        raise _OmittedFields(
            f"{omission}: annotate the field with SerializeAsAny[...] to send everything, or give "
            "an instance of the declared class"
        )
    for item in (item for recording in recordings for item in recording.items):
        if is_pydantic(type(item)):  # the search for expired attributes could not reach it before
            encode_loaded(item, partial(dump_as, type(item)))
    return dumped


def create_deserializer(value_type: object) -> Callable[[bytes | None], object]:
    """Return a function that validates a record's value, and treats a tombstone as null."""
    try:
        decode = _create_decoder(value_type)
    except (TypeError, NameError, RuntimeError) as error:
        raise ConfigurationError(
            f"value_type {value_type!r} cannot be read from JSON ({error}): give the type of "
            f"{_SUPPORTED}, or use value_deserializer"
        ) from error
    name = value_type.__name__ if isinstance(value_type, type) else str(value_type)
    classes = reachable_classes(value_type)
    rounds_decimals = Decimal in classes and any(map(is_pydantic, classes))

    def deserialize(data: bytes | None) -> object:
        rounded: set[Decimal] = set()
        if data and rounds_decimals:
            data, rounded = quote_long_decimals(data, value_type)
        try:
            value = decode(b"null" if data is None else data)
            reject_rounded(value, rounded)
            return value
        except ValueError as error:
            reason = plain.explain(error)
        advice = summary = f"the record's value is not a valid {name}"  # a reason can quote it
        if data is None:
            reason = f"it is a tombstone. To receive those as None, use value_type={name} | None"
            advice = f"{summary}: {reason}"
        # Not chained: Pydantic's error quotes a shortened input, whose secrets cannot be masked.
        rejection = msgspec.ValidationError(f"{summary}: {reason}")
        vars(rejection)[_REJECTION_ATTRIBUTE] = True
        raise add_advice(rejection, advice)

    return deserialize


def is_rejected_by_value_type(error: BaseException) -> bool:
    """Tell the error of `value_type` from a handler's own, which may concern other data."""
    return _REJECTION_ATTRIBUTE in vars(error)


def _create_decoder(value_type: Any) -> Callable[[bytes], object]:
    classes = _list_outermost_classes(value_type)
    if _is_read_by_pydantic(classes):
        validate: Callable[[bytes], object] = plain.pydantic_adapter(value_type).validate_json
        return validate
    if isinstance(msgspec.inspect.type_info(value_type), msgspec.inspect.CustomType):
        raise TypeError("unsupported type")  # or every record would be a bad record
    if any(is_pydantic(cls) and dataclasses.is_dataclass(cls) for cls in classes):
        raise TypeError("a Pydantic dataclass is not validated inside a struct or plain dataclass")
    strict = msgspec.json.Decoder(value_type, dec_hook=plain.read_model)
    lax = msgspec.json.Decoder(value_type, dec_hook=plain.read_model, strict=False)

    def decode(data: bytes) -> object:
        try:
            return strict.decode(data)
        except msgspec.ValidationError as error:
            has_non_finite = any(f'"{text}"'.encode() in data for text in _NON_FINITE.values())
            if not (has_non_finite and _STRING_FOR_FLOAT.match(str(error))):
                raise
        return lax.decode(data)  # only this mode reads a float from a string

    return decode


def _is_read_by_pydantic(classes: set[type]) -> bool:
    """Return False for a struct or plain dataclass, which msgspec writes even if it has models."""
    others = [cls for cls in classes if not is_pydantic(cls)]
    if any(issubclass(cls, msgspec.Struct) or dataclasses.is_dataclass(cls) for cls in others):
        return False
    return any(map(is_pydantic, classes))


def _list_outermost_classes(value_type: Any) -> set[type]:
    """Return the classes that a type names, except those that only Pydantic's types contain."""
    classes: set[type] = set()
    annotations = [value_type]
    for annotation in annotations:  # grows while it is read
        for member in describe(annotation).members:
            classes.add(member.cls)
            if not is_pydantic(member.cls):
                parts = *member.args, *field_annotations(UnionMember(member.cls)).values()
                annotations += [part for part in parts if part not in annotations]
    return classes
