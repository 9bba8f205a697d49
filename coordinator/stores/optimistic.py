"""Transactions emulated on a store that only offers multi-key compare-and-set.

The client reads the keys of a transaction, evaluates it locally, and writes the result on condition
that the keys are unchanged. After a conflict it starts over. ZooKeeper and Consul are such stores.
"""

from __future__ import annotations

import asyncio
import random
import re
import secrets
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from ..errors import ConfigurationError, LogUnavailable, ProtocolError
from ..runtime.retry import Backoff
from .base import RetryingStore, StoreLimits, StoreRolledBack
from .evaluation import AccessSet, KVSnapshot, collect_access_set
from .operations import (
    Get,
    GetResult,
    KeyValue,
    KVTransaction,
    KVTransactionResult,
    Put,
    PutIfAbsent,
)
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
        self._members = (f"{url.prefix}/member/".encode(), f"{url.prefix}/roster".encode())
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
        deadline = clock() + seconds
        backoff = Backoff(0.001, _MAX_CONFLICT_BACKOFF)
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
        clock = asyncio.get_running_loop().time
        maximum = self.limits.operations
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


INLINE = b"="
"""First byte of a stored value that is complete."""
_IN_PARTS = b"+"
"""First byte of a stored value that lists the names of its parts."""
_PART_NAME = re.compile("((?:[0-9a-f]{2})+)-[0-9a-f]{16}")


class ChunkedStore(OptimisticStore):
    """An `OptimisticStore` that splits values that are too large for one request into parts.

    The subclass's `_read_snapshot` and `_compare_and_write` handle values in their stored form.

    The parts are written first, and then the key with their names. They are deleted after the key.
    An interruption therefore leaves unreferenced parts at worst, which `OrphanCollector` deletes.
    """

    inline_bytes = 60_000
    """A longer value is stored in parts of `part_bytes` each."""
    part_bytes = 300_000

    @abstractmethod
    async def _write_part(self, name: str, value: bytes, seconds: float) -> None:
        """Store a part. Raises `LogUnavailable`."""

    @abstractmethod
    async def _read_part(self, name: str, seconds: float) -> bytes:
        """Return a part, or empty bytes if it does not exist."""

    @abstractmethod
    async def _list_parts(self, seconds: float) -> list[str]:
        """Return the names of all parts."""

    @abstractmethod
    async def _delete_parts(self, names: Sequence[str], seconds: float) -> None:
        """Delete parts, ignoring those that do not exist."""

    async def list_parts(self) -> list[str]:
        """Return the names of all parts."""
        return await self._retry(self._request_seconds, self._list_parts)

    async def delete_parts(self, names: Sequence[str]) -> None:
        """Delete parts that no key refers to, and that no write in progress can refer to."""
        await self._retry(self._request_seconds, lambda seconds: self._delete_parts(names, seconds))

    async def read_part_names(self, gets: Sequence[Get]) -> dict[bytes, tuple[str, ...]]:
        """Return the names of the parts of each key found, and possibly of neighboring keys."""
        access = collect_access_set(KVTransaction(then=tuple(gets)))
        stored = await self._retry(
            self._request_seconds, lambda seconds: self._read_snapshot(access, seconds)
        )
        return {key: _parse_part_names(entry.pair.value) for key, entry in stored.items()}

    async def fence_writers(self) -> None:
        """Make every write whose parts exist by now start over, unless it has been applied."""
        await self.perform(KVTransaction(then=(Put(self._epoch_key, secrets.token_bytes(8)),)))

    def parse_owner(self, name: str) -> bytes | None:
        """Return the key that a part was written for; None if its name is only a digest."""
        match = _PART_NAME.fullmatch(name)
        return None if match is None else self._key_prefix + bytes.fromhex(match[1])

    @property
    def _key_prefix(self) -> bytes:
        return f"{self.url.prefix}/".encode()

    @property
    def _epoch_key(self) -> bytes:
        return self._key_prefix + b"part-epoch"

    async def _load(self, access: AccessSet, seconds: float) -> Mapping[bytes, VersionedKey]:
        incomplete: set[tuple[str, ...]] = set()
        while True:
            seen: dict[bytes, VersionedKey] = {}
            for key, entry in (await self._read_snapshot(access, seconds)).items():
                names = _parse_part_names(entry.pair.value)
                value = b"" if names else entry.pair.value[1:]
                if names and access.needs_value(key):
                    parts = [await self._read_part(name, seconds) for name in names]
                    # The key was deleted meanwhile. If it is still there at the next read, the
                    # value is damaged, and the checksum of its reader reports that.
                    if not all(parts) and names not in incomplete:
                        incomplete.add(names)
                        break
                    value = b"".join(parts)
                seen[key] = VersionedKey(replace(entry.pair, value=value), entry.cas_version, names)
            else:
                return seen

    async def _commit(
        self,
        unchanged: Mapping[bytes, VersionedKey | None],
        changed: Mapping[bytes, KeyValue | None],
        seconds: float,
    ) -> int | None:
        if any(pair and len(pair.value) > self.inline_bytes for pair in changed.values()):
            # Read before any part exists, so that `fence_writers` stops this write.
            epoch = await self._read_snapshot(AccessSet(keys={self._epoch_key}), seconds)
            unchanged = {**unchanged, self._epoch_key: epoch.get(self._epoch_key)}
        stored = {
            key: None if pair is None else replace(pair, value=await self._encode(pair, seconds))
            for key, pair in changed.items()
        }
        revision = await self._compare_and_write(unchanged, stored, seconds)
        deleted = (unchanged[key] for key, pair in changed.items() if pair is None)
        obsolete = [name for seen in deleted if seen is not None for name in seen.parts]
        if revision is not None and obsolete:
            with suppress(LogUnavailable, ConfigurationError):  # then they are orphans
                await self._delete_parts(obsolete, seconds)
        return revision

    async def _encode(self, pair: KeyValue, seconds: float) -> bytes:
        """Return the stored form of a value, after writing its parts if it needs any."""
        if len(pair.value) <= self.inline_bytes:
            return INLINE + pair.value
        owner = pair.key.removeprefix(self._key_prefix).hex()
        names = []
        for offset in range(0, len(pair.value), self.part_bytes):
            # Never reused, so that deleting the parts of one write cannot damage another.
            names.append(f"{owner}-{secrets.token_hex(8)}")
            await self._write_part(
                names[-1], pair.value[offset : offset + self.part_bytes], seconds
            )
        return _IN_PARTS + ",".join(names).encode()


def _parse_part_names(stored: bytes) -> tuple[str, ...]:
    if not stored.startswith(_IN_PARTS):
        return ()
    return tuple(stored[1:].decode(errors="replace").split(","))
