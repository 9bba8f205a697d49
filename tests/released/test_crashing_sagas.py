"""A saga function that kills real processes is parked, unless a later replay succeeds."""

from __future__ import annotations

import pytest

from tests.released.versions import run

PROGRAM = """
import asyncio, os, sys
from syncpoint import Coordinator, Sagas, TransactionError

coordinator = Coordinator("sqlite:///log.db", cluster="shop")
sagas = Sagas(coordinator, service="shop")
action = sys.argv[1]

@sagas.saga
async def publish() -> str:
    document = await sagas.event("go", str)
    if action != "finish":
        os._exit(0)
    return document

async def main():
    async with coordinator:
        handle = await publish.with_id("p").start()
        if action == "start":
            await sagas.send("p", "go", "published")
        try:
            print(await handle.result())
        except TransactionError as error:
            print(error)

asyncio.run(main())
"""


def test_saga_of_0_3_0_is_finished_after_a_crash(v0_3_0, present, tmp_path):
    assert not run(v0_3_0, "-c", PROGRAM, "start", cwd=tmp_path)
    assert not run(present, "-c", PROGRAM, "crash", cwd=tmp_path)
    assert run(present, "-c", PROGRAM, "finish", cwd=tmp_path) == "published\n"


@pytest.mark.long
def test_saga_function_that_dies_in_its_replay_is_parked(present, tmp_path):
    assert not run(present, "-c", PROGRAM, "start", cwd=tmp_path)
    outputs = (run(present, "-c", PROGRAM, "crash", cwd=tmp_path) for _ in range(6))
    assert "out-of-memory kill in the saga function" in next(filter(None, outputs))
