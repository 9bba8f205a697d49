"""Failures that 0.2.0 recorded are shown, although they have no traceback."""

from __future__ import annotations

import json

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys
from syncpoint import Coordinator, Sagas, Settings

settings = Settings(sweep_interval=0.05)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
sagas, calls = Sagas(coordinator), []

@sagas.step(pivot=True, backoff=0.01)
async def charge() -> str:
    calls.append(1)
    if sys.argv[1] == "fail":
        raise RuntimeError("declined")
    return "charged"

@sagas.saga
async def order() -> str:
    return await charge()

async def main():
    async with coordinator:
        await order.with_id("o1").start()
        while len(calls) < 4:
            await asyncio.sleep(0.01)

asyncio.run(main())
"""


@pytest.fixture
def program(tmp_path):
    (tmp_path / "orders.py").write_text(PROGRAM)
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    return lambda version, verb: run(version, tmp_path / "orders.py", verb, cwd=tmp_path)


def show(present, directory):
    return json.loads(
        run(present, "-m", "syncpoint", "sagas", "show", "o1", "--json", cwd=directory)
    )


def test_failures_of_0_2_0_are_shown_without_traceback(v0_2_0, present, program, tmp_path):
    program(v0_2_0, "fail")
    (step,) = show(present, tmp_path)["steps"]
    assert step["failure_groups"][0]["count"] >= 3
    assert (step["traceback"], step["next_retry_ms"]) == ("", None)
