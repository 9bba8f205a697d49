"""Decision log in three or five databases. A write is acknowledged once a majority has it."""

from __future__ import annotations

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.log.paxos import inspection
from syncpoint.coordinator.log.shared.silent import SilentLog
from syncpoint.coordinator.log.shared.store import Store
from syncpoint.coordinator.participant import LogCheck
from syncpoint.coordinator.paxos.client import Paxos
from syncpoint.coordinator.paxos.place import PaxosPlace
from syncpoint.coordinator.paxos.proposer import Trusting
from syncpoint.coordinator.paxos.tables import make_tables

CREATE_SECONDS = 10.0
PREFIX = "log"
"""Prefix of all keys in the tables, which hold a single log."""


class PaxosLog(SilentLog):
    """A decision log that is replicated by Paxos to the same schema in each database."""

    place: PaxosPlace

    def __init__(self, location: PaxosPlace) -> None:
        super().__init__(location, PREFIX)

    def _connect(self) -> Paxos:
        return Paxos(self.place)

    async def create(self, role: str = "") -> None:
        """Create missing tables, and make the databases in the URL the voting members."""
        await make_tables(self.place, CREATE_SECONDS, role)
        client = self._connect()
        await client.open()
        try:
            await client.replace_members()
        finally:
            await client.close()

    async def restored(self) -> None:
        """Handle a restore: let databases that no other can verify vote again with their data."""
        client = Paxos(self.place, proposer=Trusting)
        await client.open()
        await client.close()
        await super().restored()

    async def _make_room(self, store: Store) -> None:
        assert isinstance(self._keys, Paxos)
        await self._keys.trim()

    async def check(self, settings: Settings) -> LogCheck:
        return await inspection.inspect(self.place, self._layout, settings)
