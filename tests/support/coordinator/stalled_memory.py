"""A participant whose commits stay prepared for as long as a test wants."""

from __future__ import annotations

import asyncio

from syncpoint.coordinator.model import Branch, BranchOutcome
from syncpoint.testing import Memory


class StalledMemory(Memory):
    """A store whose second phase waits for `may_commit`."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.may_commit = asyncio.Event()
        self.is_committing = False

    async def commit(self, branch: Branch) -> BranchOutcome:
        self.is_committing = True
        await self.may_commit.wait()
        return await super().commit(branch)
