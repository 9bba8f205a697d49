"""Estimate how many connections a server or pooler can give this process.

A full server rejects a connection immediately, which fails a transaction. A full pooler such as
PgBouncer silently queues it instead, so a slow response means the same. In both cases the limit
drops, the coordinator admits fewer transactions, and the limit then grows by one per interval.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import monotonic

from syncpoint.coordinator.runtime.alarm import alarm_of

ONE_MORE_SECONDS = 2.0
"""Seconds per increase of the limit after a rejected connection."""

SILENCE_SECONDS = 0.5
"""A pooler with a free backend responds within this many seconds."""

ONE_MORE_AFTER_SILENCE = 10.0
"""Longer, because one connection too many can make several processes wait for each other."""

FIRST_OF_POOLER = 8
"""Enough to keep a process busy; two such processes fit PgBouncer's default pool of 20."""

ONE_MORE_AT_FIRST = 0.5


class Room:
    """Adaptive limit on concurrent connections, up to `maximum`."""

    def __init__(self, maximum: int) -> None:
        self._most = maximum
        self._known = maximum
        """The limit observed at `_known_at`. It grows by one every `_growth_interval` seconds."""
        self._known_at = 0.0
        self._pause = ONE_MORE_SECONDS

    @property
    def at_once(self) -> int:
        """The current number of concurrent connections allowed; at least one."""
        growth = int((monotonic() - self._known_at) / self._pause)
        return max(1, min(self._known + growth, self._most))

    @property
    def is_silent(self) -> bool:
        """True if a pooler recently had no free backend."""
        return self._pause == ONE_MORE_AFTER_SILENCE and self.at_once < self._most

    def begin_slowly(self) -> None:
        """Start with a low limit, because other processes may already use the pooler."""
        self._is_for(min(self._most, FIRST_OF_POOLER), ONE_MORE_AT_FIRST)

    def refused(self, in_use: int) -> None:
        """Lower the limit to the connections in use, after the server rejected another."""
        self._is_for(in_use, ONE_MORE_SECONDS)

    @contextmanager
    def expecting(self, in_use: Callable[[], int]) -> Iterator[None]:
        """Lower the limit to `in_use()` if the block's request to a pooler is slow to return."""
        loop, key = asyncio.get_running_loop(), object()

        def silent() -> None:
            self._is_for(in_use(), ONE_MORE_AFTER_SILENCE)

        timer = alarm_of(loop)
        timer.set(key, loop.time() + SILENCE_SECONDS, silent)
        try:
            yield
        finally:
            timer.clear(key)

    def _is_for(self, count: int, interval: float) -> None:
        self._known, self._known_at, self._pause = count, monotonic(), interval
