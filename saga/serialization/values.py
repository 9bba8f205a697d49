"""Encode the arguments and results of steps and sagas by their annotations; build JSON schemas.

`coordinator.values.codec` does the work; this module adds limits, digests and messages. A live run
gets the decoded copy, never the object itself, so it sees the same value as a replay.

The digest that identifies a call omits fields at their default, also in nested values, and ignores
the order of fields. Code can thus gain parameters while sagas run.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from functools import cache, cached_property
from hashlib import blake2b
from importlib import import_module
from types import FunctionType
from typing import Annotated, Any, Literal, Union

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.passwords import AFTER_VALIDATOR
from syncpoint.coordinator.transaction.fingerprint import Canonicalizer, RecordLayout, encode
from syncpoint.coordinator.values import objects, plain, records
from syncpoint.coordinator.values.codec import UnsupportedClass, ValueCodec
from syncpoint.coordinator.values.errors import CodecError, UnknownToThisCode
from syncpoint.coordinator.values.hints import (
    UnionMember,
    describe,
    field_annotations,
    reachable_classes,
)
from syncpoint.coordinator.values.plain import RECORDABLE_TYPES_HINT
from syncpoint.coordinator.values.portable import to_input
from syncpoint.coordinator.values.scalars import is_scalar
from syncpoint.coordinator.values.stored import COMPATIBLE, is_exact
from syncpoint.coordinator.values.tags import name_class

# JSON schemas.

MAX_SCHEMA_BYTES = 16 * 1024
"""A larger schema is not recorded."""

_SCALAR_TYPES = {"string": str, "integer": int, "number": float, "boolean": bool, "null": None}
_LAX = "x-lax"
"""Set in pydantic's schemas: it converts input, such as "5" to 5."""
_CLASS = "x-class"
_BOUNDS = {"minimum": "ge", "maximum": "le", "exclusiveMinimum": "gt", "exclusiveMaximum": "lt"}
_LENGTHS = {"minLength": "min_length", "maxLength": "max_length"}
_TIME_FORMATS = ("date-time", "date", "time", "duration")
_LAX_BOOLEAN = "(?i)^(0|1|t|f|y|n|true|false|yes|no|on|off)$"
_FORMAT_PATTERNS = {"email": "@", "uri": ":", "uuid": "[0-9a-fA-F-]{32}"}


def encode_schema(kind: Any) -> bytes:
    """Return the encoded JSON schema of a recordable type; empty if unavailable or too large.

    The sender of an event may not have the class that the saga function expects. The journal
    therefore stores this schema, from which the sender builds an equivalent type whose errors name
    the field. Anything that the schema cannot express is accepted; the saga function does the final
    validation.
    """
    try:
        schema = _pydantic_schema(kind) or msgspec.json.schema(kind, schema_hook=lambda _: {})
        _allow_combined_flags(schema, kind)
        encoded_schema = msgspec.json.encode(schema)
    except TypeError, ValueError:
        return b""
    return encoded_schema if len(encoded_schema) <= MAX_SCHEMA_BYTES else b""


def _allow_combined_flags(schema: dict[str, Any], kind: Any) -> None:
    """Accept any integer for a `Flag`, whose schema lists only the named members."""
    names = {cls.__name__ for cls in reachable_classes(kind) if issubclass(cls, Flag)}
    for definition in schema.get("$defs", {}).values():
        if definition.get("title") in names and definition.pop("enum", None):
            definition["type"] = "integer"


def _pydantic_schema(kind: Any) -> dict[str, Any] | None:
    classes = reachable_classes(kind)
    if not any(records.is_pydantic(cls) or records.is_from_pydantic(cls) for cls in classes):
        return None
    try:
        schema = plain.pydantic_adapter(kind).json_schema(schema_generator=_schema_generator())
    except TypeError, RuntimeError:  # pydantic does not support one of the classes
        return None
    tag = name_class(kind) if isinstance(kind, type) else None
    return {**schema, _LAX: True, **({_CLASS: tag} if isinstance(tag, str) else {})}


