"""Leave the billing work unfinished and die by SIGKILL. Run the stage `early`, and then `late`."""

from __future__ import annotations

import asyncio
import os
import signal
import sys

import billing
from billing import coordinator, sagas
from helpers import create_bookings, wait_for_activity, wait_until


async def leave_early() -> None:
    create_bookings(*billing.URLS.values())
    for name in ("child", "declined", "waiting"):
        await wait_for_activity(await billing.renew.with_id(name).start(name), "approval")


async def have_requests_begun() -> bool:
    return billing.unanswered <= set(billing.calls)


async def leave_late() -> None:
    billing.unanswered.update(("charge pivot", "charge child", "release declined"))
    await billing.bill.with_id("pivot").start("pivot")
    for name in ("child", "declined"):
        await sagas.send(name, "approval", "yes")
    await wait_until(have_requests_begun)


async def main(stage: str) -> None:
    await coordinator.open()
    await (leave_early() if stage == "early" else leave_late())
    await billing.pay(stage)
    await billing.bill.with_id(stage)(stage)
    os.kill(os.getpid(), signal.SIGKILL)


asyncio.run(main(sys.argv[1]))
