"""Earlier releases and the present code finish each other's parent and child sagas."""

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
        if action == "finish":
            await sagas.send(child.id, "go", "shipped")
        else:
            await parent.cancel("withdrawn")
        await asyncio.gather(parent.result(), return_exceptions=True)
        print(await parent.status(), await child.status())

asyncio.run(main(sys.argv[1]))
"""


@pytest.mark.long
def test_0_2_0_finishes_linked_parent_and_child(v0_2_0, present, tmp_path):
    run(present, "-c", PROGRAM, "crash", cwd=tmp_path)
    assert run(v0_2_0, "-c", PROGRAM, "finish", cwd=tmp_path) == "COMPLETED COMPLETED\n"


@pytest.mark.long
def test_child_that_0_2_0_started_is_cancelled_after_its_step_ran_again(v0_2_0, present, tmp_path):
    run(v0_2_0, "-c", PROGRAM, "crash", cwd=tmp_path)
    assert run(present, "-c", PROGRAM, "cancel", cwd=tmp_path) == "COMPENSATED COMPENSATED\n"


ROUNDING = """
import asyncio, decimal, os, sys
from syncpoint import Coordinator, SagaCompensated, Sagas, TransactionError
from syncpoint.testing import QUICK

decimal.getcontext().rounding = sys.argv[2]
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=QUICK)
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
def test_0_3_0_ignores_the_recorded_cause_of_a_child(v0_3_0, present, tmp_path):
    run(present, "-c", ROUNDING, "crash", "ROUND_HALF_EVEN", cwd=tmp_path)
    assert run(v0_3_0, "-c", ROUNDING, "finish", "ROUND_HALF_EVEN", cwd=tmp_path) == "0.12 None\n"


@pytest.mark.long
def test_0_3_0_leaves_a_parent_with_a_recorded_decimal_context(v0_3_0, present, tmp_path):
    run(present, "-c", ROUNDING, "crash", "ROUND_HALF_UP", cwd=tmp_path)
    refusal = run(v0_3_0, "-c", ROUNDING, "finish", "ROUND_HALF_UP", cwd=tmp_path)
    assert "cannot continue in this process" in refusal
    result = run(present, "-c", ROUNDING, "finish", "ROUND_HALF_EVEN", cwd=tmp_path)
    assert result == "0.13 ValueError: no carrier\n"


CALLING = """
import asyncio, logging, os, sys
from syncpoint import Coordinator, Sagas
from syncpoint.testing import QUICK

coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=QUICK)
sagas = Sagas(coordinator, service="shop")

@sagas.step(harmless=True)
async def pack() -> str:
    if sys.argv[1] == "crash":
        os._exit(0)
    return "parcel"

@sagas.saga
async def shipping() -> str:
    return await pack()

@sagas.saga
async def order() -> str:
    return await shipping()

async def main():
    async with coordinator:
        try:
            print(await order.with_id("order")())
        except Exception as error:
            print(error)

asyncio.run(main())
"""


def test_0_3_0_leaves_a_parent_that_called_a_child(v0_3_0, present, tmp_path):
    run(present, "-c", CALLING, "crash", cwd=tmp_path)
    assert "has no step child:shipping" in run(v0_3_0, "-c", CALLING, "finish", cwd=tmp_path)
    assert run(present, "-c", CALLING, "finish", cwd=tmp_path) == "parcel\n"
