"""Read-ahead for purging, in stores that list a whole directory to find its first keys."""

from __future__ import annotations

from collections import deque

from ...stores.operations import Get
from .keyspace import KeyRange
from .store import LogStore

READ_AHEAD = 2_000


class PurgeBacklog:
    """The expired keys of an index by time, listed once for many batches.

    Another process may delete them meanwhile, so each deletion must compare its key.
    """

    def __init__(self, store: LogStore, index: KeyRange) -> None:
        self._store = store
        self._index = index
        self._keys: deque[bytes] = deque()

    async def take(self, limit: int, before: bytes) -> list[bytes]:
        """Return up to `limit` of the first keys of the index that are below the key `before`."""
        if 0 < limit <= len(self._keys) and self._keys[limit - 1] < before:
            return [self._keys.popleft() for _ in range(limit)]
        size = max(limit, READ_AHEAD) if limit and self._store.limits.emulates_ranges else limit
        (page,) = await self._store.read(Get(self._index.start, before, size, keys_only=True))
        keys = [pair.key for pair in page.pairs]
        # A short backlog is cheap to list again.
        self._keys = deque(keys[limit:] if len(keys) > READ_AHEAD // 4 else ())
        return keys[: limit or None]

    def discard(self) -> bool:
        """Drop the keys that were read ahead; return whether there were any."""
        had_keys, self._keys = bool(self._keys), deque()
        return had_keys
