"""Releases continue a saga whose journal has a heartbeat and a postponed attempt."""

from __future__ import annotations

import json

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys
from coordinator import Coordinator, Settings
from saga import Sagas

settings = Settings(sweep_interval=0.05, drain_timeout=0.05)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
sagas = Sagas(coordinator)

def count(name):
    return sum(getattr(step, name) for step in coordinator.engine().stats.sagas.steps.values())

@sagas.step(pivot=True, backoff=0.01)
async def charge() -> str:
    if sys.argv[1] == "postpone":
        while not count("heartbeats"):
            sagas.heartbeat()
            await asyncio.sleep(0.01)
        sagas.retry_after(3600)
    if sys.argv[1] != "finish":
        failed.set()
        raise RuntimeError("quota exceeded")
    return "charged"

@sagas.saga
async def order() -> str:
    return await charge()

failed = asyncio.Event()

async def main():
    async with coordinator:
        if sys.argv[1] == "finish":
            return print(await order.with_id("o1")())
        if sys.argv[1] == "postpone":
            sys.modules["syncpoint.saga.worker.driver"].HEARTBEAT_INTERVAL = 0
        await order.with_id("o1").start()
        await failed.wait()
        while sys.argv[1] == "postpone" and not count("postponements"):
            await asyncio.sleep(0.01)

asyncio.run(main())
"""


@pytest.fixture
def program(tmp_path):
    (tmp_path / "orders.py").write_text(PROGRAM)
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    return lambda version, verb: run(version, tmp_path / "orders.py", verb, cwd=tmp_path)


@pytest.mark.parametrize("release", ["0.1.0", "0.2.0", "0.3.0"], indirect=True)
def test_release_continues_postponed_saga(release, present, program, tmp_path):
    program(present, "postpone")
    shown = run(present, "-m", "syncpoint", "sagas", "show", "o1", "--json", cwd=tmp_path)
    [step] = json.loads(shown)["steps"]
    assert step["next_retry_ms"] >= step["began_ms"] + 3_600_000
    assert program(release, "finish") == "charged\n"


def test_failure_recorded_by_0_3_0_is_retried(v0_3_0, present, program):
    program(v0_3_0, "fail")
    assert program(present, "finish") == "charged\n"
