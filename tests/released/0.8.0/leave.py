"""Handle soup, fish and cake, and die by SIGKILL.

That leaves a position, the fish as a dead letter, and two receipts in the outbox.
"""

from __future__ import annotations

import asyncio
import os
import signal

from helpers import query, wait_until
from kitchen import URL, coordinator, list_meals

from syncpoint.kafka import run_consumers


async def has_cooked() -> bool:
    return list_meals() == ["soup", "cake"]


async def main() -> None:
    query(URL, "CREATE TABLE meal (id serial PRIMARY KEY, dish text)")
    async with coordinator, run_consumers(coordinator):
        await wait_until(has_cooked)
        os.kill(os.getpid(), signal.SIGKILL)


asyncio.run(main())
