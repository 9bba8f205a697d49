"""Compaction of etcd's revision history, which the log does not need."""

from __future__ import annotations

import asyncio
import logging

from syncpoint.coordinator.errors import LogFull, LogUnavailable
from syncpoint.coordinator.etcd.client import Etcd
from syncpoint.coordinator.log.shared.layout import is_unchanged
from syncpoint.coordinator.log.shared.store import Store, available
from syncpoint.coordinator.runtime.logs import log_event
from syncpoint.coordinator.stores.operations import Conditional, Pair, Put

logger = logging.getLogger("syncpoint.log")

HISTORY_SECONDS = 300.0
"""Minimum history to retain for other clients that watch etcd. Kubernetes uses the same value."""
AUTOMATIC_SECONDS = 4000.0
"""Seconds to wait for etcd's automatic compaction, which runs within an hour if enabled."""
ONLY_ROOT = "only a user with the role root may compact them"
AUTOMATIC = "start every member with --auto-compaction-retention=10m"


class Compaction:
    """Compactor of old etcd revisions. Only one Syncpoint process compacts at a time.

    A process that sees the key `compaction` unchanged for `HISTORY_SECONDS` knows that all earlier
    revisions are older than that. It rewrites the key and compacts up to its previous revision.

    If only root may compact, it checks that etcd compacts automatically.
    """

    def __init__(self, etcd: Etcd, prefix: str) -> None:
        self._etcd = etcd
        self._key = f"{prefix}/compaction".encode()
        self._seen: Pair | None = None
        self._since = 0.0
        self._left: tuple[int, float] | None = None
        """A revision that this process may not compact, and when monitoring of it started."""

    async def compact(self, store: Store) -> None:
        """Compact if it is due. Raises `LogUnavailable`."""
        key, now = self._key, asyncio.get_running_loop().time()
        (pair,) = await store.read_ones(key)
        if pair is not None and (self._seen is None or pair.modified != self._seen.modified):
            self._seen, self._since = pair, now
            return
        if pair is not None and now - self._since < HISTORY_SECONDS:
            return
        step = Conditional((is_unchanged(key, pair),), (Put(key, b""),))
        try:
            (result,) = await store.write(step)
            is_ours = result.succeeded
        except LogFull:
            self._since, is_ours = now, True  # every process compacts then, which is harmless
        if is_ours and pair is not None:
            try:
                if not await available(self._etcd.compact(pair.modified)):
                    await self._watch(pair.modified, now)
            except LogUnavailable as error:
                _complain(str(error))

    async def _watch(self, revision: int, now: float) -> None:
        """Warn about once an hour if the revision is still not compacted."""
        first, since = self._left = self._left or (revision, now)
        if await available(self._etcd.has_dropped(first)):
            self._left = None
        elif now - since >= AUTOMATIC_SECONDS:
            self._left = None
            _complain(f"{ONLY_ROOT}: {AUTOMATIC}")


def _complain(reason: str) -> None:
    message = "etcd keeps old revisions, and grows: %s"
    log_event(logger, logging.WARNING, "no-compaction", message, reason, error=reason)