@cache
def _schema_generator() -> Any:
    """Create a schema generator that never demands more than validation does."""
    base: Any = import_module("pydantic.json_schema").GenerateJsonSchema

    class Generator(base):  # type: ignore[misc]
        def function_before_schema(self, schema: Any) -> Any:
            try:
                return {AFTER_VALIDATOR: self.generate_inner(schema["schema"])}
            except TypeError, RuntimeError:  # the validator returns a type without a schema
                return {}

        def function_plain_schema(self, _schema: Any) -> Any:
            return {}

        def function_wrap_schema(self, schema: Any) -> Any:
            module = getattr(schema["function"]["function"], "__module__", None) or ""
            if module.startswith("pydantic"):
                return super().function_wrap_schema(schema)
            return self.function_before_schema(schema)

        def function_after_schema(self, schema: Any) -> Any:
            # pydantic marks SecretStr and SecretBytes as write-only, but not Secret[T].
            validator = getattr(schema["function"]["function"], "__qualname__", "")
            flags = {"writeOnly": True} if validator.startswith("Secret.") else {}
            return {**super().function_after_schema(schema), **flags}

        def default_schema(self, schema: Any) -> Any:
            return self.generate_inner(schema["schema"])  # a default may be a secret

        def field_is_required(self, field: Any, total: bool) -> bool:
            alias = field.get("validation_alias")
            config = self._config.config_dict
            by_name = config.get("validate_by_name") or config.get("populate_by_name")
            has_several_names = isinstance(alias, list) or (alias and by_name)
            return not has_several_names and super().field_is_required(field, total)

    return Generator


def class_tag(encoded_schema: bytes) -> str:
    """Return the type tag of the pydantic class that a schema describes, or an empty string."""
    return str(msgspec.json.decode(encoded_schema).get(_CLASS, "")) if encoded_schema else ""


def explain_schema_violation(encoded_schema: bytes, value: bytes) -> str:
    """Return why a JSON value violates the schema, or an empty string if it conforms."""
    if not encoded_schema:
        return ""
    schema = msgspec.json.decode(encoded_schema)
    is_lax = bool(schema.get(_LAX))
    types = _SchemaTypeBuilder(schema.get("$defs", {}), is_lax)
    choices = schema.get("anyOf") or schema.get("oneOf") if is_lax else None
    reasons = []
    for choice in choices or [schema]:
        try:
            msgspec.json.decode(value, type=types.build(choice), strict=not is_lax)
        except ValueError as error:
            reasons.append(str(error))
        else:
            return ""
    return "; or ".join(reasons)


def declared_parts(encoded_schema: bytes, value: Any) -> Any:
    """Return plain data without the keys that the schema does not declare."""
    root = msgspec.json.decode(encoded_schema)

    def resolve(schema: Any) -> list[dict[str, Any]]:
        if not isinstance(schema, dict):
            return []
        if "$ref" in schema:
            return resolve(root.get("$defs", {}).get(schema["$ref"].rpartition("/")[2]))
        choices = [*schema.get("anyOf", ()), *schema.get("oneOf", ())]
        return [schema, *(option for choice in choices for option in resolve(choice))]

    def restrict(node: Any, schemas: list[Any]) -> Any:
        options = [option for schema in schemas for option in resolve(schema)]
        if isinstance(node, list):
            return [
                restrict(
                    item, [(o.get("prefixItems", [])[i:] or [o.get("items")])[0] for o in options]
                )
                for i, item in enumerate(node)
            ]
        if not isinstance(node, dict):
            return node
        inner = {
            key: [o.get("properties", {}).get(key, o.get("additionalProperties")) for o in options]
            for key in node
        }
        return {
            key: restrict(item, inner[key])
            for key, item in node.items()
            if any(isinstance(schema, dict) for schema in inner[key])
        }

    return restrict(value, [root])


