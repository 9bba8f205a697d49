"""The next holder of each lock of a program, which must get the lock and see the commits."""

from __future__ import annotations

import asyncio
import contextvars
from dataclasses import dataclass, field

TTL = 300.0
"""Long enough that a lock which was not released shows as a leak."""


@dataclass(eq=False)
class Hold:
    """One acquisition of a lock by a program.

    Attributes:
        is_open: True until the block or the function that holds the lock has ended.
        transactions: Those that began under the lock.
        seen: The tags of the rows that the next holder has seen, or None while it waits.
    """

    name: str
    is_open: bool = True
    transactions: set = field(default_factory=set)
    seen: set | None = None

    def list_missed(self, effects):
        """Return the rows that were committed under the lock, but that the next holder missed."""
        return [
            effect
            for effect in effects
            if effect.kind == "row"
            and effect.expect() is True
            and not effect.undecided
            and not self.transactions.isdisjoint(effect.frame.transaction.with_callers)
            and effect.tag not in self.seen
        ]


class NextHolders:
    """Tasks that wait for a lock while a program holds it, and then read at once."""

    def __init__(self, coordinator, list_tags):
        self._loop = asyncio.get_running_loop()
        self._coordinator = coordinator
        self._list_tags = list_tags
        self._futures = []

    def start(self, hold):
        """Begin to wait for a hold's lock. Any thread may call this."""
        submit = asyncio.run_coroutine_threadsafe
        self._futures.append(contextvars.Context().run(submit, self._take_over(hold), self._loop))

    async def finish(self, timeout):
        """Wait until each has held its lock. Return False if a lock was not released in time."""
        futures, self._futures = self._futures, []
        try:
            async with asyncio.timeout(timeout):
                await asyncio.gather(*map(asyncio.wrap_future, futures))
        except TimeoutError:
            return False
        return True

    async def _take_over(self, hold):
        async with self._coordinator.lock(hold.name, ttl=TTL, wait=TTL):
            hold.seen = set(self._list_tags())
