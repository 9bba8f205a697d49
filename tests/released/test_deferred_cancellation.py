"""A cancellation that a release lost stays lost."""

from __future__ import annotations

import pytest

from tests.released.versions import run
from tests.support.marks import long

PROGRAM = """
import asyncio, os, sys
try:
    from syncpoint import Coordinator, Sagas, Settings
except ModuleNotFoundError:  # 0.1.0
    from coordinator import Coordinator, Settings
    from saga import Sagas

action = sys.argv[1]
settings = Settings(sweep_interval=0.05)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
sagas = Sagas(coordinator)

@sagas.step(harmless=True, retriable=True)
async def look_up(round: int) -> None: ...

@sagas.step(harmless=True)
async def note(text: str) -> None:
    if action == "start" and text == "pause":
        os._exit(0)

async def attempt(round):
    await look_up(round)
    await note("continued")

@sagas.saga
async def order() -> list[str]:
    outcomes = []
    for round in range(2):
        task = asyncio.create_task(attempt(round))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        outcomes.append("raised" if task.cancelled() else "lost")
        await note("pause")
    return outcomes

async def main():
    async with coordinator:
        print(*await order.with_id("s")())

asyncio.run(main())
"""


@pytest.fixture
def shop(tmp_path):
    program = tmp_path / "shop.py"
    program.write_text(PROGRAM)
    return lambda version, action: run(version, program, action, cwd=tmp_path)


@pytest.mark.parametrize("release", [long("0.1.0"), long("0.2.0"), "0.3.0"], indirect=True)
def test_saga_of_release_replays_its_lost_cancellation_and_raises_the_next(shop, release, present):
    shop(release, "start")
    assert shop(present, "finish") == "lost raised\n"
