"""The present code finishes the parent and child sagas of earlier releases."""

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
        await parent.cancel("withdrawn")
        await asyncio.gather(parent.result(), return_exceptions=True)
        print(await parent.status(), await child.status())

asyncio.run(main(sys.argv[1]))
"""


@pytest.mark.long
def test_child_that_0_2_0_started_is_cancelled_after_its_step_ran_again(v0_2_0, present, tmp_path):
    run(v0_2_0, "-c", PROGRAM, "crash", cwd=tmp_path)
    assert run(present, "-c", PROGRAM, "cancel", cwd=tmp_path) == "COMPENSATED COMPENSATED\n"


ROUNDING = """
import asyncio, decimal, os, sys
from syncpoint import Coordinator, SagaCompensated, Sagas, TransactionError
from syncpoint.testing import FAST_SETTINGS

decimal.getcontext().rounding = sys.argv[2]
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=FAST_SETTINGS)
sagas = Sagas(coordinator, service="shop")

@sagas.saga
async def shipping() -> None:
    raise ValueError("no carrier")

@sagas.step(harmless=True, errors=(SagaCompensated,))
async def ship(amount: decimal.Decimal) -> None:
    await shipping.with_id(sagas.idempotency_key())()

@sagas.step(harmless=True)
async def charge() -> None:
    if sys.argv[1] == "crash":
        os._exit(0)

@sagas.saga
async def order() -> str:
    amount = decimal.Decimal("0.125").quantize(decimal.Decimal("0.01"))
    try:
        await ship(amount)
    except SagaCompensated as error:
        await charge()
        return f"{amount} {error.__cause__}"

async def main():
    async with coordinator:
        try:
            print(await order.with_id("order")())
        except TransactionError as error:
            print(error)

asyncio.run(main())
"""


def test_parent_that_0_3_0_started_replays_with_its_rounding(v0_3_0, present, tmp_path):
    run(v0_3_0, "-c", ROUNDING, "crash", "ROUND_HALF_UP", cwd=tmp_path)
    assert run(present, "-c", ROUNDING, "finish", "ROUND_HALF_UP", cwd=tmp_path) == "0.12 None\n"


@pytest.mark.long
@pytest.mark.parametrize("release", ["0.4.0", "0.9.0"], indirect=True)
def test_recorded_rounding_and_cause_are_replayed(release, present, tmp_path):
    run(release, "-c", ROUNDING, "crash", "ROUND_HALF_UP", cwd=tmp_path)
    result = run(present, "-c", ROUNDING, "finish", "ROUND_HALF_EVEN", cwd=tmp_path)
    assert result == "0.13 ValueError: no carrier\n"
