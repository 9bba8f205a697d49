"""Fencing tokens: two shops share a stock, and one stalls. Run `python examples/locks.py`.

A lock alone does not prevent a lost update: the stalled shop resumes after its lock has expired and
writes a value based on a stale read. If the stock checks the fencing token, it rejects that write.
"""

from __future__ import annotations

import asyncio

from syncpoint import Coordinator, Lock, LockLost


class Stock:
    """A resource of your own. If `compares` is set, it rejects stale lock holders."""

    def __init__(self, *, compares: bool) -> None:
        self.items = 10
        self._compares = compares
        self._greatest = 0

    def read(self, lock: Lock) -> int:
        self._arrive(lock)
        return self.items

    def write(self, lock: Lock, items: int) -> None:
        self._arrive(lock)
        self.items = items

    def _arrive(self, lock: Lock) -> None:
        if self._compares and lock.token < self._greatest:
            raise LockLost(lock.names[0], "another shop has it by now")
        self._greatest = max(self._greatest, lock.token)


async def sell(shop: Coordinator, stock: Stock, asleep: float = 0.0) -> None:
    async with shop.lock("stock", ttl=0.1, wait=5) as lock:
        items = stock.read(lock)
        await asyncio.sleep(asleep)
        stock.write(lock, items - 1)


async def sell_two(*, compares: bool) -> int:
    """Sell two of ten items concurrently, and return the remaining stock."""
    stock = Stock(compares=compares)
    async with (
        Coordinator("memory:shops", cluster="shops") as first,
        Coordinator("memory:shops", cluster="shops") as second,
    ):
        sleeper = asyncio.create_task(sell(first, stock, asleep=0.5))
        await asyncio.sleep(0.01)  # let the first shop acquire the lock
        await sell(second, stock)
        try:
            await sleeper
        except LockLost as lost:
            print(f"  the sleeper is told: {lost}")
            if compares:  # its write was rejected, so a retry is safe
                await sell(first, stock)
    return stock.items


async def main() -> None:
    print("Two items are sold out of ten, by two shops with a lock.")
    print(f"Without the token {await sell_two(compares=False)} are left: a sale was lost.")
    print(f"With the token {await sell_two(compares=True)} are left.")


if __name__ == "__main__":
    asyncio.run(main())
