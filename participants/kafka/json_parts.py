"""Reach the parts of a model, including the items of the iterators that a dump consumes."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from datetime import date, datetime
from types import GeneratorType
from typing import Any
from uuid import UUID

from syncpoint.coordinator.values import records

_SKIPPED = frozenset({str, int, float, bool, type(None), date, datetime, UUID})
_MAPPINGS = (dict, frozendict)
_COLLECTIONS = (list, tuple, set, frozenset, deque)


class RecordingIterator:
    """An iterator that keeps the items that it has yielded."""

    def __init__(self, source: Iterator[object], recordings: list[RecordingIterator]) -> None:
        self.items: list[object] = []
        self.is_exhausted = False
        self._source = source
        self._recordings = recordings

    def __iter__(self) -> RecordingIterator:
        return self

    def __next__(self) -> object:
        try:
            holder = [next(self._source)]  # the item itself may need a replacement
        except StopIteration:
            self.is_exhausted = True
            raise
        record_iterators(holder, self._recordings)
        self.items += holder
        return holder[0]


def record_iterators(value: object, recordings: list[RecordingIterator]) -> None:
    """Replace each lazy iterable in a value by a recording, and add that to `recordings`."""
    for holder, key, part in walk(value):
        if type(part) is RecordingIterator and part.is_exhausted:  # the value is sent again
            source = iter(part.items)
        elif type(part) is GeneratorType or type(part).__name__ == "ValidatorIterator":
            source = part
        else:
            continue
        if isinstance(holder, tuple | set | frozenset | frozendict):
            continue
        recordings.append(RecordingIterator(source, recordings))
        if isinstance(holder, list | deque | dict):
            holder[key] = recordings[-1]
        else:
            object.__setattr__(holder, key, recordings[-1])


def walk(value: object) -> Iterator[tuple[Any, Any, Any]]:
    """Yield the holder, the key and the value of each part, except for the common scalars."""
    seen = {id(value)}
    holders = [value]
    for holder in holders:  # grows while it is read
        for key, part in _list_items(holder):
            if type(part) not in _SKIPPED:
                yield holder, key, part
                if id(part) not in seen:
                    seen.add(id(part))
                    holders.append(part)


def _list_items(holder: Any) -> Iterable[tuple[Any, object]]:
    if isinstance(holder, _MAPPINGS):
        return list(holder.items())
    if isinstance(holder, _COLLECTIONS):
        return list(enumerate(holder))
    names = records.field_names(type(holder)) or ()
    if names and hasattr(holder, "__dict__"):  # `getattr` would load an expired attribute
        attributes = vars(holder)
        if _SKIPPED.issuperset(map(type, attributes.values())):  # the common case
            return ()
        return [(name, attributes.get(name)) for name in names]
    return [(name, getattr(holder, name, None)) for name in names]
