"""Convert values to a canonical form for hashing and comparison across processes.

Fields at their default value are omitted, so adding a field with a default does not change the form
of earlier calls. The order of fields, keys and set members is ignored too.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable
from functools import cache, cached_property
from operator import attrgetter
from typing import Any

import msgspec

encode = msgspec.json.Encoder(order="deterministic", enc_hook=repr).encode


class Canonicalizer:
    """Converts recordable values to a canonical form. Digests in saga journals depend on it."""

    plain_types = frozenset({str, int, float, bool, type(None), bytes})
    """The types whose values are already canonical."""

    def canonicalize(self, value: Any) -> Any:
        """Return nested lists, dicts and scalars that are equal whenever the inputs are equal."""
        cls = type(value)
        if cls in self.plain_types:
            return value
        layout = get_record_layout(cls)  # type: ignore[arg-type]
        if layout is not None:
            entries = self.extract_fields(layout, value)
            for name, item in entries.items():
                if type(item) not in self.plain_types:
                    entries[name] = self.canonicalize(item)
            entries = self.filter_named(entries)
            return entries if layout.tag is None else [layout.tag, entries]
        if isinstance(value, dict):
            entries = {key: self.canonicalize(item) for key, item in value.items()}
            if all(isinstance(key, str) for key in entries):
                return self.filter_named(entries)
            return self.sort_items(entries.items())
        if isinstance(value, list | tuple):
            return [self.canonicalize(item) for item in value]
        if isinstance(value, set | frozenset):
            return self.sort_items(self.canonicalize(item) for item in value)
        return self.convert_scalar(value)

    def extract_fields(self, layout: RecordLayout, value: object) -> dict[str, Any]:
        """Return the fields of `value` that differ from their defaults."""
        entries = dict(zip(layout.names, layout.values(value), strict=False))
        for name, default in layout.defaults:
            if entries[name] == default:
                del entries[name]
        return entries

    def filter_named(self, entries: dict[str, Any]) -> dict[str, Any]:
        """Filter the entries of a record or a dict with string keys. A hook for subclasses."""
        return entries

    def sort_items(self, parts: Iterable[Any]) -> list[Any]:
        """Return the parts as a list that does not depend on their order."""
        return sorted(map(encode, parts))

    def convert_scalar(self, value: object) -> object:
        """Convert a value that is not plain, a record or a container. A hook for subclasses."""
        return value


class RecordLayout:
    """The fields and defaults of a dataclass, a msgspec struct or a pydantic model."""

    def __init__(
        self,
        names: Iterable[str],
        constant_defaults: Iterable[tuple[str, Any]],
        default_factories: Iterable[tuple[str, Callable[[], Any]]],
        tag: str | int | None = None,
    ) -> None:
        self.names = tuple(names)
        # Two extra attributes ensure that the getter always returns a tuple.
        self.values = attrgetter(*self.names, "__class__", "__class__")
        self.constant_defaults = tuple(constant_defaults)
        self.default_factories = tuple(default_factories)
        self.tag = tag

    @cached_property
    def defaults(self) -> tuple[tuple[str, Any], ...]:
        """All defaults. Each factory is called once, on first access."""
        return (
            *self.constant_defaults,
            *((name, factory()) for name, factory in self.default_factories),
        )


@cache
def get_record_layout(cls: type) -> RecordLayout | None:
    """Return the layout of a class, or None if it is not a record type."""
    if issubclass(cls, msgspec.Struct):
        tag = cls.__struct_config__.tag
        return _layout_from_fields(msgspec.structs.fields(cls), msgspec.NODEFAULT, tag)
    if dataclasses.is_dataclass(cls):
        return _layout_from_fields(dataclasses.fields(cls), dataclasses.MISSING)
    model_fields: dict[str, Any] | None = getattr(cls, "model_fields", None)
    if model_fields is None:
        return None
    constant_defaults, default_factories = [], []
    for name, field in model_fields.items():
        if field.default_factory is None and not field.is_required():
            constant_defaults.append((name, field.get_default()))
        elif not (field.is_required() or getattr(field, "default_factory_takes_validated_data", 0)):
            default_factories.append((name, field.default_factory))
    return RecordLayout(model_fields, constant_defaults, default_factories)


def _layout_from_fields(
    fields: Iterable[Any], missing: object, tag: str | int | None = None
) -> RecordLayout:
    fields = tuple(fields)
    return RecordLayout(
        [field.name for field in fields],
        [(field.name, field.default) for field in fields if field.default is not missing],
        [
            (field.name, field.default_factory)
            for field in fields
            if field.default_factory is not missing
        ],
        tag,
    )
