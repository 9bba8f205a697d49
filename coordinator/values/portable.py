"""Convert a stored value to the JSON that another program's classes validate.

Exact JSON stores every class by the names of its fields; see `stored`. As input, a class may expect
another layout: aliases, an array, a tag or a bare root value. Services share no classes, so the
layout is taken from an annotation instead of the type tags.
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Iterable, Mapping
from typing import Annotated, Any, get_args, get_origin

import msgspec

from . import records, stored
from .errors import CodecError
from .hints import TypeHint, UnionMember, describe, field_annotations
from .tags import name_class

_ABSENT = {stored.TYPE: name_class(msgspec.UnsetType), stored.VALUE: None}


def to_input(data: bytes, annotation: Any) -> bytes:
    """Return a stored value as input for `annotation`, with its secrets. Raises `CodecError`."""
    if not stored.is_exact(data):
        return data
    return msgspec.json.encode(_convert(stored.parse(data), annotation, "base64"))


def _convert(node: Any, annotation: Any, bytes_format: str) -> Any:
    if node is None:
        return None
    for item in _list_pydantic_metadata(annotation):  # these decode their input
        if type(item).__name__ == "Json" or getattr(item, "__name__", "") == "Json":
            return msgspec.json.encode(_convert_content(node, annotation, bytes_format)).decode()
        if hasattr(item, "encoder") and isinstance(node, str):
            content = b64decode(node) if describe(annotation).implied is bytes else node.encode()
            return item.encoder.encode(content).decode()
    return _convert_content(node, annotation, bytes_format)


def _list_pydantic_metadata(annotation: Any) -> list[Any]:
    """Return pydantic's metadata in `Annotated[...]`, which may be optional."""
    parts = get_args(annotation)
    if get_origin(annotation) is Annotated:
        return [item for part in parts for item in _list_pydantic_metadata(part)]
    if len(parts) == 2 and describe(annotation).is_optional:
        return _list_pydantic_metadata(next(part for part in parts if part is not type(None)))
    return [annotation] if getattr(annotation, "__module__", "") == "pydantic.types" else []


def _convert_content(node: Any, annotation: Any, bytes_format: str) -> Any:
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
    member = _find_record(node, hint)
    if stored.VALUE in node:
        if member is not None and records.is_root_model(member.cls):
            return _convert_record({"root": node[stored.VALUE]}, member, bytes_format)
        is_bytes = node.get(stored.TYPE) == name_class(bytes)
        return _convert_content(node[stored.VALUE], bytes if is_bytes else annotation, bytes_format)
    fields = _get_fields(node)
    if member is not None:
        return _convert_record(fields, member, bytes_format)
    cls = next((m.concrete for m in hint.members if issubclass(m.concrete, Mapping)), dict)
    return {key: _convert(item, hint.entry(cls, key), bytes_format) for key, item in fields.items()}


def _get_fields(node: dict[str, Any]) -> dict[Any, Any]:
    """Return the items of a stored mapping, or the fields and extras of a stored record."""
    if stored.PAIRS in node:
        pairs = node[stored.PAIRS]
        return {stored.to_key(_convert(key, Any, "base64")): item for key, item in pairs}
    fields = {
        name: item for name, item in node.items() if not name.startswith("$") and item != _ABSENT
    }
    extras = _get_fields(node[stored.EXTRA]) if stored.EXTRA in node else {}
    return {**fields, **node.get(stored.UNSET, {}), **extras}


def _find_record(node: dict[str, Any], hint: TypeHint) -> UnionMember | None:
    """Return the class of the annotation in whose layout to write the node's fields."""
    members = [member for member in hint.members if records.field_names(member.cls) is not None]
    name = str(node.get(stored.TYPE, "")).rpartition(":")[2].rpartition(".")[2]
    if named := [member for member in members if member.cls.__name__ == name]:
        return named[0]
    if len(hint.members) == 1:
        return members[0] if members else None
    if stored.VALUE in node or any(issubclass(m.concrete, Mapping) for m in hint.members):
        return None
    # The services name the class differently. Validation chooses it, so no tag may be guessed.
    untagged = [member for member in members if not _get_tag(member.cls)]
    given = _get_fields(node).keys()
    return min(untagged, key=lambda m: len(given ^ {*_list_fields(m.cls)}), default=None)


def _list_fields(cls: type) -> Iterable[str]:
    return records.field_names(cls) or ()


def _get_tag(cls: type) -> dict[str, Any]:
    config = getattr(cls, "__struct_config__", None)
    return {} if config is None or config.tag is None else {config.tag_field: config.tag}


def _get_pydantic_config(cls: type) -> Mapping[str, Any]:
    return getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})


def _convert_record(fields: dict[str, Any], member: UnionMember, bytes_format: str) -> Any:
    cls: Any = member.cls
    if records.is_pydantic(cls):
        bytes_format = _get_pydantic_config(cls).get("val_json_bytes", "utf8")
    annotations = dict(field_annotations(member))
    for name, field in records.pydantic_fields(cls).items():
        if field.metadata:
            annotations[name] = Annotated[annotations[name], *field.metadata]
    values = {
        name: _convert(item, annotations.get(name, Any), bytes_format)
        for name, item in fields.items()
    }
    if records.is_root_model(cls):
        return values.get("root", values)
    result = _get_tag(cls)
    is_array = issubclass(cls, msgspec.Struct) and cls.__struct_config__.array_like
    if is_array or issubclass(cls, tuple):
        return [*result.values(), *_to_array(cls, values)]
    paths = _get_input_paths(cls)
    for name, value in values.items():
        *parents, key = paths.get(name, [name])
        target = result
        for parent in parents:
            target = target.setdefault(parent, {})
        target[key] = value
    return result


def _to_array(cls: type, values: dict[str, Any]) -> list[Any]:
    """Order the values by field. Only the last fields may be absent, or the rest would move up."""
    present = [name for name in _list_fields(cls) if name in values]
    for name, expected in zip(present, _list_fields(cls), strict=False):
        if name != expected:
            raise CodecError(
                f"`{expected}` is missing: add new fields of {cls.__name__} at its end"
            )
    return [values[name] for name in present]


def _get_input_paths(cls: type) -> dict[str, list[str]]:
    """Map the names of fields to the keys under which the class reads them, where they differ."""
    if not records.is_pydantic(cls):
        return {name: [key] for name, key in records.external_names(cls).items()}
    paths: dict[str, list[str]] = {}
    if not _get_pydantic_config(cls).get("validate_by_alias", True):
        return paths
    for name, field in records.pydantic_fields(cls).items():
        for alias in getattr(field.validation_alias, "choices", [field.validation_alias]):
            path = getattr(alias, "path", [alias or name])
            if all(isinstance(key, str) for key in path):
                paths.setdefault(name, path)
        if name not in paths:
            raise CodecError(
                f"{cls.__name__}.{name} is read from a position in a list: add a name to its "
                "AliasChoices"
            )
    return paths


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
