"""Decision log in three or five databases. A write is acknowledged once a majority has it."""

from __future__ import annotations

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.log.paxos import inspection
from syncpoint.coordinator.log.shared.silent import UnidentifiedStoreLog
from syncpoint.coordinator.log.shared.store import LogStore
from syncpoint.coordinator.participant import LogCheck
from syncpoint.coordinator.paxos.client import PaxosStore
from syncpoint.coordinator.paxos.place import PaxosURL
from syncpoint.coordinator.paxos.proposer import RestoreProposer
from syncpoint.coordinator.paxos.tables import create_tables

CREATE_TIMEOUT = 10.0
PREFIX = "log"
"""Prefix of all keys in the tables, which hold a single log."""


class PaxosLog(UnidentifiedStoreLog):
    """A decision log that is replicated by Paxos to the same schema in each database."""

    location: PaxosURL

    def __init__(self, location: PaxosURL) -> None:
        super().__init__(location, PREFIX)

    def _connect(self) -> PaxosStore:
        return PaxosStore(self.location)

    async def create(self, role: str = "") -> None:
        """Create missing tables, and make the databases in the URL the voting members."""
        await create_tables(self.location, CREATE_TIMEOUT, role)
        client = self._connect()
        await client.open()
        try:
            await client.replace_members()
        finally:
            await client.close()

    async def mark_restored(self) -> None:
        """Handle a restore: let databases that no other can verify vote again with their data."""
        client = PaxosStore(self.location, proposer=RestoreProposer)
        await client.open()
        await client.close()
        await super().mark_restored()

    async def _reclaim_space(self, store: LogStore) -> None:
        assert isinstance(self._client, PaxosStore)
        await self._client.trim()

    async def check(self, settings: Settings) -> LogCheck:
        return await inspection.check_log(self.location, self._layout, settings)
