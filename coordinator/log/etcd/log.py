"""Decision log in etcd. A write is acknowledged once a majority has it on disk."""

from __future__ import annotations

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.etcd.client import Etcd
from syncpoint.coordinator.etcd.place import EtcdPlace
from syncpoint.coordinator.log.etcd import inspection
from syncpoint.coordinator.log.etcd.compaction import Compaction
from syncpoint.coordinator.log.etcd.opening import cluster_of, look
from syncpoint.coordinator.log.shared.log import SharedLog
from syncpoint.coordinator.log.shared.store import Store
from syncpoint.coordinator.participant import LogCheck
from syncpoint.coordinator.stores.base import Origin


class EtcdLog(SharedLog):
    """A decision log below a prefix in etcd."""

    place: EtcdPlace

    def __init__(self, location: EtcdPlace) -> None:
        super().__init__(location, location.prefix)
        self._compaction: Compaction | None = None

    def _connect(self) -> Etcd:
        return Etcd(self.place)

    async def _look(self, client: Etcd) -> Origin:
        self._compaction = Compaction(client, self.place.prefix)
        return await look(client, self.place)

    async def _confirm_rollback(self, client: Etcd, before: Origin) -> Origin | None:
        # A member that is catching up looks restored too, but then another one is up to date.
        members = [member for member in await client.status() if not member.failure]
        if any(member.continues(before.cluster, before.surplus) for member in members):
            return None
        return cluster_of(members, self.place)

    async def check(self, settings: Settings) -> LogCheck:
        return await inspection.inspect(self.place, self._layout, settings)

    async def _make_room(self, store: Store) -> None:
        assert self._compaction is not None
        await self._compaction.compact(store)
