"""Export and import of a key-value log, for `syncpoint log copy`.

The copy keeps the identity of the original, so that recovery still recognizes in-doubt branches.
Its key `log` is written last, so an interrupted copy is not a valid log and can be repeated. The
original is fenced first, so processes that have it open can no longer write.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Protocol

import msgspec

from ...errors import ConfigurationError
from ...model import LogId
from ...stores.base import KeyValueStore, StoreIdentity
from ...stores.operations import Delete, Get, GetResult, KeyValue, KVTransaction, Put
from ..base import PAGE_SIZE, LogIdentity
from .bootstrap import FORMAT, MOVED_FORMAT, LogLabel, read_label, stamp_label
from .store import Keyspace, has_value, is_absent, is_unchanged

KeyCopyProgress = Callable[[int], None]
"""Callback that receives the number of keys copied so far."""
KeyValuePairs = AsyncIterator[tuple[bytes, bytes]] | Iterable[tuple[bytes, bytes]]


class KeyValueImporter:
    """Writer of a new log into a key-value store."""

    def __init__(
        self, client: KeyValueStore, location: object, layout: Keyspace, origin: StoreIdentity
    ) -> None:
        self._client = client
        self._location = location
        self._layout = layout
        self._origin = origin
        self._copying_key = layout.everything.start + b"copying"
        self._batch: list[Put] = []
        self._bytes = 0
        self.count = 0

    async def begin(self, log: LogId) -> None:
        """Reserve the location, which must be empty or hold an interrupted copy of the same log."""
        is_empty = is_absent(*self._layout.everything)
        begin = Put(self._copying_key, log.encode())
        is_same_log = has_value(self._copying_key, log.encode())
        resume = KVTransaction((is_same_log, is_absent(self._layout.identity)), (begin,))
        first = await self._client.perform(KVTransaction((is_empty,), (begin,)))
        if not first.succeeded and not (await self._client.perform(resume)).succeeded:
            raise ConfigurationError(
                f"{self._location} holds a log, or unrelated keys: use an empty location"
            )

    async def add(self, key: bytes, value: bytes) -> None:
        self._batch.append(Put(key, value))
        self._bytes += len(key) + len(value)
        limits = self._client.limits
        if len(self._batch) >= limits.operations // 2 or self._bytes > limits.bytes // 2:
            await self._flush()

    async def _flush(self) -> None:
        batch = self._batch
        self._batch = []
        self._bytes = 0
        if batch:
            await self._client.perform(KVTransaction(then=tuple(batch)), adds=True)
            self.count += len(batch)

    async def end(self, identity: LogIdentity, horizon: bytes) -> None:
        """Write the horizon and the identity, which makes the copy a valid log."""
        await self._flush()
        new = LogLabel("decision log", FORMAT, identity.id)
        label = stamp_label(new, self._origin, identity.created_ms)
        changes = (
            Put(self._layout.horizon, horizon),
            Put(self._layout.identity, msgspec.json.encode(label)),
            Delete(self._copying_key),
        )
        await self._client.perform(KVTransaction(then=changes))


class KeyValueExporter:
    """Reader of a key-value log that is being copied elsewhere."""

    def __init__(self, client: KeyValueStore, location: object, layout: Keyspace) -> None:
        self._client = client
        self._location = location
        self._layout = layout
        self._own_fence: KeyValue | None = None
        """The label that took the log out of service, if this copy wrote it."""

    async def is_in_service(self) -> bool:
        """Return whether the log exists, and no earlier copy has fenced it."""
        pairs = (await self._client.get(Get(self._layout.identity))).pairs
        return any(
            msgspec.json.decode(pair.value, type=LogLabel).format == FORMAT for pair in pairs
        )

    async def fence(self) -> tuple[LogIdentity, bytes]:
        """Block all further writes, and return the log's identity and horizon. Idempotent."""
        pairs = (await self._client.get(Get(self._layout.identity))).pairs
        if not pairs:
            raise ConfigurationError(f"there is no log at {self._location}: name the one to copy")
        label = msgspec.json.decode(pairs[0].value, type=LogLabel)
        if label.format != MOVED_FORMAT:
            label = read_label(pairs[0], self._location)
        # An existing fence is rewritten too, so that the copy that set it cannot remove it.
        fence = await self._set_format(pairs[0], MOVED_FORMAT)
        if fence is None:
            raise ConfigurationError(f"{self._location} was modified concurrently: try again")
        if label.format != MOVED_FORMAT:
            self._own_fence = fence
        horizon = (await self._client.get(Get(self._layout.horizon))).pairs[0].value
        return LogIdentity(LogId(label.id), label.created_ms), horizon

    async def release(self) -> None:
        """Remove the fence after a failed copy, unless another copy relies on it."""
        if self._own_fence is not None:
            await self._set_format(self._own_fence, FORMAT)

    async def _set_format(self, pair: KeyValue, format: int) -> KeyValue | None:
        """Rewrite the label and return it, or return None if it has changed since `pair`."""
        label = msgspec.json.decode(pair.value, type=LogLabel)
        put = Put(pair.key, msgspec.json.encode(msgspec.structs.replace(label, format=format)))
        step = KVTransaction((is_unchanged(pair.key, pair),), (put, Get(pair.key)))
        results = (await self._client.perform(step)).results
        return next((result.first for result in results if isinstance(result, GetResult)), None)

    async def iter_keys(self, layout: Keyspace) -> AsyncIterator[tuple[bytes, bytes]]:
        """Yield all keys, mapped to `layout`, except the identity, horizon and transient keys."""
        for source_range, target_range in zip(
            self._layout.copied_ranges, layout.copied_ranges, strict=True
        ):
            start = source_range.start
            while True:
                page = await self._client.get(Get(start, source_range.end, PAGE_SIZE // 10))
                for pair in page.pairs:
                    yield target_range.key(source_range.name(pair.key)), pair.value
                if not page.more:
                    break
                start = page.pairs[-1].key + b"\0"


class LogImporter(Protocol):
    """Interface for writing a new log from keys and values; see `KeyValueImporter`."""

    count: int

    async def begin(self, log: LogId) -> None: ...

    async def add(self, key: bytes, value: bytes) -> None: ...

    async def end(self, identity: LogIdentity, horizon: bytes) -> None: ...


async def import_log(
    importer: LogImporter,
    start: tuple[LogIdentity, bytes],
    keys: KeyValuePairs,
    progress: KeyCopyProgress,
) -> int:
    """Copy all keys into a new log, and return how many were copied."""
    identity, horizon = start
    await importer.begin(identity.id)
    reported_at = time.monotonic()
    async for key, value in keys if isinstance(keys, AsyncIterator) else _iterate_async(keys):
        await importer.add(key, value)
        if time.monotonic() - reported_at > 0.2:
            reported_at = time.monotonic()
            progress(importer.count)
    await importer.end(identity, horizon)
    return importer.count


async def _iterate_async(keys: Iterable[tuple[bytes, bytes]]) -> AsyncIterator[tuple[bytes, bytes]]:
    for pair in keys:
        yield pair