class _SchemaTypeBuilder:
    """Builds msgspec types from the parts of one schema, using `Any` for unsupported constructs."""

    def __init__(self, definitions: dict[str, Any], is_lax: bool) -> None:
        self._is_lax = is_lax
        self._definitions = definitions
        self._in_progress: set[str] = set()
        """The definitions being built, so that a recursive type is expanded only once."""

    def build(self, schema: Any) -> Any:
        match schema:
            case {"$ref": str(reference)}:
                return self._build_named(reference.rpartition("/")[2])
            case {"enum": [*values]} if all(type(item) in (str, int) for item in values):
                return Literal[tuple(values)]
            case {"const": str() | int() as value} if not isinstance(value, bool):
                return Literal[value]
            case {"anyOf": [*choices]}:
                return self._build_union([self.build(item) for item in choices])
            case {"type": "object", "properties": dict(fields)}:
                return self._build_struct(str(schema.get("title", "value")), fields, schema)
            case {"type": "object", "additionalProperties": dict(inner_schema)}:
                return dict[str, self.build(inner_schema)]  # type: ignore[misc]
            case {"type": "array", "items": dict(inner_schema)}:
                return list[self.build(inner_schema)]  # type: ignore[misc]
            case {"type": "array", "prefixItems": [*parts]}:
                return tuple[tuple(self.build(item) for item in parts)]  # type: ignore[misc]
            case {"type": "string", "format": "decimal"}:
                return Any  # a number is accepted too
            case {"type": str(name)} if name in _SCALAR_TYPES:
                return _lax_scalar(name, schema) if self._is_lax else _SCALAR_TYPES[name]
            case {"type": "array" | "object" as name} if self._is_lax:
                return list if name == "array" else dict
        return Any

    def _build_named(self, name: str) -> Any:
        if name in self._in_progress or name not in self._definitions:
            return Any
        self._in_progress.add(name)
        kind = self.build(self._definitions[name])
        self._in_progress.discard(name)
        return kind

    def _build_union(self, kinds: list[Any]) -> Any:
        """Return the union of the types, or `Any` if msgspec cannot distinguish them."""
        union: Any = Union[*kinds]
        try:
            msgspec.json.Decoder(union)
        except TypeError:
            return Any
        return union

    def _build_struct(self, name: str, fields: dict[str, Any], schema: dict[str, Any]) -> Any:
        required = schema.get("required", ())
        return msgspec.defstruct(
            "".join(key if key.isalnum() else "_" for key in name) or "value",
            [
                (f"field_{number}", self.build(inner_schema))
                if key in required
                else (f"field_{number}", self.build(inner_schema), None)
                for number, (key, inner_schema) in enumerate(fields.items())
            ],
            rename={f"field_{number}": key for number, key in enumerate(fields)},
            kw_only=True,
        )


def _lax_scalar(name: str, schema: dict[str, Any]) -> Any:
    """Return a type that accepts the input that pydantic converts to this scalar."""
    text_format = schema.get("format", "")
    if name == "boolean":
        return bool | int | Annotated[str, msgspec.Meta(pattern=_LAX_BOOLEAN)]
    if text_format in _TIME_FORMATS:
        return float | Annotated[str, msgspec.Meta(pattern=r"\d")]
    keywords = _LENGTHS if name == "string" else _BOUNDS
    limits = {limit: schema[keyword] for keyword, limit in keywords.items() if keyword in schema}
    if name == "string" and text_format in _FORMAT_PATTERNS:
        limits["pattern"] = _FORMAT_PATTERNS[text_format]
    if name == "integer" and not all(
        type(n) is int and abs(n) < 2**63 - 1 for n in limits.values()
    ):
        return int  # msgspec cannot check these bounds
    return Annotated[_SCALAR_TYPES[name], msgspec.Meta(**limits)] if limits else _SCALAR_TYPES[name]


# Digests and codecs.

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
            return objects.builtin_content(value)
        if isinstance(value, FunctionType):  # its repr has an address
            return f"{value.__module__}:{value.__qualname__}"
        cls = type(value)
        shows_address = cls.__repr__ is object.__repr__ and cls is not msgspec.Raw
        return self.canonicalize(objects.instance_attributes(value)) if shows_address else value


