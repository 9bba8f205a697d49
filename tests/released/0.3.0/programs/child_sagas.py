"""Child sagas, context variables, listings, mocked steps and the replay check."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar

from helpers import Declined, raises, wait_for_activity, wait_until

from syncpoint import Coordinator, SagaCompensated, Sagas, SagaState, TransactionError, Unknown
from syncpoint.testing import assert_replays, mock_compensation, mock_step

coordinator = Coordinator("sqlite:///log.db", cluster="shop")
sagas = Sagas(coordinator, service="orders")
tenant = sagas.context_variable(ContextVar("tenant", default="public"), str)
undone = []


@sagas.step
async def pack(order: str) -> str:
    return f"parcel of {tenant.get()}"


@pack.compensation
async def unpack(result: str | Unknown, order: str) -> None:
    undone.append(f"unpack {order}")


@sagas.saga
async def shipping(order: str) -> str:
    return f"{await pack(order)} by {await sagas.event('collected', str)}"


@sagas.saga
async def survey() -> int:
    return await sagas.event("rated", int)


@sagas.step(errors=(SagaCompensated,))
async def ship(order: str) -> str:
    await survey.detached().with_id(f"survey {order}").start()
    return await shipping.with_id(f"shipping {order}")(order)


@ship.compensation
async def recall(result: str | Unknown, order: str) -> None:
    undone.append(f"recall {order}")


@sagas.saga
async def purchase(order: str) -> str:
    return await ship(order)


async def start(order: str):
    parent = await purchase.with_id(order).start(order)
    await wait_until(lambda: sagas.list(prefix=f"shipping {order}"))
    await wait_for_activity(sagas.handle(f"shipping {order}"), "collected")
    return parent


async def main() -> None:
    async with coordinator:
        tenant.set("acme")
        completed, cancelled = await start("one"), await start("two")
        await assert_replays(coordinator)
        await sagas.send("shipping one", "collected", "bike")
        assert await completed.result() == "parcel of acme by bike"

        await cancelled.cancel("withdrawn")
        with raises(SagaCompensated):
            await cancelled.result()
        assert undone == ["unpack two", "recall two"], undone
        listed = await sagas.list(state=SagaState.COMPENSATED, service="orders")
        assert sorted(saga.function for saga in listed) == ["purchase", "shipping"]
        await sagas.send("survey two", "rated", 1)
        assert await sagas.handle("survey two").result() == 1

        tenant.set("another")
        with raises(TransactionError):
            await purchase.with_id("one")("one")

        with mock_step(ship, return_value="mocked"):
            assert await purchase("three") == "mocked"
        with mock_step(pack, side_effect=Declined), mock_compensation(pack) as compensation:
            with raises(SagaCompensated):
                await shipping("four")
            compensation.assert_awaited_once()


asyncio.run(main())
print("done")
