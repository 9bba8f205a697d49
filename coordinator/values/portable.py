"""Convert a stored value to the JSON that another program's classes validate.

Exact JSON stores every class by the names of its fields; see `stored`. As input, a class may expect
another layout: aliases, an array, a tag or a bare root value. Services share no classes, so the
layout is taken from an annotation instead of the type tags.
"""

from __future__ import annotations

from base64 import b64decode
from typing import Any

import msgspec

from . import records, stored
from .errors import CodecError
from .hints import TypeHint, UnionMember, describe, field_annotations


def to_input(data: bytes, annotation: Any) -> bytes:
    """Return a stored value as input for `annotation`, with its secrets. Raises `CodecError`."""
    if not stored.is_exact(data):
        return data
    return msgspec.json.encode(_convert(stored.parse(data), annotation, "base64"))


def _convert(node: Any, annotation: Any, bytes_format: str) -> Any:
    hint = describe(annotation)
    if isinstance(node, list):
        cls = next((m.concrete for m in hint.members if m.args), list)
        return [_convert(item, hint.item(cls, i), bytes_format) for i, item in enumerate(node)]
    if isinstance(node, str) and hint.implied is bytes:
        return _convert_bytes(node, bytes_format)
    if not isinstance(node, dict):
        return node
    if stored.SECRET in node:
        return _convert(node[stored.SECRET], _get_secret_annotation(hint), bytes_format)
    if stored.VALUE in node:
        return _convert(node[stored.VALUE], annotation, bytes_format)
    fields = _get_fields(node)
    if (member := _find_record(node, hint)) is not None:
        return _convert_record(fields, member, bytes_format)
    return {
        key: _convert(item, hint.entry(dict, key), bytes_format) for key, item in fields.items()
    }


def _get_fields(node: dict[str, Any]) -> dict[Any, Any]:
    """Return the items of a stored mapping, or the fields and extras of a stored record."""
    if stored.PAIRS in node:
        pairs = node[stored.PAIRS]
        return {stored.to_key(_convert(key, Any, "base64")): item for key, item in pairs}
    fields = {name: item for name, item in node.items() if not name.startswith("$")}
    extras = _get_fields(node[stored.EXTRA]) if stored.EXTRA in node else {}
    return {**fields, **node.get(stored.UNSET, {}), **extras}


def _find_record(node: dict[str, Any], hint: TypeHint) -> UnionMember | None:
    """Return the annotation's class with fields. In a union, it has the stored class's name."""
    members = [member for member in hint.members if records.field_names(member.cls) is not None]
    if len(hint.members) > 1:
        name = str(node.get(stored.TYPE)).rpartition(":")[2].rpartition(".")[2]
        members = [member for member in members if member.cls.__name__ == name]
    return members[0] if members else None


def _convert_record(fields: dict[str, Any], member: UnionMember, bytes_format: str) -> Any:
    cls: Any = member.cls
    if records.is_pydantic(cls):
        bytes_format = getattr(cls, "model_config", {}).get("val_json_bytes", "utf8")
    annotations = field_annotations(member)
    values = {
        name: _convert(item, annotations.get(name, Any), bytes_format)
        for name, item in fields.items()
    }
    if records.is_root_model(cls):
        return values.get("root", values)
    config = getattr(cls, "__struct_config__", None)
    tag = {} if config is None or config.tag is None else {config.tag_field: config.tag}
    if issubclass(cls, tuple) or (config is not None and config.array_like):
        names = records.field_names(cls) or ()
        return [*tag.values(), *(values[name] for name in names if name in values)]
    keys = _get_input_keys(cls)
    return tag | {keys.get(name, name): value for name, value in values.items()}


def _get_input_keys(cls: type) -> dict[str, str]:
    """Map the names of fields to the keys under which the class reads them, where they differ."""
    if not records.is_pydantic(cls):
        return records.external_names(cls)
    keys: dict[str, str] = {}
    for name, field in records.pydantic_fields(cls).items():
        for alias in getattr(field.validation_alias, "choices", [field.validation_alias]):
            if isinstance(alias, str):
                keys.setdefault(name, alias)
    return keys


def _get_secret_annotation(hint: TypeHint) -> Any:
    for member in hint.members:
        if member.cls.__name__ == "SecretBytes":
            return bytes
        if records.is_secret(member.cls) and member.args:
            return member.args[0]
    return Any


def _convert_bytes(text: str, bytes_format: str) -> str:
    """Convert base64, which is stored, to the format of pydantic's `val_json_bytes`."""
    if bytes_format == "base64":
        return text
    try:
        content = b64decode(text, validate=True)
        return content.hex() if bytes_format == "hex" else content.decode()
    except ValueError:
        raise CodecError(
            "a pydantic model reads bytes from JSON as UTF-8 text, which these are not: set "
            'val_json_bytes="base64" in the model of both services'
        ) from None
