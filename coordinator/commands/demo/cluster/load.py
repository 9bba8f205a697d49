"""Child process of the cluster demo: runs transfers until SIGTERM.

It periodically prints the number of commits. A transfer that fails during an outage is dropped.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path

from syncpoint.coordinator import TransactionError
from syncpoint.coordinator.commands.demo.traffic import AT_ONCE, orders
from syncpoint.coordinator.commands.demo.transfer import open_service

TELLING_SECONDS = 0.1
PAUSE_SECONDS = 0.05


async def _work(config: Path) -> None:
    coordinator, transfer = open_service(config)
    transfers, stop, committed = orders(), asyncio.Event(), 0
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)

    async def client() -> None:
        nonlocal committed
        while not stop.is_set():
            try:
                await transfer(*next(transfers))
                committed += 1
            except TransactionError:
                await asyncio.sleep(PAUSE_SECONDS)

    async def report_progress() -> None:
        while not stop.is_set():
            print(committed, flush=True)
            await asyncio.sleep(TELLING_SECONDS)

    async with coordinator, asyncio.TaskGroup() as tasks:
        tasks.create_task(report_progress())
        for _ in range(AT_ONCE):
            tasks.create_task(client())
    print(committed, flush=True)


if __name__ == "__main__":
    asyncio.run(_work(Path(sys.argv[1])))
