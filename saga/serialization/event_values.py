"""Encode the value of an event, and read it as the type that the saga function waits for.

An instance of the awaited class arrives exactly as it was sent. Any other value, such as JSON from
the CLI, is input: it is validated once, and the journal keeps the validated value for replays.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, TransactionError, invalid_data_error
from syncpoint.coordinator.transaction.fingerprint_codec import name_checksum
from syncpoint.coordinator.values import plain, records, stored
from syncpoint.coordinator.values.codec import ValueCodec, encode_with_tags
from syncpoint.coordinator.values.errors import CodecError, UnknownClass, UnknownToThisCode
from syncpoint.coordinator.values.exact import ValueReader
from syncpoint.coordinator.values.hints import describe
from syncpoint.coordinator.values.tags import find_class, name_class, with_subclasses

from . import values
from .values import MAX_VALUE_BYTES, RecordedValueCodec, make_codec

MAX_EVENT_NAME_CHARACTERS = 200

_types_by_schema: dict[bytes, EventType] = {}
"""The types that saga functions have waited for in this process."""


def check_event_name(name: object) -> None:
    """Raise `ConfigurationError` unless `name` is a valid event name."""
    if not isinstance(name, str) or not name.strip() or not name.isprintable():
        raise invalid_data_error(f"an event's name is {name!r:.80}: give text, such as 'approved'")
    if len(name) > MAX_EVENT_NAME_CHARACTERS:
        raise invalid_data_error(
            f"event name {name:.80}… has {len(name)} characters: use at most "
            f"{MAX_EVENT_NAME_CHARACTERS}"
        )


def encode_event(name: str, value: object) -> bytes:
    """Encode the value of an event. Trailing whitespace identifies the class of a record.

    Raises:
        ConfigurationError: Values of this class cannot be recorded.
        TransactionError: This value cannot be recorded.
    """
    try:
        return _encode_by_class(name, value)
    except ConfigurationError, TransactionError:
        if records.field_names(type(value)) is not None:
            raise
        # The class of a collection says nothing of its items, as in a list of dataclasses.
        with suppress(CodecError):
            if len(data := encode_with_tags(value)) <= MAX_VALUE_BYTES:
                return data
        raise


def _encode_by_class(name: str, value: object) -> bytes:
    cls = type(value)
    data = RecordedValueCodec(cls, f"the value of event {name}").encode(value, with_aliases=True)
    if records.field_names(cls) is not None:
        return data + _class_checksum(cls)
    if data.startswith(stored.EXACT):  # with a type tag, since the receiver may expect another type
        return RecordedValueCodec(Any, f"the value of event {name}").encode(
            value, with_aliases=True
        )
    return data


def _class_checksum(cls: type) -> bytes:
    return name_checksum(cls.__name__)


class EventValue(NamedTuple):
    """The value of an event; `validated` is its stored form if a replay must not validate again."""

    value: Any
    validated: bytes | None = None


class EventType:
    """The type that a saga function expects of an event.

    Attributes:
        schema: Its JSON schema, for senders in other processes.
    """

    def __init__(self, annotation: Any, name: str) -> None:
        """Raise `ConfigurationError` if values of this type cannot be recorded."""
        self.codec = make_codec(annotation, f"event {name}")
        self._hint = describe(annotation)
        self.schema = values.encode_schema(annotation)
        self._has_classes = self.codec.uses_pydantic or any(
            records.field_names(cls) is not None for cls in self.codec.classes
        )
        if self._has_classes and self.schema:
            _types_by_schema[self.schema] = self

    def read(self, data: bytes, awaited_schema: bytes = b"") -> EventValue:
        """Read a value that was sent.

        Args:
            data: The result of `encode_event`.
            awaited_schema: The schema in the journal, which newer code may have recorded.

        Raises:
            UnknownToThisCode: The value has a field that only newer code defines.
            CodecError: The value is invalid.
        """
        if (cls := self._sent_class(data)) is not None:
            if stored.is_exact(data) or not self._hint.member(cls).args:
                return EventValue(ValueCodec(cls).decode(data))
            plain.reject_unknown_fields(stored.parse(data), self.codec.annotation)
        if awaited_schema and awaited_schema != self.schema:
            declared = values.declared_parts(awaited_schema, stored.to_plain(data))
            plain.reject_unknown_fields(declared, self.codec.annotation)
        value = self._validate(data)
        if not self._has_classes:
            return EventValue(value)
        validated = self.codec.encode(value).data
        if len(validated) > MAX_VALUE_BYTES:
            raise CodecError(f"it has {len(validated)} bytes, more than {MAX_VALUE_BYTES}")
        return EventValue(self.codec.decode(validated), validated)

    def _sent_class(self, data: bytes) -> type | None:
        """Return the awaited class of which the sender passed an instance, if any."""
        if not self._has_classes or not data[-1:].isspace():
            return None
        members = [m.cls for m in self._hint.members if records.field_names(m.cls) is not None]
        candidates = [*members, *with_subclasses(filter(records.is_pydantic, members))]
        return next((cls for cls in candidates if data.endswith(_class_checksum(cls))), None)

    def _validate(self, data: bytes) -> Any:
        if not stored.is_exact(data):
            return self.codec.validate(data)
        as_json = msgspec.json.encode(stored.to_plain(data, reveal_secrets=True))
        if self._hint.members and not data[-1:].isspace():
            # A collection or scalar keeps the time zones and models that JSON would lose.
            try:
                return self._convert(ValueReader().read(stored.parse(data), Any))
            except UnknownClass:
                pass
            except UnknownToThisCode:
                raise
            except ValueError, TypeError:
                pass
        return self.codec.validate(as_json)

    def _convert(self, value: object) -> Any:
        if self.codec.uses_pydantic:
            return plain.pydantic_adapter(self.codec.annotation).validate_python(value)
        return msgspec.convert(value, self.codec.annotation)


def explain_invalid_event(schema: bytes, data: bytes) -> str:
    """Return why a value does not match the awaited schema, or an empty string if it may match.

    The type itself validates the value if this process has it, and its JSON schema otherwise.
    """
    event_type = _types_by_schema.get(schema) or _loaded_type(schema)
    if event_type is None:
        class_name = values.class_tag(schema).rpartition(":")[2].rpartition(".")[2]
        if class_name and data.endswith(name_checksum(class_name)):
            return ""
        return values.explain_schema_violation(
            schema, msgspec.json.encode(stored.to_plain(data, reveal_secrets=True))
        )
    try:
        event_type.read(data)
    except UnknownToThisCode:
        return ""
    except CodecError as error:
        return str(error)
    return ""


def _loaded_type(schema: bytes) -> EventType | None:
    tag = values.class_tag(schema)
    try:
        cls = find_class(tag) if tag else None
    except LookupError:
        return None
    if cls is None or not records.is_pydantic(cls) or name_class(cls) != tag:
        return None
    loaded = EventType(cls, "")
    return loaded if loaded.schema == schema else None
