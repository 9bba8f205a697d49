"""Reject a value whose JSON would lack the expired attributes of a SQLAlchemy object.

A commit removes attributes from the object's `__dict__`, which is all that pydantic's serializer
reads: it omits them, without a lazy load or an error. It also omits deferred columns, but the user
chose to leave those out. SQLAlchemy is optional, so it is used only if the application imported it.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from datetime import date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

from . import records
from .errors import UnloadedAttribute

_Unloaded = dict[tuple[type, str], list[object]]
"""The objects that lack an attribute, by their class and its name."""

_SCALARS = frozenset({str, int, float, bool, bytes, type(None), date, datetime, Decimal, UUID})
_COLLECTIONS = (list, tuple, set, frozenset, deque)


def encode_loaded[Encoded](value: object, encode: Callable[[Any], Encoded]) -> Encoded:
    """Return `encode(value)`, or raise `UnloadedAttribute` if that needs an unloaded attribute."""
    may_have_rows = type(value) not in _SCALARS and "sqlalchemy.orm" in sys.modules
    if not may_have_rows or not (before := _find_unloaded(value)):
        return encode(value)
    try:
        encoded = encode(value)
    except Exception as error:
        is_failed_load = type(error).__module__.startswith("sqlalchemy.")
        if is_failed_load and (unloaded := _find_unloaded(value)):
            raise UnloadedAttribute(*next(iter(unloaded))) from error
        raise
    unloaded = _find_unloaded(value)
    if changed := _list_changed(before, unloaded):
        if any(isinstance(part, Iterator) for part in _walk(value, {})):
            raise UnloadedAttribute(*changed[0])  # a second encoding would find it empty
        encoded = encode(value)  # the lazy load may have followed the omission
    for (cls, name), instances in unloaded.items():
        if _is_needed(name, instances, lambda: encode(value) == encoded):
            raise UnloadedAttribute(cls, name)
    return encoded


def _find_unloaded(value: object) -> _Unloaded:
    """Return the unloaded fields of the saved objects in a value, without loading any."""
    unloaded: _Unloaded = {}
    _walk(value, unloaded)
    return unloaded


def _walk(value: object, unloaded: _Unloaded) -> list[Any]:
    """Return the parts of a value, and add their unloaded fields to `unloaded`."""
    seen: set[int] = set()
    parts: list[Any] = [value]
    has_serializer = False
    for part in parts:  # grows while it is read
        cls = type(part)
        if cls in _SCALARS or id(part) in seen:
            continue
        seen.add(id(part))
        if isinstance(part, _COLLECTIONS):
            parts += part
        elif cls is not dict and (names := records.field_names(cls)) is not None:
            attributes = getattr(part, "__dict__", {})
            for name in names:
                if name in attributes:
                    parts.append(attributes[name])
                elif (state := _get_state(part)) is None:
                    parts.append(getattr(part, name, None))  # a slot, or a field without a value
                elif name in state.expired_attributes and not _is_deferred(state, name):
                    unloaded.setdefault((cls, name), []).append(part)
            parts.append(getattr(part, "__pydantic_extra__", None))
            has_serializer = has_serializer or _defines_serializer(cls)
            if has_serializer:  # it can also send relationships and private attributes
                parts += attributes, getattr(part, "__pydantic_private__", None)
        elif isinstance(part, Mapping):
            parts += part.values()
    return parts


def _is_deferred(state: Any, name: str) -> bool:
    """Return whether the model defers a column, which then stays expired after `refresh()`."""
    return bool(getattr(state.mapper.attrs.get(name), "deferred", False))


def _defines_serializer(cls: type) -> bool:
    decorators: Any = getattr(cls, "__pydantic_decorators__", None)
    return bool(decorators and (decorators.model_serializers or decorators.field_serializers))


def _get_state(instance: object) -> Any:
    """Return the `InstanceState` of a mapped object, or None for any other."""
    if not hasattr(instance, "__dict__"):
        return None
    return sys.modules["sqlalchemy"].inspect(instance, raiseerr=False)


def _list_changed(before: _Unloaded, after: _Unloaded) -> list[tuple[type, str]]:
    """Return the attributes that an encoding has loaded, and that pydantic may have omitted."""
    keys = (key for key in before | after if records.is_pydantic(key[0]))
    return [key for key in keys if len(before.get(key, ())) != len(after.get(key, ()))]


def _is_needed(name: str, instances: list[object], encodes_as_before: Callable[[], bool]) -> bool:
    """Return whether a placeholder for an attribute changes the encoding, or makes it fail.

    Only the serializer knows whether it reads a field. It may be excluded, missing from the base
    class with which the object is annotated, or ignored by a custom serializer.
    """
    for instance in instances:
        vars(instance)[name] = object()
    try:
        is_changed = not encodes_as_before()
    except Exception:
        return True
    finally:
        for instance in instances:
            vars(instance).pop(name, None)
    return is_changed and encodes_as_before()  # a timestamp or an iterator changes it anyway
