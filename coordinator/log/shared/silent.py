"""Base class for logs in stores that report no cluster identity, such as ZooKeeper and Consul."""

from __future__ import annotations

from typing import Any

import msgspec

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable, one_line
from syncpoint.coordinator.log.findings import must
from syncpoint.coordinator.log.shared.inspection import look_inside
from syncpoint.coordinator.log.shared.log import SharedLog
from syncpoint.coordinator.log.shared.orphans import OrphanCollector
from syncpoint.coordinator.log.shared.store import Store, available
from syncpoint.coordinator.participant import Finding, Level, LogCheck
from syncpoint.coordinator.stores.base import Origin
from syncpoint.coordinator.stores.parts import ChunkedStore


class AnyCluster(msgspec.Struct, frozen=True):
    """An `Origin` that cannot reveal a restore. Operators run `syncpoint log restored` instead."""

    cluster: int = 0
    surplus: int = 0

    def continues(self, cluster: int, surplus: int | None) -> bool:
        return True


class SilentLog(SharedLog):
    """A key-value log whose store has no cluster identity. Subclasses provide the client."""

    _collector: OrphanCollector | None = None

    async def _make_room(self, store: Store) -> None:
        client: object = self._keys
        if isinstance(client, ChunkedStore):
            if self._collector is None or self._collector.keys is not client:
                self._collector = OrphanCollector(client, self._layout)
            await available(self._guard.run(self._collector.collect))

    async def _look(self, client: Any) -> Origin:
        return AnyCluster()

    async def check(self, settings: Settings) -> LogCheck:
        client = self._connect()
        try:
            await client.open()
            servers = await self._look_at_servers(client)
            log, contents = await look_inside(
                client, self.place, self._layout, settings, AnyCluster()
            )
        except (ConfigurationError, LogUnavailable) as error:
            fix = "fix that, or use another location in the log's URL"
            return LogCheck(None, [must("place", one_line(error), fix)])
        finally:
            await client.close()
        return LogCheck(
            log, [Finding("place", Level.OK, f"{self.place} answers"), *servers, *contents]
        )

    async def _look_at_servers(self, client: Any) -> list[Finding]:
        raise NotImplementedError
