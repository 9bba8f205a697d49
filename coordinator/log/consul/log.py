"""Decision log in Consul. A write is acknowledged once a majority has it on disk."""

from __future__ import annotations

from syncpoint.coordinator.consul.client import ConsulStore
from syncpoint.coordinator.consul.place import ConsulURL
from syncpoint.coordinator.log.consul import inspection
from syncpoint.coordinator.log.shared.silent import UnidentifiedStoreLog
from syncpoint.coordinator.participant import Finding


class ConsulLog(UnidentifiedStoreLog):
    """A decision log below a prefix in Consul's key-value store."""

    location: ConsulURL

    def __init__(self, location: ConsulURL) -> None:
        super().__init__(location, location.prefix)

    def _connect(self) -> ConsulStore:
        return ConsulStore(self.location)

    async def _check_servers(self, client: ConsulStore) -> list[Finding]:
        return await inspection.check_servers(client)
