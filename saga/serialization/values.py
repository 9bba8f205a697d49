"""Encode the arguments and results of steps and sagas by their annotations.

`coordinator.values.codec` does the work; this module adds limits, digests and messages. A live run
gets the decoded copy, never the object itself, so it sees the same value as a replay.

The digest that identifies a call omits fields at their default, also in nested values, and ignores
the order of fields. Code can thus gain parameters while sagas run.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property
from hashlib import blake2b
from types import FunctionType
from typing import Any

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.transaction.canonical import Canonicalizer, RecordLayout, encode
from syncpoint.coordinator.values import objects, records
from syncpoint.coordinator.values.codec import UnsupportedClass, ValueCodec
from syncpoint.coordinator.values.errors import CodecError, UnknownToThisCode
from syncpoint.coordinator.values.hints import UnionMember, describe, field_annotations
from syncpoint.coordinator.values.plain import RECORDABLE_TYPES_HINT
from syncpoint.coordinator.values.scalars import is_scalar

from .schemas import encode_schema

MAX_VALUE_BYTES = 64 * 1024

DIGEST_BYTES = 6
"""Calls with equal digests are distinguished by their order, so a collision is harmless."""


class _DigestCanonicalizer(Canonicalizer):
    """Keeps digests equal across processes, and equal to those of a model that was revalidated."""

    def extract_fields(self, record: RecordLayout, value: object) -> dict[str, Any]:
        fields = super().extract_fields(record, value)
        if not isinstance(value, msgspec.Struct) and records.is_model(type(value)):
            annotations = field_annotations(UnionMember(type(value)))
            for name, item in fields.items():
                # Assignments and `model_copy` do not convert numbers.
                if type(item) is int:
                    implied = describe(annotations[name]).implied
                    fields[name] = implied(item) if implied in (float, Decimal) else item
        return fields

    def convert_scalar(self, value: object) -> object:
        if isinstance(value, Enum):
            return value
        if isinstance(value, date | time | timedelta | Decimal) and not is_scalar(type(value)):
            return objects.content(value)
        if isinstance(value, FunctionType):  # its repr has an address
            return f"{value.__module__}:{value.__qualname__}"
        cls = type(value)
        shows_address = cls.__repr__ is object.__repr__ and cls is not msgspec.Raw
        return self.canonicalize(objects.attributes(value)) if shows_address else value


_canonicalizer = _DigestCanonicalizer()


def digest(value: object) -> str:
    """Return a digest of a recordable value, as twelve hexadecimal digits."""
    return blake2b(encode(_canonicalizer.canonicalize(value)), digest_size=DIGEST_BYTES).hexdigest()


class RecordedByNewerCode(TransactionError):
    """A recorded value has a field or class that this process does not define.

    The process leaves the saga, without parking it, to one that does.
    """

    def __init__(self, subject: str, error: UnknownToThisCode) -> None:
        super().__init__(
            f"{subject} was recorded by another version of the code: {error}. A process "
            "that defines "
            "it continues the saga; if it was removed, restore it until older sagas have ended"
        )


class RecordedValueCodec:
    """Codec for one annotated type. `subject` names it in messages: "the result of reserve()"."""

    def __init__(self, kind: Any, subject: str) -> None:
        """Raise `ConfigurationError` if values of this type cannot be recorded."""
        self._subject = subject
        self._codec = make_codec(kind, subject)

    def encode(self, value: object, *, with_aliases: bool = False) -> bytes:
        """Encode a value. Raises `TransactionError` if it has the wrong type or is too large."""
        try:
            data = self._codec.encode(value, with_aliases=with_aliases).data
        except CodecError as error:
            description = _describe_value(value, self._codec)
            raise TransactionError(
                f"{self._subject}, {description}, cannot be recorded as it is annotated: {error}"
            ) from error
        return _check_size(data, self._subject)

    def decode(self, data: bytes, *, ignore_unknown: bool = False) -> Any:
        """Decode a recorded value.

        Raises:
            RecordedByNewerCode: It has an unknown field, and `ignore_unknown` is not set.
            TransactionError: It no longer fits the annotation.
        """
        return _decode(self._codec, data, self._subject, ignore_unknown)

    @cached_property
    def schema(self) -> bytes:
        """The type's JSON schema; empty if it has none."""
        try:
            return encode_schema(self._codec.annotation)
        except Exception:  # the schema hooks of the application's classes may raise anything
            return b""

    def encode_input(self, data: bytes) -> bytes:
        """Validate JSON from outside the program, and return the stored form of its value.

        Raises:
            CodecError: It does not fit the annotation.
            TransactionError: It is too large.
        """
        stored = _check_size(self._codec.encode(self._codec.validate(data)).data, self._subject)
        self._codec.decode(stored)
        return stored

    def explain_newer_value(self, data: bytes) -> str:
        """Return why a recorded value needs newer code, or an empty string."""
        try:
            self._codec.reject_unknown(data)
        except UnknownToThisCode as error:
            return str(RecordedByNewerCode(self._subject, error))
        return ""


