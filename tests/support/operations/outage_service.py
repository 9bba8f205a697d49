"""A service that gives every page of the dashboard something to show: `python -m … CONFIG`."""

from __future__ import annotations

import asyncio
import signal
import sys
from pathlib import Path

from syncpoint import Coordinator, Sagas

SAGA = "order-7"
LOCK = "stock/chair"


async def main(config: Path) -> None:
    coordinator = Coordinator.from_config(config)
    sagas = Sagas(coordinator)
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)

    @sagas.step(transactional=True, pivot=True)
    async def record() -> None:
        connection = await coordinator.participant("shop").connection()
        await connection.execute("INSERT INTO handled (number) VALUES (7)")

    @sagas.saga
    async def order() -> None:
        await record()

    @sagas.saga(cron="0 3 29 2 *")
    async def nightly() -> None:
        pass

    async with coordinator:
        await order.with_id(SAGA)()
        async with coordinator.lock(LOCK):
            print("ready", flush=True)
            await stopping.wait()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
