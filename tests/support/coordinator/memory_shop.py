"""A service with two in-memory stores, for the tests of `syncpoint.testing`."""

from __future__ import annotations

from syncpoint import Settings
from syncpoint.testing import FAST_SETTINGS, Memory
from syncpoint.testing import coordinator as make_coordinator


class Shop:
    """Two stores and a transaction on both, with the async and the sync API."""

    def __init__(self, ledger: Memory | None = None, *, settings: Settings = FAST_SETTINGS) -> None:
        self.stock, self.ledger = Memory("stock"), ledger or Memory("ledger")
        self.coordinator = make_coordinator(self.stock, self.ledger, settings=settings)

    async def sell(self, timeout: float = 5.0) -> None:
        async with self.coordinator.transaction(timeout=timeout):
            await self.stock.put("sold", 1)
            await self.ledger.put("paid", 1)

    def sell_blocking(self) -> None:
        with self.coordinator.blocking.transaction(timeout=5):
            self.stock.blocking.put("sold", 1)
            self.ledger.blocking.put("paid", 1)

    @property
    def sold(self) -> bool:
        """True if both stores committed the sale; fails if only one did."""
        done = [self.stock.committed == {"sold": 1}, self.ledger.committed == {"paid": 1}]
        assert len(set(done)) == 1, (self.stock.committed, self.ledger.committed)
        return done[0]
