"""Type tags, by which a stored value names its class for another process.

A value needs a tag if its annotation does not determine its class, as with a subclass or `Any`.
Stored values outlive deploys, so the lookup also finds a class that has moved to another module.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable
from datetime import datetime, time
from functools import reduce
from importlib import import_module
from operator import or_
from types import NoneType
from typing import Any, Union, get_args, get_origin
from weakref import WeakValueDictionary

from .scalars import MSGSPEC_SCALARS

COLLECTIONS = (list, tuple, set, frozenset, deque)
MAPPINGS = (dict, frozendict, OrderedDict, defaultdict, Counter)
_BUILTIN: dict[str, Any] = {
    cls.__name__: cls
    for cls in (
        str,
        int,
        float,
        bool,
        NoneType,
        datetime,
        time,
        Any,
        *MSGSPEC_SCALARS,
        *COLLECTIONS,
        *MAPPINGS,
    )
}
_STORED_TAGS = {
    f"syncpoint.{current}": f"syncpoint.{stored}"
    for current, stored in (
        ("coordinator.config:ServerConfig", "coordinator.config:Serve"),
        ("coordinator.engine.recovery:SweepResult", "coordinator.engine.recovery:Round"),
        (
            "coordinator.engine.recovery.rules:RecoveryCase",
            "coordinator.engine.recovery_rules:RecoveryCase",
        ),
        ("coordinator.model:BranchOutcome", "coordinator.model:Ending"),
        ("coordinator.model:BranchOutcomeKind", "coordinator.model:EndingKind"),
        ("coordinator.model:LogLocation", "coordinator.model:Home"),
        ("coordinator.participant:BlockedSession", "coordinator.participant:Waiter"),
        ("coordinator.participant:ParticipantBinding", "coordinator.participant:Binding"),
        ("coordinator.participant:ResourceBranchState", "coordinator.participant:Holding"),
        ("saga.core.model:SagaState", "saga.model:State"),
    )
}
"""Renamed and moved classes keep their released tags, which stored values may contain."""
_CURRENT_NAMES = {stored: current for current, stored in _STORED_TAGS.items()}
_recent: WeakValueDictionary[str, type] = WeakValueDictionary()
"""Avoids a search, and selects among classes that were defined repeatedly under one name."""


def name_class(cls: Any) -> Any:
    """Return the tag of a class: `module:qualname`, or `[origin, *arguments]` for a generic.

    Raises:
        ValueError: A type argument has no name, as with `Literal`.
    """
    generic = getattr(cls, "__pydantic_generic_metadata__", {})
    origin = get_origin(cls) or generic.get("origin")
    if origin is not None:
        head = "|" if origin is Union else name_class(origin)
        try:
            return [head, *map(name_class, get_args(cls) or generic["args"])]
        except ValueError:
            if not isinstance(cls, type):  # a generic pydantic model has a name of its own
                raise
    if cls is ...:
        return "..."
    if not isinstance(cls, type):
        raise ValueError(f"the type argument {cls!r} cannot be recorded: annotate the exact class")
    if cls in _BUILTIN.values():
        return cls.__name__
    name = f"{cls.__module__}:{cls.__qualname__}"
    _recent[name] = cls
    return _STORED_TAGS.get(name, name)


def find_class(tag: Any, expected: Iterable[type] = ()) -> Any:
    """Return the class with this tag, preferring `expected` classes and their subclasses.

    A class is still found after it has moved to another module, if its name is unambiguous.
    No module is imported on behalf of a tag, except Syncpoint's sagas, which load on first use.

    Raises:
        LookupError: This process has not loaded such a class.
    """
    if isinstance(tag, list):
        arguments = tuple(... if item == "..." else find_class(item) for item in tag[1:])
        if tag[0] in ("|", "Union"):  # both occur in stored values
            return reduce(or_, arguments)
        origins = [
            getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls
            for cls in expected
        ]
        return find_class(tag[0], origins)[arguments]
    if tag in _BUILTIN:
        return _BUILTIN[tag]
    tag = _CURRENT_NAMES.get(tag, tag)
    if tag.startswith("syncpoint.saga."):
        import_module("syncpoint.saga")
    expected = tuple(expected)
    recent = _recent.get(tag)
    for cls in expected:
        if f"{cls.__module__}:{cls.__qualname__}" == tag:
            return cls
    if recent is not None and any(base in expected for base in recent.__mro__):
        return recent
    cls = (
        _select(tag, with_subclasses(expected)) or recent or _select(tag, with_subclasses([object]))
    )
    if cls is None:
        raise LookupError(tag)
    _recent[tag] = cls
    return cls


def _select(tag: str, classes: list[type]) -> Any:
    module, _, qualname = tag.partition(":")
    named = [cls for cls in classes if cls.__qualname__ == qualname]
    in_module = [cls for cls in named if cls.__module__ == module]
    if in_module:
        return in_module[-1]
    return named[0] if len(named) == 1 else None


def with_subclasses(bases: Iterable[type]) -> list[type]:
    """List the classes and all their loaded subclasses, bases first."""
    classes = list(bases)
    seen = set(map(id, classes))
    for cls in classes:
        subclasses: list[type] = type.__subclasses__(cls)
        for subclass in subclasses:
            if id(subclass) not in seen:
                seen.add(id(subclass))
                classes.append(subclass)
    return classes
