"""In-process map whose entries expire."""

from __future__ import annotations

import time
from typing import Generic, TypeVar

_K = TypeVar("_K")
_V = TypeVar("_V")


class ExpiringMap(Generic[_K, _V]):
    """Keeps entries for at least `seconds`. Correctness must not depend on an expired entry."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._entries: dict[_K, tuple[float, _V]] = {}

    def put(self, key: _K, value: _V) -> None:
        now = time.monotonic()
        while self._entries:
            oldest = next(iter(self._entries))
            if self._entries[oldest][0] > now - self._seconds:
                break
            del self._entries[oldest]
        self._entries.pop(key, None)  # keep the dict ordered by insertion time
        self._entries[key] = now, value

    def get(self, key: _K) -> _V | None:
        entry = self._entries.get(key)
        return None if entry is None else entry[1]

    def __contains__(self, key: object) -> bool:
        return key in self._entries
