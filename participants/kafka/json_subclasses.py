"""Find the fields that Pydantic omits when it writes a subclass's instance as its base class.

Sending them instead would be unsafe: a base class may be declared to hide a password hash.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

from syncpoint.coordinator.values import records
from syncpoint.coordinator.values.hints import UnionMember, field_annotations, reachable_classes

from .json_parts import RecordingIterator


def find_omissions(value: object, dumped: object, annotation: object = Any) -> Iterator[str]:
    """Describe each object in `value` whose own class has fields that `dumped` lacks."""
    cls = type(value)
    if records.is_root_model(cls):
        root = records.pydantic_fields(cls)["root"].annotation
        yield from find_omissions(vars(value)["root"], dumped, root)
    elif isinstance(value, RecordingIterator):
        yield from find_omissions(value.items, dumped, annotation)
    elif isinstance(dumped, list) and isinstance(value, list | tuple | set | frozenset | deque):
        for item, part in zip(value, dumped, strict=False):
            yield from find_omissions(item, part, annotation)
    elif isinstance(dumped, dict) and isinstance(value, Mapping):
        for item, part in zip(value.values(), dumped.values(), strict=False):
            yield from find_omissions(item, part, annotation)
    elif isinstance(dumped, dict) and _has_fields(cls):
        yield from _check_object(value, dumped, annotation)


def dump_as(cls: Any, value: object) -> object:
    """Return the JSON data that the Pydantic class `cls` writes for a value."""
    return cls.__pydantic_serializer__.to_python(value, mode="json", by_alias=True, round_trip=True)


def _check_object(value: object, dumped: dict[str, object], annotation: object) -> Iterator[str]:
    cls = type(value)
    keys = _map_fields_to_keys(cls)
    extras = getattr(value, "__pydantic_extra__", None) or {}
    if not dumped.keys() >= {*keys.values(), *extras}:
        yield from _compare_with_bases(value, dumped, annotation)
    annotations = field_annotations(UnionMember(cls))
    for name, key in keys.items():
        if isinstance(part := dumped.get(key), dict | list):
            yield from find_omissions(getattr(value, name), part, annotations.get(name, Any))


def _compare_with_bases(
    value: object, dumped: dict[str, object], annotation: object
) -> Iterator[str]:
    """Tell a declared base class from an exclusion or a serializer, which omit on purpose."""
    cls = type(value)
    declared = reachable_classes(annotation)
    for base in cls.__mro__[1:]:
        if base in declared and _has_fields(base) and _list_keys(base, value) == dumped.keys():
            own = _list_keys(cls, value)
            if len(own) > len(dumped):
                omitted = own - dumped.keys()
                # The names of extra fields are data, which an error must not quote.
                names = sorted(omitted & set(_map_fields_to_keys(cls).values()))
                yield (
                    f"a {cls.__name__} in a field of type {base.__name__} would lose "
                    f"{', '.join(names) or 'its extra fields'}"
                )
            return


def _has_fields(cls: type) -> bool:
    return records.is_model(cls) or dataclasses.is_dataclass(cls)


def _map_fields_to_keys(cls: type) -> dict[str, str]:
    if not records.is_pydantic(cls):
        return {name: name for name in records.field_names(cls) or ()}
    fields = records.pydantic_fields(cls).items()
    return {name: field.serialization_alias or name for name, field in fields if not field.exclude}


def _list_keys(cls: type, value: object) -> set[str]:
    """Return the keys that `cls` writes for a value."""
    is_abstract = cls.__module__.startswith("pydantic")  # `BaseModel` itself has no serializer
    if is_abstract or "__pydantic_serializer__" not in vars(cls):
        return set(_map_fields_to_keys(cls).values())
    dumped = dump_as(cls, value)
    return set(dumped) if isinstance(dumped, dict) else set()
