"""Decision log in Consul. A write is acknowledged once a majority has it on disk."""

from __future__ import annotations

from syncpoint.coordinator.consul.client import Consul
from syncpoint.coordinator.consul.place import ConsulPlace
from syncpoint.coordinator.log.consul import inspection
from syncpoint.coordinator.log.shared.silent import SilentLog
from syncpoint.coordinator.participant import Finding


class ConsulLog(SilentLog):
    """A decision log below a prefix in Consul's key-value store."""

    place: ConsulPlace

    def __init__(self, location: ConsulPlace) -> None:
        super().__init__(location, location.prefix)

    def _connect(self) -> Consul:
        return Consul(self.place)

    async def _look_at_servers(self, client: Consul) -> list[Finding]:
        return await inspection.look_at_servers(client)
