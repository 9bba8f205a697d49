"""Duties: periodic work that a few elected members do for all, such as sweeping a participant.

An election only saves work. Several members may hold a duty at the same time, and for a moment none
may, so no outcome can depend on it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress


class Duties:
    """The duties that this member offers and holds. No method does I/O.

    Attributes:
        changes: Increases when this member gains a duty, or holds one and another member has ended.
    """

    def __init__(self) -> None:
        self.changes = 0
        self._offered: set[str] = set()
        self._changed = asyncio.Event()

    def offer(self, name: str) -> None:
        """Stand for a duty. It is held from now until the election gives it to others."""
        if name not in self._offered:
            self._offered.add(name)
            self.notify()

    def withdraw(self, name: str) -> None:
        """Stop standing for a duty."""
        self._offered.discard(name)

    def holds(self, name: str) -> bool:
        """Return whether this member must do the duty at present."""
        return name in self._offered

    async def wait(self, seen: int, seconds: float | None = None) -> None:
        """Return once `changes` differs from `seen`, or after `seconds`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self.changes == seen:
                    await self._changed.wait()

    def notify(self) -> None:
        """Wake the tasks that wait."""
        self.changes += 1
        self._changed.set()
        self._changed = asyncio.Event()
