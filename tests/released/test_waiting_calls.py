"""The present code finishes sagas that 0.4.0 continued after a later release recorded a wait."""

from __future__ import annotations

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, os, sys
from syncpoint import Coordinator, Sagas, Settings, Unknown
from syncpoint.saga.journal.store import read_entries

action = sys.argv[1]
settings = Settings(drain_timeout=0.5, sweep_interval=0.5)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
sagas = Sagas(coordinator, service="shop", run=not action.startswith("cancel"))
limit = sagas.limit("provider", concurrency=1)
is_held = asyncio.Event()

@sagas.step(harmless=True, limit=limit, timeout=300)
async def hold() -> None:
    is_held.set()
    if action.startswith("leave"):
        await asyncio.Event().wait()

@sagas.step(limit=limit)
async def book(number: int) -> None:
    print("book", number, flush=True)
    if action == "crash":
        os._exit(0)

@book.compensation
async def unbook(result: Unknown | None, number: int) -> None:
    print("undo", number)

@sagas.step(pivot=True, limit=limit)
async def charge() -> None:
    print("charge")

@sagas.saga
async def holder() -> None:
    await hold()

@sagas.saga
async def trip(number: int) -> None:
    await book(number)

@sagas.saga
async def offer() -> None:
    try:
        async with asyncio.timeout(3):
            await charge()
    except TimeoutError:
        await book(0)

async def wait_for(saga, kind):
    journal = getattr(sagas, "_runtime", sagas).engine().journal  # 0.4.0 has no runtime
    run = (await journal.find_saga(saga)).start.run
    while kind not in repr(await read_entries(journal, run)):
        await asyncio.sleep(0.1)

async def leave(saga, *arguments, until="LimitAwaited"):
    await holder.start()
    await is_held.wait()
    await saga.with_id("saga").enqueue(*arguments)
    await wait_for("saga", until)

async def main():
    async with asyncio.timeout(40), coordinator:
        match action:
            case "leave trip":
                await leave(trip, 0)
            case "leave offer":
                await leave(offer, until="StepAbandoned")
            case "cancel":
                await sagas.handle("saga").cancel("a mistake")
            case "park":
                await wait_for("saga", "SagaParked")
            case _:
                await wait_for("saga", "SagaFinished")
                print((await sagas.handle("saga").status()).name)

asyncio.run(main())
"""


@pytest.fixture
def act(tmp_path):
    def act(version, *arguments):
        return run(version, "-c", PROGRAM, *arguments, cwd=tmp_path).splitlines()

    return act


def test_call_by_0_4_0_is_compensated_despite_recorded_wait(v0_4_0, v0_9_0, present, act):
    act(v0_9_0, "leave trip")
    assert act(v0_4_0, "crash") == ["book 0"]
    act(present, "cancel")
    assert act(present, "finish") == ["undo 0", "COMPENSATED"]


def test_saga_that_0_4_0_parks_after_abandoned_pivot_needs_no_operator(
    v0_4_0, v0_9_0, present, act
):
    act(v0_9_0, "leave offer")
    assert act(v0_4_0, "park") == []
    assert act(present, "finish") == ["book 0", "COMPLETED"]
