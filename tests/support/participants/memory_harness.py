"""The in-memory participant adapted to the conformance suite."""

from __future__ import annotations

from syncpoint.adapter import Participant
from syncpoint.testing import Memory, MemoryStore


class MemoryHarness:
    def __init__(self) -> None:
        self.store = MemoryStore()
        self.writes = 0

    def participant(self) -> Memory:
        return Memory("stock", self.store)

    def other_participant(self) -> Memory:
        return Memory("stock")

    async def snapshot(self) -> object:
        return repr(vars(self.store))

    async def write(self, participant: Participant) -> None:
        assert isinstance(participant, Memory)
        self.writes += 1
        await participant.put(f"key {self.writes}", self.writes)

    async def read(self, participant: Participant) -> None:
        assert isinstance(participant, Memory)
        await participant.get("key 1")

    async def count(self) -> int:
        return len(self.store.committed)

    async def connections_in_use(self, participant: Participant) -> int:
        assert isinstance(participant, Memory)
        return max(len(participant._open_branches), len(participant._xids))
