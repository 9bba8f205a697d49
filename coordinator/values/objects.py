"""Take apart and rebuild objects without declared fields, so that `exact` can store them.

These are subclasses of built-in types, and custom types in pydantic models that compare by value.
They can occur in values that another process reads back, such as a saga's arguments and results.

An object is stored as the content of its built-in base class, if any, and its attributes. Its own
constructor does not run, because the arguments are unknown and it could change the value again.
State that a C extension keeps elsewhere is not captured, so `exact` accepts an object only if a
rebuilt copy equals it.
"""

from __future__ import annotations

from collections import OrderedDict
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

_DATE = ("year", "month", "day")
_TIME = ("hour", "minute", "second", "microsecond", "tzinfo")
_PARTS: dict[type, tuple[str, ...]] = {
    datetime: _DATE + _TIME,
    date: _DATE,
    time: _TIME,
    timedelta: ("days", "seconds", "microseconds"),
}
_MUTABLE = (list, set, dict, OrderedDict)
_BASES = (*_PARTS, *_MUTABLE, tuple, frozenset, frozendict, bytes, Decimal)
_BY_IDENTITY: Any = object.__eq__


def builtin_base(cls: type) -> Any:
    """Return the nearest built-in base class that holds content, or None."""
    return next((base for base in cls.__mro__[1:] if base in _BASES), None)


def is_builtin_subclass(cls: type) -> bool:
    """Return whether `cls` extends a built-in type that can be recorded."""
    return builtin_base(cls) is not None or issubclass(cls, UUID)


def compares_by_value(cls: type) -> bool:
    """Return whether `cls` defines equality, which connections and files do not."""
    return cls.__eq__ is not _BY_IDENTITY


def builtin_content(value: Any) -> Any:
    """Return the value as an instance of its built-in base class, or None if it has none."""
    base = builtin_base(type(value))
    return None if base is None else _instantiate(base, base, value)


def instance_attributes(value: object) -> dict[str, Any]:
    """Return the instance attributes, including those in slots."""
    state: Any = object.__getstate__(value)
    in_dict, in_slots = state if isinstance(state, tuple) else (state, {})
    return {**(in_dict or {}), **in_slots}


def build_object(cls: Any, base_value: Any, state: dict[str, Any]) -> Any:
    """Reverse `builtin_content` and `instance_attributes`. Native state raises `TypeError`."""
    base = builtin_base(cls)
    instance = object.__new__(cls) if base is None else _instantiate(base, cls, base_value)
    for name, item in state.items():
        object.__setattr__(instance, name, item)
    return instance


def _instantiate(base: Any, cls: type, source: Any) -> Any:
    if base in _PARTS:
        options = {"fold": source.fold} if base in (datetime, time) else {}
        parts = [getattr(base, name).__get__(source) for name in _PARTS[base]]
        return base.__new__(cls, *parts, **options)
    if base not in _MUTABLE:
        return base.__new__(cls, source)
    instance = base.__new__(cls)
    if issubclass(base, dict):
        for key, item in base.items(source):
            base.__setitem__(instance, key, item)
    else:
        base.__init__(instance, source)
    return instance
