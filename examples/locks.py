"""Fencing tokens: two shops share a stock, and one stalls. Run `python examples/locks.py`.

A lock alone does not prevent a lost update: the stalled shop resumes after its lock has expired and
writes a value based on a stale read. If the stock checks the fencing token, it rejects that write.
"""

from __future__ import annotations

import asyncio

from syncpoint import Coordinator, Lock, LockLost


class Stock:
    """A resource of your own. If `fenced` is set, it rejects stale lock holders."""

    def __init__(self, *, fenced: bool) -> None:
        self.items = 10
        self._fenced = fenced
        self._max_token = 0

    def read(self, lock: Lock) -> int:
        self._check_token(lock)
        return self.items

    def write(self, lock: Lock, items: int) -> None:
        self._check_token(lock)
        self.items = items

    def _check_token(self, lock: Lock) -> None:
        if self._fenced and lock.token < self._max_token:
            raise LockLost(lock.names[0], "another shop holds it now")
        self._max_token = max(self._max_token, lock.token)


async def sell(shop: Coordinator, stock: Stock, stall: float = 0.0) -> None:
    async with shop.lock("stock", ttl=0.1, wait=5) as lock:
        items = stock.read(lock)
        await asyncio.sleep(stall)
        stock.write(lock, items - 1)


async def sell_two(*, fenced: bool) -> int:
    """Sell two of ten items concurrently, and return the remaining stock."""
    stock = Stock(fenced=fenced)
    async with (
        Coordinator("memory:shops", cluster="shops") as first,
        Coordinator("memory:shops", cluster="shops") as second,
    ):
        stalled = asyncio.create_task(sell(first, stock, stall=0.5))
        await asyncio.sleep(0.01)  # let the first shop acquire the lock
        await sell(second, stock)
        try:
            await stalled
        except LockLost as lost:
            print(f"  the stalled shop gets LockLost: {lost}")
            if fenced:  # its write was rejected, so a retry is safe
                await sell(first, stock)
    return stock.items


async def main() -> None:
    print("Two items are sold out of ten, by two shops with a lock.")
    print(f"Without the token {await sell_two(fenced=False)} are left: a sale was lost.")
    print(f"With the token {await sell_two(fenced=True)} are left.")


if __name__ == "__main__":
    asyncio.run(main())
