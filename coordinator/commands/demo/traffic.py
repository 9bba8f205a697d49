"""A deterministic stream of concurrent transfers in both directions."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path

from syncpoint.coordinator.commands.demo.stage import ACCOUNTS
from syncpoint.coordinator.commands.demo.transfer import open_service

CONCURRENCY = 16
MAX_AMOUNT = 50
SEED = 1


async def run_traffic(config: Path, transfers: int, advance: Callable[[], None]) -> float:
    """Run the transfers, calling `advance` after each, and return the elapsed seconds."""
    coordinator, transfer = open_service(config)
    pending = islice(generate_transfers(), transfers)

    async def work() -> None:
        for source, target, amount in pending:
            await transfer(source, target, amount)
            advance()

    loop = asyncio.get_running_loop()
    async with coordinator:
        started = loop.time()
        async with asyncio.TaskGroup() as workers:
            for _ in range(CONCURRENCY):
                workers.create_task(work())
        return loop.time() - started


async def transfer_once(config: Path, account: int, amount: int) -> float:
    """Run one transfer and return the elapsed seconds."""
    coordinator, transfer = open_service(config)
    loop = asyncio.get_running_loop()
    async with coordinator:
        started = loop.time()
        await transfer(account, account, amount)
        return loop.time() - started


def generate_transfers() -> Iterator[tuple[int, int, int]]:
    """Yield (source, target, amount) indefinitely. A negative amount reverses the direction."""
    rng = random.Random(SEED)
    while True:
        amount = rng.randint(1, MAX_AMOUNT) * rng.choice((1, -1))
        yield rng.randint(1, ACCOUNTS), rng.randint(1, ACCOUNTS), amount
