"""Decision log in ZooKeeper. A write is acknowledged once a majority has it on disk."""

from __future__ import annotations

from syncpoint.coordinator.log.shared.silent import SilentLog
from syncpoint.coordinator.log.zookeeper import inspection
from syncpoint.coordinator.participant import Finding
from syncpoint.coordinator.zookeeper.client import ZooKeeper
from syncpoint.coordinator.zookeeper.place import ZooKeeperPlace


class ZooKeeperLog(SilentLog):
    """A decision log below a path in ZooKeeper."""

    place: ZooKeeperPlace

    def __init__(self, location: ZooKeeperPlace) -> None:
        super().__init__(location, location.prefix)

    def _connect(self) -> ZooKeeper:
        return ZooKeeper(self.place)

    async def _look_at_servers(self, client: ZooKeeper) -> list[Finding]:
        return await inspection.look_at_servers(self.place)
