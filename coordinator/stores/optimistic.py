"""Transactions emulated on a store that only offers multi-key compare-and-set.

The client reads the keys of a transaction, evaluates it locally, and writes the result on condition
that the keys are unchanged. After a conflict it starts over. ZooKeeper and Consul are such stores.
"""

from __future__ import annotations

import asyncio
import random
from abc import abstractmethod
from collections.abc import Mapping

import msgspec

from ..errors import LogUnavailable, ProtocolError
from ..runtime.backoff import Backoff
from .base import StoreLimits, StoreRolledBack
from .operations import GetResult, KeyValue, KVTransaction, KVTransactionResult, PutIfAbsent
from .retrying import RetryingStore
from .snapshot import AccessSet, KVSnapshot, collect_access_set
from .url import StoreURL

_MAX_CONFLICT_BACKOFF = 0.02


class VersionedKey(msgspec.Struct, frozen=True):
    """A key as it was read, with the `cas_version` that the store compares to detect a change.

    A negative `cas_version` means that only the name was listed, so the revisions are unknown.
    """

    pair: KeyValue
    cas_version: int
    parts: tuple[str, ...] = ()
    """The names of the separately stored parts of a large value."""


class OptimisticStore(RetryingStore):
    """A `KeyValueStore` built on the subclass's `_read_snapshot` and `_compare_and_write`."""

    limits: StoreLimits

    def __init__(self, url: StoreURL, *, request_seconds: float | None = None) -> None:
        super().__init__(request_seconds)
        self.url = url
        self._horizon = f"{url.prefix}/horizon".encode()
        self._compared: dict[bytes, VersionedKey] = {}
        """Cache of the few keys that guard the insertion of new records."""
        self._members = f"{url.prefix}/member/".encode()
        self._revisions: Mapping[bytes, int] = {}
        """Last seen revisions of the horizon and the heartbeats. Only a restore lowers them."""

    @abstractmethod
    async def _read_snapshot(
        self, access: AccessSet, seconds: float
    ) -> Mapping[bytes, VersionedKey]:
        """Read all keys and ranges of a transaction from one snapshot.

        A range that is only read may be truncated at its limit plus one. Raises `LogUnavailable`.
        """

    @abstractmethod
    async def _compare_and_write(
        self,
        unchanged: Mapping[bytes, VersionedKey | None],
        changed: Mapping[bytes, KeyValue | None],
        seconds: float,
    ) -> int | None:
        """Atomically write `changed` if the keys in `unchanged` are still as they were read.

        None means delete in `changed`, and absent in `unchanged`.

        Returns:
            The revision of the write, or None after a conflict, in which case nothing was written.

        Raises:
            LogUnavailable: The write may or may not have been applied.
        """

    async def _load(self, access: AccessSet, seconds: float) -> Mapping[bytes, VersionedKey]:
        """Call `_read_snapshot`. A subclass that encodes values decodes them here."""
        return await self._read_snapshot(access, seconds)

    async def _commit(
        self,
        unchanged: Mapping[bytes, VersionedKey | None],
        changed: Mapping[bytes, KeyValue | None],
        seconds: float,
    ) -> int | None:
        """Call `_compare_and_write`. A subclass that encodes values does so here."""
        return await self._compare_and_write(unchanged, changed, seconds)

    async def _attempt(self, txn: KVTransaction, seconds: float) -> KVTransactionResult:
        clock = asyncio.get_running_loop().time
        deadline, backoff = clock() + seconds, Backoff(0.001, _MAX_CONFLICT_BACKOFF)
        access = collect_access_set(txn)
        entries = self._cached_snapshot(txn)
        while True:
            if entries is None:
                # Reads overlap, so compare only with those that ended before this one began.
                revisions = self._revisions
                entries = await self._load(access, deadline - clock())
                self._check_revisions(revisions, entries)
                self._cache_compared_keys(txn, entries)
            snapshot = KVSnapshot({key: entry.pair for key, entry in entries.items()}, {})
            result = snapshot.perform(txn, _PENDING_REVISION)
            if not snapshot.changed:
                return result
            unchanged = {key: entries.get(key) for key in access.keys | snapshot.changed.keys()}
            revision = await self._write(txn, access, unchanged, snapshot.changed, deadline)
            if revision is not None:
                return _with_revision(result, revision)
            entries = None
            if clock() + backoff.delay > deadline:
                raise LogUnavailable(
                    "write to the decision log timed out after repeated compare-and-set conflicts"
                )
            await asyncio.sleep(random.uniform(0, backoff.advance()))

    async def _write(
        self,
        txn: KVTransaction,
        access: AccessSet,
        unchanged: dict[bytes, VersionedKey | None],
        changed: dict[bytes, KeyValue | None],
        deadline: float,
    ) -> int | None:
        """Apply a transaction. All its single keys are written or compared in one atomic request.

        Keys of range deletes that do not fit into that request are deleted first, from the last one
        backwards and under the transaction's outermost comparisons.
        """
        clock, maximum = asyncio.get_running_loop().time, self.limits.operations
        if len(access.keys) > maximum:
            raise ProtocolError(
                f"a write of {len(access.keys)} keys exceeds the limit of {maximum} in {self.url}"
            )
        guards = {
            compare.key: unchanged[compare.key] for compare in txn.compares if not compare.end
        }
        ranged = sorted(changed.keys() - access.keys)
        while len(unchanged) >= maximum and ranged:  # one operation is left for `_commit`
            batch = [ranged.pop() for _ in range(min(len(ranged), max(maximum - len(guards), 1)))]
            expected = guards | {key: unchanged.pop(key) for key in batch}
            deleted = {key: changed.pop(key) for key in batch}
            revision = await self._commit(expected, deleted, deadline - clock())
            if revision is None or not changed:
                return revision
        return await self._commit(unchanged, changed, deadline - clock())

    def _cached_snapshot(self, txn: KVTransaction) -> Mapping[bytes, VersionedKey] | None:
        """Return the cached guard keys if the transaction only inserts new records, else None.

        Such a transaction needs no read: its write fails if a record exists or a guard has changed.
        """
        if not txn.then or not all(isinstance(operation, PutIfAbsent) for operation in txn.then):
            return None
        keys = [operation.key for operation in txn.compares]
        if not all(key in self._compared for key in keys):
            return None
        return {key: self._compared[key] for key in keys}

    def _cache_compared_keys(
        self, txn: KVTransaction, entries: Mapping[bytes, VersionedKey]
    ) -> None:
        self._compared |= {
            compare.key: entries[compare.key] for compare in txn.compares if compare.key in entries
        }

    def _check_revisions(
        self, before: Mapping[bytes, int], entries: Mapping[bytes, VersionedKey]
    ) -> None:
        """Raise `StoreRolledBack` if a regularly rewritten key has an older revision again."""
        revisions = {
            key: entry.pair.modified
            for key, entry in entries.items()
            if entry.cas_version >= 0 and (key == self._horizon or key.startswith(self._members))
        }
        if any(revision < before.get(key, 0) for key, revision in revisions.items()):
            raise StoreRolledBack(
                f"{self.url} was restored from a backup while this process used it"
            )
        if revisions:
            self._revisions = revisions


_PENDING_REVISION = -1
"""Placeholder for the revision of a transaction's writes until the store reports it."""


def _with_revision(result: KVTransactionResult, revision: int) -> KVTransactionResult:
    """Fill in the revision wherever a transaction read its own writes."""
    results = tuple(
        _with_revision(nested, revision)
        if isinstance(nested, KVTransactionResult)
        else _get_result_with_revision(nested, revision)
        if isinstance(nested, GetResult)
        else nested
        for nested in result.results
    )
    return KVTransactionResult(result.succeeded, results, revision)


def _get_result_with_revision(result: GetResult, revision: int) -> GetResult:
    if all(pair.modified != _PENDING_REVISION for pair in result.pairs):
        return result
    pairs = (
        pair
        if pair.modified != _PENDING_REVISION
        else KeyValue(
            pair.key,
            pair.value,
            pair.created if pair.created != _PENDING_REVISION else revision,
            revision,
            1,
        )
        for pair in result.pairs
    )
    return GetResult(tuple(pairs), result.count, result.more)
