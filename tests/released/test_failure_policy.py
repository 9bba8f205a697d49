"""A step keeps the policy with which it began, whether 0.9.0 or the present code continues it.

A saga function gets the policy of the process that runs it.
"""

from __future__ import annotations

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys
from syncpoint import Coordinator, Sagas, Settings, StepFailed, TransactionError

behavior = sys.argv[1]
settings = Settings(sweep_interval=0.05, drain_timeout=0.05)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
options = {"undeclared_errors": "park"} if behavior == "typo, upgrade step" else {}
sagas = Sagas(coordinator, service="shop", backoff=0.001, **options)
may_stop = asyncio.Event()

async def hang():
    may_stop.set()
    await asyncio.Event().wait()

@sagas.step(harmless=True)
async def ship() -> str:
    if behavior == "stop in step":
        await hang()
    if behavior == "outage":
        raise ConnectionError
    if behavior != "succeed":
        raise KeyError
    return "shipped"

@sagas.step(harmless=True)
async def offer_collection() -> str:
    if behavior == "stop in fallback":
        await hang()
    return "collected"

@sagas.saga
async def order() -> str:
    if behavior.startswith("typo"):
        await offer_collection()
        raise AttributeError
    try:
        return await ship()
    except StepFailed:
        return await offer_collection()

async def main():
    async with coordinator:
        handle = await order.with_id("o1").start()
        if behavior.startswith("stop"):
            return await may_stop.wait()
        try:
            print(await handle.result())
        except TransactionError as error:
            print(error)

asyncio.run(main())
"""


@pytest.fixture
def program(tmp_path):
    (tmp_path / "orders.py").write_text(PROGRAM)
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    return lambda version, behavior: run(version, tmp_path / "orders.py", behavior, cwd=tmp_path)


@pytest.mark.parametrize("behavior", ["bug", "outage"])
def test_step_that_began_under_0_9_0_raises_step_failed(v0_9_0, present, program, behavior):
    program(v0_9_0, "stop in step")
    assert program(present, behavior) == "collected\n"


def test_step_failed_that_0_9_0_caught_is_replayed(v0_9_0, present, program):
    program(v0_9_0, "stop in fallback")
    assert program(present, "succeed") == "collected\n"


@pytest.mark.parametrize("behavior", ["bug", "outage"])
def test_0_9_0_parks_a_step_that_began_here(v0_9_0, present, program, behavior):
    program(present, "stop in step")
    assert "is parked, step ship" in program(v0_9_0, behavior)


def test_0_9_0_resumes_a_step_that_was_parked_here(v0_9_0, present, program, tmp_path):
    assert "is parked, step ship" in program(present, "bug")
    assert "is parked, step ship" in program(v0_9_0, "succeed")
    run(v0_9_0, "-m", "syncpoint", "sagas", "resume", "o1", "--reason", "fixed", cwd=tmp_path)
    assert program(v0_9_0, "succeed") == "shipped\n"


@pytest.mark.parametrize(
    ("behavior", "outcome"), [("typo", "was compensated"), ("typo, upgrade step", "is parked")]
)
def test_0_9_0_keeps_a_function_parked_only_after_the_upgrade_step(
    v0_9_0, present, program, behavior, outcome
):
    assert "is parked" in program(present, "typo")
    assert outcome in program(v0_9_0, behavior)
