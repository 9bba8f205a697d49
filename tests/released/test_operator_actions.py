"""The present code carries out an operator's action that a release recorded."""

from __future__ import annotations

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

WORKER = """
import asyncio, os
from syncpoint import Coordinator, Sagas, TransactionError, Unknown
from syncpoint.testing import QUICK

coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=QUICK)
sagas = Sagas(coordinator, service="shop")

@sagas.step
async def reserve() -> None:
    print("reserve")

@reserve.compensation
async def release(result: None | Unknown) -> None:
    print("release")

@sagas.step(pivot=True)
async def charge() -> str:
    print("charge", flush=True)
    os._exit(0)

@sagas.saga
async def order() -> str:
    await reserve()
    return await charge()

async def main():
    async with coordinator:
        try:
            print(await order.with_id("o")())
        except TransactionError as error:
            print(type(error).__name__, error)

asyncio.run(main())
"""


@pytest.mark.parametrize("release", ["0.3.0", "0.9.0"], indirect=True)
@pytest.mark.parametrize(
    ("action", "calls", "outcome"),
    [
        (("fail", "o", "charge"), ["release"], "MarkedAsFailed"),
        (("terminate", "o"), [], "SagaTerminated"),
        (("succeed", "o", "charge", "--result", '"by hand"'), [], "by hand"),
    ],
)
def test_action_of_release_is_carried_out(release, present, action, calls, outcome, tmp_path):
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    (tmp_path / "shop.py").write_text(WORKER)
    assert run(release, "shop.py", cwd=tmp_path).split() == ["reserve", "charge"]
    run(release, "-m", "syncpoint", "sagas", *action, "--reason", "why", cwd=tmp_path)
    *called, result = run(present, "shop.py", cwd=tmp_path).splitlines()
    assert called == calls
    assert outcome in result
