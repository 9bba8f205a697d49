"""A step keeps the idempotency key that an earlier release gave it."""

from __future__ import annotations

import pytest

from tests.released.versions import COMMITS, run
from tests.support.marks import long, long_except

PROGRAM = """
import asyncio, os, sys
try:
    from syncpoint import Coordinator, Sagas, Settings, Unknown
except ModuleNotFoundError:  # 0.1.0
    from coordinator import Coordinator, Settings
    from saga import Sagas, Unknown

CHILD_PLANS = {"child": "undone", "grandchild": "child"}
plan, crash_in = sys.argv[1:]
settings = Settings(sweep_interval=0.05)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
sagas = Sagas(coordinator)

def report(name, key):
    print(name, key, flush=True)
    if name == crash_in:
        os._exit(0)

@sagas.step(pivot=True)
async def charge(plan: str) -> None:
    report("charge", sagas.idempotency_key())

@sagas.step(pivot=True, transactional=True)
async def confirm(invoice: int) -> None:
    report("confirm", sagas.idempotency_key())

@sagas.step
async def reserve() -> None:
    report("reserve", sagas.idempotency_key())

@reserve.compensation
async def release(result: None | Unknown) -> None:
    report("release", sagas.step_key())

@sagas.saga
async def order(plan: str) -> None:
    if plan in CHILD_PLANS:
        return await order(CHILD_PLANS[plan])
    if plan == "transactional":
        return await confirm(7)
    if plan == "undone":
        await reserve()
        raise ValueError
    await charge("invoice 7" if plan == "computed" else plan)

if plan == "grandchild":
    @order.compensation
    async def recall(result: None, plan: str) -> None: ...

async def main():
    async with coordinator:
        await asyncio.gather(order.with_id("o1")(plan), return_exceptions=True)

asyncio.run(main())
"""

RELEASES = [release.name for release in COMMITS]


@pytest.fixture
def shop(tmp_path):
    (tmp_path / "shop.py").write_text(PROGRAM)

    def work(version, plan, crash_in=""):
        output = run(version, "shop.py", plan, crash_in, cwd=tmp_path)
        return dict(line.split() for line in output.splitlines())

    return work


@pytest.mark.parametrize("release", long_except(RELEASES, "0.4.0"), indirect=True)
@pytest.mark.parametrize(
    ("plan", "step"), [("computed", "charge"), long("same", "charge"), ("transactional", "confirm")]
)
def test_interrupted_pivot_keeps_its_key(shop, release, present, plan, step):
    key = shop(release, plan, step)[step]
    assert shop(present, plan) == {step: key}


@pytest.mark.long
@pytest.mark.parametrize("release", ["0.4.0", "0.5.0", "0.9.0"], indirect=True)
@pytest.mark.parametrize("plan", ["child", "grandchild"])
def test_compensation_in_a_child_gets_the_key_of_its_step(shop, release, present, plan):
    key = shop(release, plan, "release")["reserve"]
    assert shop(present, plan) == {"release": key}