_canonicalizer = _DigestCanonicalizer()
_input_decoder = msgspec.json.Decoder(dict[str, msgspec.Raw])


def digest(value: object) -> str:
    """Return a digest of a recordable value, as twelve hexadecimal digits."""
    return blake2b(encode(_canonicalizer.canonicalize(value)), digest_size=DIGEST_BYTES).hexdigest()


class SagaValueTooLarge(TransactionError):
    """A value exceeds the size that a saga records. In a saga function or a step, it parks."""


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
        return check_size(data, self._subject)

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
        stored = check_size(self._codec.encode(self._codec.validate(data)).data, self._subject)
        self._codec.decode(stored)
        return stored

    def explain_newer_value(self, data: bytes) -> str:
        """Return why a recorded value needs newer code, or an empty string."""
        try:
            self._codec.reject_unknown(data)
        except UnknownToThisCode as error:
            return str(RecordedByNewerCode(self._subject, error))
        return ""


class InputArguments(bytes):
    """A JSON object of arguments from outside the program, which have not been validated."""

    optional: Collection[str] = ()
    """The arguments to ignore if the function has no such parameter."""


class ArgumentsCodec:
    """Codec for a function's arguments, which are recorded together as one JSON object.

    `name` identifies the function in messages.
    """

    def __init__(self, signature: inspect.Signature, name: str, hints: Mapping[str, Any]) -> None:
        """Raise `ConfigurationError` naming a parameter that cannot be recorded."""
        self.name = name
        self.parameters = tuple(signature.parameters.values())
        self._signature = signature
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
        data, comparable = self._encode_record(self._bind(args, kwargs))
        return data, digest(comparable)

    def decode(self, data: bytes) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and keyword arguments. Raises `TransactionError` on a mismatch."""
        if isinstance(data, InputArguments):
            data = self.encode_input(data)
        record = _decode(self._codec, data, self._subject)
        return (
            [getattr(record, name) for name in self._positional],
            {name: getattr(record, name) for name in self._by_keyword},
        )

    def encode_input(self, data: InputArguments) -> bytes:
        """Validate the arguments, and return their stored form. Raises `TransactionError`."""
        invalid = f"{self.name} was enqueued with invalid arguments"
        prefix = COMPATIBLE if is_exact(data) else b""
        arguments = {}
        for name, raw in _input_decoder.decode(data).items():
            if (codec := self._codecs.get(name)) is None:
                if name in data.optional:
                    continue
                raise TransactionError(f"{invalid}: it has no parameter {name!r:.80}")
            try:
                arguments[name] = codec.validate(to_input(prefix + bytes(raw), codec.annotation))
            except Exception as error:  # the application's validators may raise anything
                raise TransactionError(f"{invalid}: {name!r}: {error}") from error
        for parameter in self.parameters:
            if parameter.default is parameter.empty and parameter.name not in arguments:
                raise TransactionError(f"{invalid}: {parameter.name!r} is missing")
        return self._encode_record(self._bind((), arguments))[0]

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

    def _encode_record(self, record: Any) -> tuple[bytes, object]:
        """Return the stored form of bound arguments, and the copy from which to take a digest."""
        try:
            data, comparable = self._codec.encode(record)
        except CodecError as error:
            raise self._encoding_error(record, error) from error
        return self._check_total_size(data, record), comparable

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
        return check_size(data, subject)


def make_codec(kind: Any, subject: str) -> ValueCodec:
    """Return the codec of a type; raise `ConfigurationError` if its values cannot be recorded."""
    try:
        return ValueCodec(kind)
    except UnsupportedClass as error:
        raise ConfigurationError(
            f"{subject} cannot be recorded: {error}. {RECORDABLE_TYPES_HINT.capitalize()}; "
            "use a row's primary key instead of its model, and open connections and files inside "
            "the step, by a name that it is given"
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


def check_size(data: bytes, subject: str) -> bytes:
    """Return `data`, or raise `SagaValueTooLarge` if a saga cannot record that much."""
    if len(data) > MAX_VALUE_BYTES:
        raise SagaValueTooLarge(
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
