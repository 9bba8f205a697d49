"""Release 0.5.0 retries a parked step, and does not compensate its saga."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator
from syncpoint._operations.admin.rollback import find_blockers
from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys
from syncpoint import Coordinator, Sagas, TransactionError
from syncpoint.testing import QUICK

coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=QUICK)
options = {"exhausted": "park"} if "park" in sys.argv else {}
sagas = Sagas(coordinator, service="shop", backoff=0.01, **options)
kind = {"transactional": True, "pivot": True} if "pivot" in sys.argv else {"harmless": True}

@sagas.step(**kind)
async def charge() -> int:
    if sagas.attempt() < 4:
        raise KeyError
    return sagas.attempt()

@sagas.saga
async def order() -> int:
    return await charge()

async def main():
    async with coordinator:
        try:
            print("paid in attempt", await order.with_id("order")())
        except TransactionError as error:
            print(error)

asyncio.run(main())
"""


@pytest.mark.parametrize("kind", ["plain", "pivot"])
def test_old_worker_retries_a_parked_step_until_it_succeeds(present, v0_5_0, tmp_path, kind):
    def list_blockers():
        coordinator = Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="shop")
        return [blocker.kind for blocker in asyncio.run(find_blockers(coordinator, "0.5.0"))]

    assert "is parked" in run(present, "-c", PROGRAM, kind, "park", cwd=tmp_path)
    assert list_blockers() == ["parked-step"]
    assert run(v0_5_0, "-c", PROGRAM, kind, cwd=tmp_path) == "paid in attempt 4\n"
    assert run(present, "-c", PROGRAM, kind, "park", cwd=tmp_path) == "paid in attempt 4\n"
    assert list_blockers() == []
