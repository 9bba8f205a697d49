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


class RecordingIterator:
    """An iterator that keeps the items that it has yielded."""

    def __init__(self, source: Iterator[object], recordings: list[RecordingIterator]) -> None:
        self.items: list[object] = []
        self._source = source
        self._recordings = recordings

    def __iter__(self) -> RecordingIterator:
        return self

    def __next__(self) -> object:
        holder = [next(self._source)]  # the item itself may need a replacement
        record_iterators(holder, self._recordings)
        self.items += holder
        return holder[0]


def record_iterators(value: object, recordings: list[RecordingIterator]) -> None:
    """Replace each lazy iterable in a value by a recording, and add that to `recordings`."""
    for holder, key, part in walk(value):
        is_lazy = isinstance(part, GeneratorType) or type(part).__name__ == "ValidatorIterator"
        if not is_lazy or isinstance(holder, tuple | set | frozenset | frozendict):
            continue
        recordings.append(RecordingIterator(part, recordings))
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
    if isinstance(holder, dict | frozendict):
        return list(holder.items())
    if isinstance(holder, list | tuple | set | frozenset | deque):
        return list(enumerate(holder))
    names = records.field_names(type(holder)) or ()
    if names and hasattr(holder, "__dict__"):  # `getattr` would load an expired attribute
        return [(name, vars(holder).get(name)) for name in names]
    return [(name, getattr(holder, name, None)) for name in names]
