"""Keep the digits of a JSON number that Pydantic would read into a `Decimal` by way of a float.

Pydantic reads a string exactly, so such a number is quoted first. The type decides where, because
an equal number in an untyped field must stay a number. Where a union allows both, only the result
shows which one Pydantic has chosen.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from decimal import Decimal
from functools import reduce
from operator import getitem
from typing import Any, Literal, get_args, get_origin

import msgspec

from syncpoint.coordinator.values import records
from syncpoint.coordinator.values.hints import UnionMember, describe, field_annotations

from .json_parts import walk

_MAY_BE_ROUNDED = re.compile(rb"[:,\[]\s*-?(?:[\d.]{17}|[\d.]+[eE][+-]?\d{3})")

Path = tuple[str | int, ...]
Reader = tuple[Path, object]
"""A position below a node, and an annotation by which it may be read."""


def quote_long_decimals(data: bytes, value_type: object) -> tuple[bytes, set[Decimal]]:
    """Quote each long number that is read as a `Decimal`.

    Returns:
        The document, and the rounded values of the long numbers that are only possibly read so.
    """
    rounded: set[Decimal] = set()
    if not _MAY_BE_ROUNDED.search(b"[" + data):
        return data, rounded
    try:
        document = json.loads(data.decode(), parse_float=msgspec.Raw, parse_constant=msgspec.Raw)
        return msgspec.json.encode(_quote(document, [((), value_type)], rounded)), rounded
    except ValueError, RecursionError:
        return data, rounded  # the type's own decoder explains the error


def reject_rounded(value: object, rounded: set[Decimal]) -> None:
    """Raise `ValueError` if a decoded value has a `Decimal` that is among the rounded ones."""
    if not rounded:
        return
    for _, _, part in walk([value]):
        if isinstance(part, Decimal) and part.is_finite() and part in rounded:
            raise ValueError(
                "a long number would be rounded, because a union allows both Decimal and another "
                "type for it: send it as a string, or allow only Decimal there"
            )


def _quote(node: Any, readers: list[Reader], rounded: set[Decimal]) -> object:
    """Quote the numbers in a node that all their possible readers take as a `Decimal`."""
    members = [each for path, annotation in readers if not path for each in _expand(annotation)]
    if isinstance(node, msgspec.Raw | int):
        classes = {member.cls for member in members}
        if Decimal in classes:
            quoted = _quote_if_rounded(node, is_integer_allowed=int in classes)
            if not classes & {object, str, float}:
                return quoted
            if isinstance(quoted, str) and _round(quoted) != Decimal(quoted):
                rounded.add(_round(quoted))
    elif isinstance(node, dict | list):
        parts = [(path, annotation) for path, annotation in readers if path]
        for member in _select_members(node, members):
            parts += _list_parts(node, member)
        by_key: dict[Any, list[Reader]] = {}
        for (key, *rest), annotation in parts:
            if _has_path(node, (key,)):
                by_key.setdefault(key, []).append((tuple(rest), annotation))
        for key, inner in by_key.items():
            node[key] = _quote(node[key], inner, rounded)
    return node


def _expand(annotation: object) -> Iterator[UnionMember]:
    """Yield an annotation's alternatives, with `object` for any class, and without root models."""
    hint = describe(annotation)
    if hint.is_open:
        yield UnionMember(object)
    for member in hint.members:
        if records.is_root_model(member.cls):
            yield from _expand(field_annotations(member)["root"])
        else:
            yield member


def _select_members(node: object, members: list[UnionMember]) -> list[UnionMember]:
    """Return the alternatives of a union that fit a container best."""
    if len(members) < 2:
        return members
    ratings = [_rate_fit(node, member.cls) for member in members]
    best = max(ratings)
    return [member for member, rating in zip(members, ratings, strict=True) if rating == best]


def _rate_fit(node: Any, cls: type) -> int:
    """Return -1 if a required field is absent or a tag differs, or else the number of tags."""
    tags = 0
    for name, field in records.pydantic_fields(cls).items():
        paths = [path for path in _list_paths(cls, name) if _has_path(node, path)]
        if not paths and field.is_required():
            return -1
        if paths and get_origin(field.annotation) is Literal:
            allowed = [getattr(tag, "value", tag) for tag in get_args(field.annotation)]
            if reduce(getitem, paths[0], node) not in allowed:
                return -1
            tags += 1
    return tags


def _has_path(node: Any, path: Path) -> bool:
    try:
        reduce(getitem, path, node)
    except LookupError, TypeError:
        return False
    return True


def _quote_if_rounded(number: msgspec.Raw | int, *, is_integer_allowed: bool) -> object:
    if isinstance(number, int):
        return number if is_integer_allowed or abs(number) < 2**53 else str(number)
    text = bytes(number).decode()
    is_exact = text == "NaN" or _round(text) == Decimal(text)
    return number if is_exact else text


def _round(number: str) -> Decimal:
    return Decimal(repr(float(number)))


def _list_parts(node: dict[str, object] | list[object], member: UnionMember) -> Iterator[Reader]:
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
    elif member.cls is object or isinstance(node, member.concrete):
        yield from (((key,), Any) for key in (node if isinstance(node, dict) else range(len(node))))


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
