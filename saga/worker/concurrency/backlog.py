"""Keep the long backlog of a limit in the log, so that it neither fills memory nor delays others.

A step's concurrency or rate limit (see `limits`) can make many sagas wait. A worker *unloads* the
excess: it drops those sagas from memory, and they wait in the log without an owner.

A call's limit key is known only once its saga has reached the step. If many calls already wait for
that key, the saga is unloaded with a *backlog due time*: a time in early 1970 that is a hash of the
limit and the key. The index of due times thus has each key's sagas side by side, oldest first. A
worker skips a key's part of the index while it has enough of those sagas in memory.

Any worker can continue a backlog, and a saga is unloaded once per wait. Keys with the same hash
share a backlog, which affects only their fairness.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from zlib import crc32

from syncpoint.coordinator.model import RunId

from ...journal.store import BACKLOG_DUE_TIMES

MAX_KEY_WAITERS = 200
"""The sagas of one key beyond which a worker unloads new ones, and loads no further batch."""

MAX_UNCOUNTED_WAITERS = 5_000
"""Further calls that wait for limits in memory reduce the room for new sagas."""


def derive_due_time(queue_name: str) -> int:
    """Return the backlog due time of a limit and key. All processes compute the same one."""
    return BACKLOG_DUE_TIMES[crc32(queue_name.encode()) % len(BACKLOG_DUE_TIMES)]


class LimitBacklogs:
    """Decides which waiting sagas one worker unloads, and which backlogs it reads."""

    def __init__(self) -> None:
        self._loaded: dict[RunId, int] = {}
        """The due times of the sagas that were loaded from a backlog and still wait."""
        self._counts = Counter[int]()

    def add(self, run: RunId, due_ms: int) -> None:
        """Note a saga that was loaded, if its due time is that of a backlog."""
        if due_ms in BACKLOG_DUE_TIMES and run not in self._loaded:
            self._loaded[run] = due_ms
            self._counts[due_ms] += 1

    def remove(self, run: RunId) -> int | None:
        """Note the end of a saga's wait. Return its due time if that backlog must be read again."""
        due_ms = self._loaded.pop(run, None)
        if due_ms is None:
            return None
        self._counts[due_ms] -= 1
        if not self._counts[due_ms]:
            del self._counts[due_ms]
        return due_ms if self._counts[due_ms] == MAX_KEY_WAITERS - 1 else None

    def iter_excess(self, waiters: Iterable[tuple[RunId, int]]) -> Iterator[RunId]:
        """Yield the sagas to unload, given all waiters for limits and their due times, in order."""
        places = Counter[int]()
        for run, due_ms in waiters:
            places[due_ms] += 1
            if places[due_ms] > MAX_KEY_WAITERS and run not in self._loaded:
                yield run

    def iter_ranges(self, first_ms: int, last_ms: int) -> Iterator[tuple[int, int]]:
        """Yield the parts of a range of due times that lie between the backlogs to skip."""
        for due_ms, count in sorted(self._counts.items()):
            if count >= MAX_KEY_WAITERS and first_ms <= due_ms <= last_ms:
                if first_ms < due_ms:
                    yield first_ms, due_ms - 1
                first_ms = due_ms + 1
        yield first_ms, last_ms
