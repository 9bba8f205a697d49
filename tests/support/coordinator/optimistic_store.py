"""An in-memory `OptimisticStore`, for testing the shared logic without a server."""

from __future__ import annotations

from collections.abc import Mapping

from syncpoint.coordinator.log.kv.log import KeyValueLog
from syncpoint.coordinator.participant import LogCheck
from syncpoint.coordinator.stores.base import StoreIdentity, StoreLimits
from syncpoint.coordinator.stores.etcd.messages import EtcdURL
from syncpoint.coordinator.stores.evaluation import AccessSet
from syncpoint.coordinator.stores.operations import KeyValue
from syncpoint.coordinator.stores.optimistic import OptimisticStore, VersionedKey


class MemoryStoreState:
    """The data that all clients of one store share."""

    def __init__(self) -> None:
        self.pairs: dict[bytes, KeyValue] = {}
        self.revision = 0


class FixedStoreIdentity:
    cluster = 1
    restore_counter = 0

    def continues(self, cluster: int, restore_counter: int | None) -> bool:
        return True


class MemoryStore(OptimisticStore):
    limits = StoreLimits(operations=64, counts_every_key=True)

    def __init__(self, state: MemoryStoreState) -> None:
        super().__init__(EtcdURL(("nowhere:1",), "log"))
        self._shelf = state

    async def open(self) -> None: ...

    async def close(self) -> None: ...

    async def _read_snapshot(
        self, accesses: AccessSet, seconds: float
    ) -> Mapping[bytes, VersionedKey]:
        ranges = [*accesses.locked_ranges, *((get.key, get.end) for get in accesses.range_reads)]
        return {
            key: VersionedKey(pair, pair.modified)
            for key, pair in self._shelf.pairs.items()
            if key in accesses.keys or any(start <= key < end for start, end in ranges)
        }

    async def _compare_and_write(
        self,
        unchanged: Mapping[bytes, VersionedKey | None],
        changed: Mapping[bytes, KeyValue | None],
        seconds: float,
    ) -> int | None:
        state = self._shelf
        assert len(unchanged) <= self.limits.operations, "a server refuses it"
        for key, expected in unchanged.items():
            now = state.pairs.get(key)
            if (now and now.modified) != (expected and expected.cas_version):
                return None
        state.revision += 1
        for key, pair in changed.items():
            previous = state.pairs.pop(key, None)
            if pair is not None:
                created = previous.created if previous else state.revision
                state.pairs[key] = KeyValue(key, pair.value, created, state.revision, 1)
        return state.revision


class OptimisticLog(KeyValueLog):
    def __init__(self, state: MemoryStoreState) -> None:
        super().__init__("memory", "log")
        self._shelf = state

    def _connect(self) -> MemoryStore:
        return MemoryStore(self._shelf)

    async def _read_origin(self, keys: object) -> StoreIdentity:
        return FixedStoreIdentity()

    async def check(self, settings: object) -> LogCheck:
        raise NotImplementedError
