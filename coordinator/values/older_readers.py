"""Decide whether release 0.2.0, which knows only plain JSON, would read a record correctly.

If not, the value is stored with the prefix `stored.EXACT`, which makes that release reject it.
"""

from __future__ import annotations

from typing import Any

import msgspec

from . import plain, records


def has_plain_layout(cls: Any) -> bool:
    """Return whether plain JSON restores a class unchanged from an object of its field names."""
    if issubclass(cls, msgspec.Struct):
        return not (cls.__struct_config__.array_like or records.external_names(cls))
    if records.is_model(cls):
        return records.validation_is_inert(cls)
    return not issubclass(cls, tuple)


def is_fixed_default(field: Any, value: object) -> bool:
    """Return whether applying the default of a pydantic field again gives `value`."""
    return field.default_factory is None and plain.is_identical(field.default, value)
