"""Decision log in etcd.

A write is acknowledged once a majority has it on disk.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...config import Settings
from ...participant import Finding, Level, LogCheck
from ...stores.base import StoreIdentity
from ...stores.etcd.client import EtcdStore
from ...stores.etcd.messages import EtcdMemberStatus, EtcdURL
from ..kv.log import KeyValueLog
from ..kv.store import LogStore, raise_as_unavailable
from .check import check_log, check_version, find_space_shortage
from .cluster import count_voters, first_reachable_member, identify_cluster
from .compaction import EtcdCompactor


class EtcdLog(KeyValueLog):
    """A decision log below a prefix in etcd."""

    location: EtcdURL

    def __init__(self, location: EtcdURL) -> None:
        super().__init__(location, location.prefix)
        self._compaction: EtcdCompactor | None = None
        self._members: Sequence[EtcdMemberStatus] = ()

    def _connect(self) -> EtcdStore:
        return EtcdStore(self.location)

    async def _read_origin(self, client: EtcdStore) -> StoreIdentity:
        self._compaction = EtcdCompactor(client, self.location.prefix)
        self._members = await client.status()
        return identify_cluster(self._members, self.location)

    async def find_unsafe_version(self) -> Finding | None:
        """Implement `VersionedLog.find_unsafe_version`."""
        assert isinstance(self._client, EtcdStore)
        finding = check_version(self._members, await count_voters(self._client, self._members))
        return None if finding.level is Level.OK else finding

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
