"""The present code retries a step whose failure 0.3.0 recorded."""

from __future__ import annotations

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys
from syncpoint import Coordinator, Sagas, Settings

settings = Settings(sweep_interval=0.05, drain_timeout=0.05)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
sagas = Sagas(coordinator)

@sagas.step(pivot=True, backoff=0.01)
async def charge() -> str:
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
        await order.with_id("o1").start()
        await failed.wait()

asyncio.run(main())
"""


@pytest.fixture
def program(tmp_path):
    (tmp_path / "orders.py").write_text(PROGRAM)
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    return lambda version, verb: run(version, tmp_path / "orders.py", verb, cwd=tmp_path)


def test_failure_recorded_by_0_3_0_is_retried(v0_3_0, present, program):
    program(v0_3_0, "fail")
    assert program(present, "finish") == "charged\n"
