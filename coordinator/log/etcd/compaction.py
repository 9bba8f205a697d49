"""Compaction of etcd's revision history, which the log does not need."""

from __future__ import annotations

import asyncio
import logging

from ...errors import LogFull, LogUnavailable
from ...runtime.log_setup import emit
from ...stores.etcd.client import EtcdStore
from ...stores.operations import (
    KeyValue,
    KVTransaction,
    Put,
)
from ..kv.store import LogStore, is_unchanged, raise_as_unavailable

logger = logging.getLogger("syncpoint.log")


HISTORY_SECONDS = 300.0
"""Minimum history to retain for other clients that watch etcd. Kubernetes uses the same value."""
AUTO_COMPACTION_TIMEOUT = 4000.0
"""Seconds to wait for etcd's automatic compaction, which runs within an hour if enabled."""
ROOT_REQUIRED = "only a user with the role root may compact them"
AUTO_COMPACTION_HINT = "start every member with --auto-compaction-retention=10m"


class EtcdCompactor:
    """Compactor of old etcd revisions. Only one Syncpoint process compacts at a time.

    A process that sees the key `compaction` unchanged for `HISTORY_SECONDS` knows that all earlier
    revisions are older than that. It rewrites the key and compacts up to its previous revision.

    If only root may compact, it checks that etcd compacts automatically.
    """

    def __init__(self, etcd: EtcdStore, prefix: str) -> None:
        self._etcd = etcd
        self._key = f"{prefix}/compaction".encode()
        self._checkpoint: KeyValue | None = None
        self._checkpoint_seen_at = 0.0
        self._uncompacted: tuple[int, float] | None = None
        """A revision that this process may not compact, and when monitoring of it started."""

    async def compact(self, store: LogStore) -> None:
        """Compact if it is due. Raises `LogUnavailable`."""
        key = self._key
        now = asyncio.get_running_loop().time()
        (pair,) = await store.read_keys(key)
        if pair is not None and (
            self._checkpoint is None or pair.modified != self._checkpoint.modified
        ):
            self._checkpoint = pair
            self._checkpoint_seen_at = now
            return
        if pair is not None and now - self._checkpoint_seen_at < HISTORY_SECONDS:
            return
        step = KVTransaction((is_unchanged(key, pair),), (Put(key, b""),))
        try:
            (result,) = await store.write(step)
            is_ours = result.succeeded
        except LogFull:
            # Every process compacts then, which is harmless.
            self._checkpoint_seen_at = now
            is_ours = True
        if is_ours and pair is not None:
            try:
                if not await raise_as_unavailable(self._etcd.compact(pair.modified)):
                    await self._monitor_auto_compaction(pair.modified, now)
            except LogUnavailable as error:
                _warn_not_compacted(str(error))

    async def _monitor_auto_compaction(self, revision: int, now: float) -> None:
        """Warn about once an hour if the revision is still not compacted."""
        if self._uncompacted is None:
            self._uncompacted = (revision, now)
        first, since = self._uncompacted
        if await raise_as_unavailable(self._etcd.is_compacted(first)):
            self._uncompacted = None
        elif now - since >= AUTO_COMPACTION_TIMEOUT:
            self._uncompacted = None
            _warn_not_compacted(f"{ROOT_REQUIRED}: {AUTO_COMPACTION_HINT}")


def _warn_not_compacted(reason: str) -> None:
    message = "etcd keeps old revisions, and grows: {error}"
    emit(logger, logging.WARNING, "no-compaction", message, error=reason)
