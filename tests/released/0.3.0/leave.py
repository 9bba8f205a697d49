"""Leave the hotel's work unfinished, in processes that are killed."""

from __future__ import annotations

import asyncio
import os
import signal
from functools import partial
from itertools import count

import hotel
from helpers import Declined, query, raises, syncpoint, wait_for_activity, wait_until
from hotel import GUEST, PAYMENT, STAY, coordinator, sagas

from syncpoint.coordinator.runtime import failpoint

APP = ("--app", "hotel:coordinator")


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def in_process(work, exit_code: int = -signal.SIGKILL) -> None:
    if (child := os.fork()) == 0:
        work()
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == exit_code, work


def crash(point: str, occurrence: int, work) -> None:
    async def run() -> None:
        await coordinator.open(sweep=False)
        counter = count(1)
        failpoint.install(lambda at: at == point and next(counter) == occurrence and die())
        await work()

    in_process(lambda: asyncio.run(run()))


async def end_transactions() -> None:
    async with coordinator:
        await hotel.book("finished")
        await hotel.pay("paid", GUEST, **PAYMENT)
        with raises(Declined):
            await hotel.book("declined")


async def leave_sagas() -> None:
    await coordinator.open()
    hotel.tenant.set("private tenant")
    for name in ("waiting", "ended", "terminated"):
        await hotel.visit.with_id(name).start(name, GUEST, STAY)
        await sagas.send(name, "registered", GUEST)
        await wait_for_activity(sagas.handle(name), "arrived")
    await sagas.send("ended", "arrived", "private taxi")
    await sagas.handle("ended").result()

    for name in ("held", "cancelled"):
        await hotel.party.with_id(name).start(name)
        await wait_until(partial(sagas.list, prefix=f"{name} child"))
        for relative in ("child", "detached"):
            await wait_for_activity(sagas.handle(f"{name} {relative}"), "registered")

    await wait_for_activity(await hotel.check_out.with_id("marked").start("marked"), "charge")

    for name, seconds in (("sleeping", hotel.YEARS), ("due", 1)):
        handle = await hotel.wake_up.with_id(name).start(name, seconds)
        await wait_until(handle.progress)
    die()


def intervene() -> None:
    syncpoint("sagas", "terminate", "terminated", "--reason", "the guest has left", *APP)
    syncpoint("sagas", "succeed", "marked", "--result", '"cash"', "--reason", "paid in cash", *APP)


query(hotel.ROOMS_URL, "CREATE TABLE booking (id serial PRIMARY KEY, name varchar(64))")
in_process(lambda: asyncio.run(end_transactions()), 0)
in_process(lambda: asyncio.run(leave_sagas()))
in_process(intervene, 0)
crash("decide:before", 1, partial(hotel.book, "undecided"))
crash("decide:after", 1, partial(hotel.book, "decided"))
crash("decide:after", 1, partial(hotel.pay, "pay decided", GUEST, **PAYMENT))
crash("commit:after", 2, partial(hotel.book, "only its marker tells"))
