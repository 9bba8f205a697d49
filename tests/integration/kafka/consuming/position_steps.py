"""Steps that the tests of positions share."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

from tests.support.coordinator.log_records import CapturedRecords
from tests.support.participants.kafka.consuming import ConsumingService
from tests.support.waiting import until


class PausedCall:
    """Holds the calls of an object's coroutine method, before or after it runs, until `resume`."""

    def __init__(self, owner: object, method: str, side: str = "before") -> None:
        self._method = getattr(owner, method)
        self._side = side
        self._is_reached = False
        self._resumed = asyncio.Event()
        setattr(owner, method, self._call)

    async def wait(self) -> None:
        await until(lambda: self._is_reached)

    def resume(self) -> None:
        self._resumed.set()

    async def _call(self, *arguments: Any) -> Any:
        await self._pause("before")
        result = await self._method(*arguments)
        await self._pause("after")
        return result

    async def _pause(self, side: str) -> None:
        if side == self._side:
            self._is_reached = True
            await self._resumed.wait()


async def consume_until(service: ConsumingService, numbers: Iterable[int], **options: Any) -> None:
    """Run a consumer until the table has these numbers, and stop it cleanly."""
    async with service.running(**options):
        await service.orders.expect(numbers)


async def until_logged(records: CapturedRecords, text: str, times: int = 1) -> None:
    """Wait for messages of consumers that contain `text`."""

    def count_messages() -> int:
        own = (each for each in records.all if each.name == "syncpoint.consumer")
        return sum(text in each.getMessage() for each in own)

    await until(lambda: count_messages() >= times)
