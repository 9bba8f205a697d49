"""An in-memory coordinator and clients of its HTTP API, for dashboard tests."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import httpx

from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.model import Branch, BranchId, MemberId, TransactionId, Xid, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.support.operations.server_app import ServerHarness
from tests.unit.scripted import FAST_SETTINGS, ScriptedParticipant

API = "/api/v1"
DEAD = MemberId("d" * 16)
_logs = itertools.count(1)


class DashboardHarness:
    """A coordinator without a sweep, with two participants and an API client for each role."""

    def __init__(self, directory: Path) -> None:
        self.stock, self.bins = ScriptedParticipant("stock"), ScriptedParticipant("bins")
        log = f"memory:dashboard-{next(_logs)}"
        participants = [self.stock, self.bins]
        self.coordinator = Coordinator(
            log, cluster="shop", participants=participants, settings=FAST_SETTINGS
        )
        self.server = ServerHarness(directory, self.coordinator, per_second=1e6)
        self.clients = {role: self.server.client(self.server.token(role)) for role in Role}
        self._ids = itertools.count(1)

    def leave(
        self, *participants: ScriptedParticipant, ago_ms: int = 0, member: MemberId = DEAD
    ) -> TransactionId:
        """Leave prepared branches of one transaction, by default from a dead member."""
        number = next(self._ids)
        transaction = TransactionId(f"{id_floor(now_ms() - ago_ms)[:-12]}{number:012x}")
        log = self.coordinator._require_engine().identity.id
        for index, participant in enumerate(participants):
            xid = Xid(log, member, transaction, BranchId(f"{number:012x}{index:04x}"))
            participant.prepared[str(xid)] = Branch(xid, participant.name)
        return transaction

    async def look(self) -> None:
        """Refresh the snapshot, as the poller does periodically."""
        await self.server.poll()

    async def get(self, path: str, role: Role = Role.READER, **query: Any) -> httpx.Response:
        return await self.clients[role].get(API + path, params=query)

    async def post(self, path: str, body: object, role: Role = Role.RESOLVER) -> httpx.Response:
        return await self.clients[role].post(API + path, json=body)

    async def version(self, transaction: str) -> str:
        version: str = (await self.get(f"/transactions/{transaction}")).json()["version"]
        return version
