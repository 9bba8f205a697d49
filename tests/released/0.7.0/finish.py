"""Finish the sagas that `leave.py` left with the note "first", and check each payment."""

from __future__ import annotations

import asyncio

from helpers import Declined, raises, wait_until
from refunds import SECOND_ITEM, coordinator, orders, payments, payments_coordinator, payouts

from syncpoint import SagaCompensated

SUBJECTS = ("2.50 to 7 on 2027-01-01", "declined", "returned", "returned" + SECOND_ITEM)


async def have_payments_ended() -> bool:
    return not await payments.list(service="payments", include_ended=False)


async def finish() -> None:
    async with coordinator, payments_coordinator:
        assert await orders.handle("returned").result() == "first"
        with raises(Declined, SagaCompensated):
            await orders.handle("declined").result()
        await wait_until(have_payments_ended)


asyncio.run(finish())
assert sorted(payouts) == [f"{each}: first" for each in SUBJECTS], f"wrong payments: {payouts}"
print("done")
