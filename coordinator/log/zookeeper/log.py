"""Decision log in ZooKeeper. A write is acknowledged once a majority has it on disk."""

from __future__ import annotations

from syncpoint.coordinator.log.shared.silent import UnidentifiedStoreLog
from syncpoint.coordinator.log.zookeeper import inspection
from syncpoint.coordinator.participant import Finding
from syncpoint.coordinator.zookeeper.client import ZooKeeperStore
from syncpoint.coordinator.zookeeper.place import ZooKeeperURL


class ZooKeeperLog(UnidentifiedStoreLog):
    """A decision log below a path in ZooKeeper."""

    location: ZooKeeperURL

    def __init__(self, location: ZooKeeperURL) -> None:
        super().__init__(location, location.prefix)

    def _connect(self) -> ZooKeeperStore:
        return ZooKeeperStore(self.location)

    async def _check_servers(self, client: ZooKeeperStore) -> list[Finding]:
        return await inspection.check_servers(self.location)
