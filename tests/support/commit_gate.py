"""A proxy that keeps the branches of a database prepared."""

from __future__ import annotations

import asyncio
from urllib.parse import urlsplit

from tests.support.proxy import Proxy


class CommitGate(Proxy):
    """Holds every second phase, also that of recovery, until the test sets `deliver`.

    A held request whose connection is cut never reaches the server.
    """

    def __init__(self, database: str) -> None:
        super().__init__(urlsplit(database).port)
        self._holding: set[asyncio.Task[None]] = set()

    def cut(self) -> None:
        for task in self._holding:
            task.cancel()
        super().cut()

    async def _delay(self, data: bytes) -> None:
        if b"COMMIT PREPARED" in data or (b"XA COMMIT" in data and b"ONE PHASE" not in data):
            self._holding.add(asyncio.current_task())
            self.held.set()
            await self.deliver.wait()
