"""Leave work unfinished, in the stage that the first argument names.

`consume` handles soup, fish and cake, which leaves the fish as a dead letter. `publish POINT` sends
receipts until a direct round reaches that failpoint, and then dies by SIGKILL.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys

from courier import URL, coordinator, events, is_outbox_empty, list_meals, send_receipt
from helpers import query, wait_until

from syncpoint.coordinator.runtime import failpoint
from syncpoint.kafka import Relay, run_consumers
from syncpoint.participants.kafka.relay.direct import DirectPublisher


async def consume() -> None:
    query(URL, "CREATE TABLE meal (id serial PRIMARY KEY, dish text)")
    async with coordinator, run_consumers(coordinator):
        await wait_until(lambda: list_meals() == ["soup", "cake"])


async def publish(point: str) -> None:
    def die_in_direct_round(reached: str) -> None:
        if reached == point and isinstance(failpoint.owner, DirectPublisher):
            os.kill(os.getpid(), signal.SIGKILL)

    query(URL, "CREATE TABLE receipt (id serial PRIMARY KEY)")
    failpoint.install(die_in_direct_round)
    async with coordinator, asyncio.TaskGroup() as tasks:
        tasks.create_task(Relay(coordinator, events).run())
        while True:  # the first rounds may be ordinary ones
            await send_receipt()
            await wait_until(is_outbox_empty)


stage, *arguments = sys.argv[1:]
asyncio.run({"consume": consume, "publish": publish}[stage](*arguments))
