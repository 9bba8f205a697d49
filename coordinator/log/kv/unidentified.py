"""Base class for logs in stores that report no cluster identity, such as ZooKeeper and Consul."""

from __future__ import annotations

from typing import Any

import msgspec

from ...config import Settings
from ...errors import ConfigurationError, LogUnavailable, one_line
from ...participant import Finding, Level, LogCheck
from ...stores.base import StoreIdentity
from ...stores.chunked import ChunkedStore
from ..check import must_change
from .check import check_contents
from .log import KeyValueLog
from .orphans import OrphanCollector
from .store import LogStore, raise_as_unavailable


class UnknownOrigin(msgspec.Struct, frozen=True):
    """An `StoreIdentity` that cannot reveal a restore. Operators run `syncpoint log restored`
    instead.
    """

    cluster: int = 0
    surplus: int = 0

    def continues(self, cluster: int, surplus: int | None) -> bool:
        return True


class UnidentifiedStoreLog(KeyValueLog):
    """A key-value log whose store has no cluster identity. Subclasses provide the client."""

    _collector: OrphanCollector | None = None

    async def _reclaim_space(self, store: LogStore) -> None:
        client: object = self._client
        if isinstance(client, ChunkedStore):
            if self._collector is None or self._collector.client is not client:
                self._collector = OrphanCollector(client, self._layout)
            await raise_as_unavailable(self._guard.run(self._collector.collect))

    async def _read_origin(self, client: Any) -> StoreIdentity:
        return UnknownOrigin()

    async def check(self, settings: Settings) -> LogCheck:
        client = self._connect()
        try:
            await client.open()
            servers = await self._check_servers(client)
            log, contents = await check_contents(
                client, self.location, self._layout, settings, UnknownOrigin()
            )
        except (ConfigurationError, LogUnavailable) as error:
            fix = "fix that, or use another location in the log's URL"
            return LogCheck(None, [must_change("place", one_line(error), fix)])
        finally:
            await client.close()
        return LogCheck(
            log, [Finding("place", Level.OK, f"{self.location} answers"), *servers, *contents]
        )

    async def _check_servers(self, client: Any) -> list[Finding]:
        raise NotImplementedError