class ArgumentsCodec:
    """Codec for a function's arguments, which are recorded together as one JSON object.

    `name` identifies the function in messages. The first `skip` parameters, such as `self`, are not
    recorded.
    """

    def __init__(
        self, signature: inspect.Signature, name: str, hints: Mapping[str, Any], skip: int = 0
    ) -> None:
        """Raise `ConfigurationError` naming a parameter that cannot be recorded."""
        self.name = name
        self.parameters = tuple(signature.parameters.values())[skip:]
        self._signature = signature.replace(parameters=self.parameters)
        self._positional = [
            parameter.name
            for parameter in self.parameters
            if parameter.kind is not parameter.KEYWORD_ONLY
        ]
        self._by_keyword = [
            parameter.name
            for parameter in self.parameters
            if parameter.kind is parameter.KEYWORD_ONLY
        ]
        self._codecs: dict[str, ValueCodec] = {}
        self._record = msgspec.defstruct(
            name.partition("(")[0].replace(".", "_"),
            [self._field(parameter, hints) for parameter in self.parameters],
            kw_only=True,
        )
        self._subject = f"the input of {name}"
        self._codec = make_codec(self._record, self._subject)

    def _field(self, parameter: inspect.Parameter, hints: Mapping[str, Any]) -> tuple[Any, ...]:
        subject = f"parameter {parameter.name!r} of {self.name}"
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            raise ConfigurationError(
                f"{subject} takes any number of arguments, which are recorded by name: "
                "give it a list "
                "or a dict instead"
            )
        self._codecs[parameter.name] = make_codec(hints[parameter.name], subject)
        field = (parameter.name, hints[parameter.name])
        default = parameter.default
        if default is parameter.empty:
            return field
        return (*field, msgspec.field(default_factory=lambda: default))

    def encode(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[bytes, str]:
        """Return the encoded arguments and their digest, which ignores arguments at their default.

        Raises:
            TypeError: The arguments do not match the signature.
            TransactionError: An argument does not match its annotation, or is too large.
        """
        record = self._bind(args, kwargs)
        try:
            data, copy = self._codec.encode(record)
        except CodecError as error:
            raise self._encoding_error(record, error) from error
        return self._check_total_size(data, record), digest(copy)

    def decode(self, data: bytes) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and keyword arguments. Raises `TransactionError` on a mismatch."""
        record = _decode(self._codec, data, self._subject)
        return (
            [getattr(record, name) for name in self._positional],
            {name: getattr(record, name) for name in self._by_keyword},
        )

    def explain_newer_call(self, data: bytes, recorded_digest: str | None) -> str:
        """Return why a recorded call depends on a field that is not defined here, if so.

        With `recorded_digest`, the call is only replayed, so a field at its default is harmless.
        """
        try:
            self._codec.reject_unknown(data)
        except UnknownToThisCode as error:
            with suppress(CodecError):
                known = self._codec.decode(data, ignore_unknown=True)
                if digest(self._codec.encode(known).comparable) == recorded_digest:
                    return ""  # the field was at its default
            return str(RecordedByNewerCode(self._subject, error))
        return ""

    def _bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if len(args) <= len(self._positional):
            try:
                return self._record(**dict(zip(self._positional, args, strict=False)), **kwargs)
            except TypeError:
                pass
        try:
            self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self.name} cannot be called like this: {error}") from None
        raise TypeError(f"{self.name} cannot be called like this")

    def _encoding_error(self, record: Any, error: Exception) -> TransactionError:
        """Create an error that names the first argument that cannot be encoded."""
        for parameter in self.parameters:
            value = getattr(record, parameter.name)
            try:
                self._codecs[parameter.name].encode(value)
            except CodecError as argument_error:
                description = _describe_value(value, self._codecs[parameter.name])
                return TransactionError(
                    f"argument {parameter.name!r} of {self.name}, {description}, cannot be "
                    f"recorded as it is annotated: {argument_error}"
                )
        return TransactionError(f"the input of {self.name} cannot be recorded: {error}")

    def _check_total_size(self, data: bytes, record: Any) -> bytes:
        """Return `data`, or raise an error that names the largest argument if it is too large."""
        if len(data) <= MAX_VALUE_BYTES:
            return data
        name = max(self._codecs, key=lambda n: len(self._codecs[n].encode(getattr(record, n)).data))
        subject = f"the input of {self.name}, most of it argument {name!r},"
        return _check_size(data, subject)


def make_codec(kind: Any, subject: str) -> ValueCodec:
    """Return the codec of a type; raise `ConfigurationError` if its values cannot be recorded."""
    try:
        return ValueCodec(kind)
    except UnsupportedClass as error:
        raise ConfigurationError(
            f"{subject} cannot be recorded: {error}. {RECORDABLE_TYPES_HINT.capitalize()}; "
            "open connections and files inside the step, by a name that it is given"
        ) from None
    except (TypeError, NameError) as error:
        raise ConfigurationError(
            f"{subject} cannot be recorded: {error}. {RECORDABLE_TYPES_HINT.capitalize()}; "
            "the classes "
            "of a union have to be told apart, as tagged msgspec structs and pydantic models are"
        ) from error


def _decode(codec: ValueCodec, data: bytes, subject: str, ignore_unknown: bool = False) -> Any:
    try:
        return codec.decode(data, ignore_unknown=ignore_unknown)
    except UnknownToThisCode as error:
        raise RecordedByNewerCode(subject, error) from error
    except CodecError as error:
        raise _incompatible_error(subject, error) from error


def _check_size(data: bytes, subject: str) -> bytes:
    if len(data) > MAX_VALUE_BYTES:
        raise TransactionError(
            f"{subject} has {len(data)} bytes, and a saga records at most "
            f"{MAX_VALUE_BYTES}: pass an "
            "id and read the rest by it"
        )
    return data


def _describe_value(value: object, codec: ValueCodec) -> str:
    if not any(map(records.is_secret, codec.classes)):  # a dict for a model has them in clear text
        with suppress(Exception):  # the application's `__repr__` may raise anything
            return f"a {type(value).__name__} ({value!r:.80})"
    return f"a {type(value).__name__}"


def _incompatible_error(subject: str, error: Exception) -> ConfigurationError:
    return ConfigurationError(
        f"{subject} was recorded by an older program and does not fit its annotation any more: "
        f"{error}. Give new fields a default, and keep old ones until older sagas have ended"
    )
