"""Keep the digits of a JSON number that Pydantic would read into a `Decimal` by way of a float.

Pydantic reads a string exactly, so such a number is quoted first. The type decides where, because
an equal number in an untyped field must stay a number.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import msgspec

from syncpoint.coordinator.values import records
from syncpoint.coordinator.values.hints import UnionMember, describe, field_annotations

_MAY_BE_ROUNDED = re.compile(rb"[:,\[]\s*-?(?:[\d.]{17}|[\d.]+[eE][+-]?\d{3})")

Path = tuple[str | int, ...]


def quote_long_decimals(data: bytes, value_type: object) -> bytes:
    """Return the document with a string for each long number that is read as a `Decimal`."""
    if not _MAY_BE_ROUNDED.search(b"[" + data):
        return data
    try:
        document = json.loads(data.decode(), parse_float=msgspec.Raw, parse_constant=msgspec.Raw)
        return msgspec.json.encode(_quote(document, value_type))
    except (ValueError, RecursionError):
        return data  # the type's own decoder explains the error


def _quote(node: Any, annotation: object) -> object:
    hint = describe(annotation)
    if isinstance(node, msgspec.Raw | int):
        classes = {member.cls for member in hint.members}
        if Decimal in classes and not (hint.is_open or classes & {str, float}):
            return _quote_if_rounded(node, is_integer_allowed=int in classes)
    for member in hint.members:
        if records.is_root_model(member.cls):
            node = _quote(node, field_annotations(member)["root"])
        elif isinstance(node, dict | list):
            for path, part in _list_parts(node, member):
                _quote_at(node, path, part)
    return node


def _quote_if_rounded(number: msgspec.Raw | int, *, is_integer_allowed: bool) -> object:
    if isinstance(number, int):
        return number if is_integer_allowed or abs(number) < 2**53 else str(number)
    text = bytes(number).decode()
    is_exact = text == "NaN" or Decimal(repr(float(text))) == Decimal(text)
    return number if is_exact else text


def _quote_at(node: Any, path: Path, annotation: object) -> None:
    try:
        child = node[path[0]]
    except (LookupError, TypeError):
        return
    if len(path) > 1:
        _quote_at(child, path[1:], annotation)
    elif isinstance(node, dict | list):
        node[path[0]] = _quote(child, annotation)  # type: ignore[index]


def _list_parts(
    node: dict[str, object] | list[object], member: UnionMember
) -> Iterator[tuple[Path, object]]:
    """Yield the possible positions of a container's parts, with their annotations."""
    if annotations := field_annotations(member):
        names = records.field_names(member.cls) or annotations
        for index, name in enumerate(names):
            for path in [(index,), *_list_paths(member.cls, name)]:
                yield path, annotations.get(name, Any)
    elif member.cls is tuple and ... not in member.args:
        yield from (((index,), item) for index, item in enumerate(member.args))
    elif member.args and isinstance(node, dict):
        yield from (((key,), member.args[-1]) for key in node if len(member.args) == 2)
    elif member.args:
        yield from (((index,), member.args[0]) for index in range(len(node)))


def _list_paths(cls: type, name: str) -> list[Path]:
    """Return the positions from which a field may be read."""
    field = records.pydantic_fields(cls).get(name)
    if field is None:
        return [(records.external_names(cls).get(name, name),)]
    alias = field.validation_alias or name
    choices = [*getattr(alias, "choices", [alias])]
    config = getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})
    if config.get("populate_by_name") or config.get("validate_by_name"):
        choices.append(name)
    return [tuple(getattr(choice, "path", [choice])) for choice in choices]
