"""JSON schemas that let a sender validate the value of an event.

The sender may not have the class that the saga function expects. The journal therefore stores the
type's JSON schema, from which the sender builds an equivalent type whose errors name the field.
Anything that the schema cannot express is accepted; the saga function does the final validation.
"""

from __future__ import annotations

from enum import Flag
from functools import cache
from importlib import import_module
from typing import Annotated, Any, Literal, Union

import msgspec

from syncpoint.coordinator.passwords import AFTER_VALIDATOR
from syncpoint.coordinator.values import plain, records
from syncpoint.coordinator.values.classes import name_class
from syncpoint.coordinator.values.hints import reachable_classes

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
    """Return the encoded JSON schema of a recordable type; empty if unavailable or too large."""
    try:
        schema = _pydantic_schema(kind) or msgspec.json.schema(kind, schema_hook=lambda _: {})
        _allow_combined_flags(schema, kind)
        encoded_schema = msgspec.json.encode(schema)
    except (TypeError, ValueError):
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
    except (TypeError, RuntimeError):  # pydantic does not support one of the classes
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
            except (TypeError, RuntimeError):  # the validator returns a type without a schema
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
            mark = {"writeOnly": True} if validator.startswith("Secret.") else {}
            return {**super().function_after_schema(schema), **mark}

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
        union: Any = Union.__getitem__(tuple(kinds))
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
