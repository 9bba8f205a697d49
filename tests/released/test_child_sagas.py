"""Release 0.2.0 and the present code finish each other's parent and child sagas."""

from __future__ import annotations

import pytest

from tests.released.versions import run

PROGRAM = """
import asyncio, os, sys
from syncpoint import Coordinator, SagaCompensated, Sagas

coordinator = Coordinator("sqlite:///log.db", cluster="shop")
sagas = Sagas(coordinator, service="shop")
started = asyncio.Queue()

@sagas.saga
async def shipping() -> str:
    return await sagas.event("go", str)

@sagas.step(harmless=True)
async def ship() -> str:
    child = await shipping.with_id(sagas.idempotency_key()).start()
    started.put_nowait(child)
    return await child.result()

@sagas.saga
async def order() -> str:
    return await ship()

async def main(action):
    async with coordinator:
        parent = await order.with_id("order").start()
        child = await started.get()
        if action == "crash":
            os._exit(0)
        if action == "finish":
            await sagas.send(child.id, "go", "shipped")
        else:
            await parent.cancel("withdrawn")
        await asyncio.gather(parent.result(), return_exceptions=True)
        print(await parent.status(), await child.status())

asyncio.run(main(sys.argv[1]))
"""


@pytest.mark.long
def test_0_2_0_finishes_linked_parent_and_child(second, present, tmp_path):
    run(present, "-c", PROGRAM, "crash", cwd=tmp_path)
    assert run(second, "-c", PROGRAM, "finish", cwd=tmp_path) == "COMPLETED COMPLETED\n"


def test_child_that_0_2_0_started_is_cancelled_after_its_step_ran_again(second, present, tmp_path):
    run(second, "-c", PROGRAM, "crash", cwd=tmp_path)
    assert run(present, "-c", PROGRAM, "cancel", cwd=tmp_path) == "COMPENSATED COMPENSATED\n"
