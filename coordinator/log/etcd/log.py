"""Decision log in etcd.

A write is acknowledged once a majority has it on disk.
"""

from __future__ import annotations

from ...config import Settings
from ...participant import Finding, LogCheck
from ...stores.base import StoreIdentity
from ...stores.etcd.client import EtcdStore
from ...stores.etcd.messages import EtcdURL
from ..kv.log import KeyValueLog
from ..kv.store import LogStore, raise_as_unavailable
from .check import check_log, find_space_shortage
from .cluster import first_reachable_member, read_cluster_status
from .compaction import EtcdCompactor


class EtcdLog(KeyValueLog):
    """A decision log below a prefix in etcd."""

    location: EtcdURL

    def __init__(self, location: EtcdURL) -> None:
        super().__init__(location, location.prefix)
        self._compaction: EtcdCompactor | None = None

    def _connect(self) -> EtcdStore:
        return EtcdStore(self.location)

    async def _read_origin(self, client: EtcdStore) -> StoreIdentity:
        self._compaction = EtcdCompactor(client, self.location.prefix)
        return await read_cluster_status(client, self.location)

    async def _confirm_rollback(
        self, client: EtcdStore, before: StoreIdentity
    ) -> StoreIdentity | None:
        # A member that is catching up looks restored too, but then another one is up to date.
        members = [member for member in await client.status() if not member.failure]
        if any(member.continues(before.cluster, before.restore_counter) for member in members):
            return None
        return first_reachable_member(members, self.location)

    async def check(self, settings: Settings) -> LogCheck:
        return await check_log(self.location, self._layout, settings)

    async def find_space_shortage(self) -> Finding | None:
        """Implement `SpaceLimitedLog.find_space_shortage`."""
        self._require_open()
        assert isinstance(self._client, EtcdStore)
        return await raise_as_unavailable(find_space_shortage(self._client, self.location))

    async def _reclaim_space(self, store: LogStore) -> None:
        assert self._compaction is not None
        await self._compaction.compact(store)
