"""Name and import the modules, classes and functions in pydantic `ImportString` fields."""

from __future__ import annotations

import pkgutil
from contextlib import suppress
from functools import lru_cache
from types import ModuleType
from typing import Any, get_args

from . import records


def import_fields(cls: Any) -> frozenset[str]:
    """Return the names of the fields whose annotation has an `ImportString` at any depth."""
    return _import_fields(cls)


@lru_cache(1024)
def _import_fields(cls: type) -> frozenset[str]:
    return frozenset(
        name
        for name, field in records.pydantic_fields(cls).items()
        if any(map(_has_import_string, (field.annotation, *field.metadata)))
    )


def _has_import_string(annotation: Any) -> bool:
    cls = annotation if isinstance(annotation, type) else type(annotation)
    if cls.__name__ == "ImportString" and records.is_from_pydantic(cls):
        return True
    return any(map(_has_import_string, get_args(annotation)))


def import_path(value: Any) -> str | None:
    """Return the path under which `resolve` finds exactly this value, or None."""
    if isinstance(value, ModuleType):
        return value.__name__
    with suppress(AttributeError, ImportError, ValueError):
        path = f"{value.__module__}:{value.__qualname__}"
        if resolve(path) == value:
            return path
    return None


def resolve(path: str) -> Any:
    """Import a path. Raises `ImportError`, `AttributeError` or `ValueError`."""
    return pkgutil.resolve_name(path)
