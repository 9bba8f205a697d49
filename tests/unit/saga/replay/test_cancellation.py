"""A cancellation that a step defers, and cleanup code in a saga that is cancelled."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress

import pytest

from syncpoint import CompensationFailed, Coordinator, Sagas
from syncpoint.testing import FAST_SETTINGS, assert_replays
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


class Declined(Exception):
    pass


class SagaBodyRunner:
    """Its saga `order` returns `body(shop)`. `look_up` takes two seconds and is retriable."""

    def __init__(self, body):
        log = f"memory:{secrets.token_hex(8)}"
        self.coordinator = Coordinator(log, cluster="shop", settings=FAST_SETTINGS)
        self.sagas = sagas = Sagas(self.coordinator)
        self.calls = []

        @sagas.step(retriable=True, harmless=True)
        async def look_up() -> str:
            await asyncio.sleep(2)
            self.calls.append("look_up")
            return "rate"

        @sagas.step(pivot=True, errors=(Declined,))
        async def charge(fails: bool = False) -> str:
            await asyncio.sleep(2)
            self.calls.append("charge")
            if fails:
                raise Declined
            return "paid"

        @sagas.saga
        async def order() -> str:
            result = await body(self)
            await sagas.event("close")
            return result

        self.look_up, self.charge, self.order = look_up, charge, order

    async def run(self):
        """Return the saga's result, after checking that its journal replays."""
        async with self.coordinator:
            handle = await self.order.with_id("s").start()

            async def is_waiting():
                return "event close" in str(await handle.doing())

            await until(is_waiting)
            assert (await assert_replays(self.coordinator)).checked == 1
            await self.sagas.send("s", "close")
            return await handle.result()


def within_a_second(*parts):
    async def body(shop):
        try:
            async with asyncio.timeout(1):
                for part in parts:
                    result = await part(shop)
        except TimeoutError:
            return "expired"
        await asyncio.sleep(1)
        return result

    return body


async def fail_to_charge(shop):
    with suppress(Declined):
        await asyncio.gather(shop.charge(fails=True))


async def cancel_itself(shop):
    asyncio.current_task().cancel()
    await shop.look_up()
    with suppress(asyncio.CancelledError):
        return await shop.charge()
    return "cancelled"


@pytest.mark.parametrize(
    "wait",
    [
        lambda shop: shop.charge(),
        lambda shop: asyncio.shield(shop.charge()),
        lambda shop: asyncio.wait_for(shop.charge(), 60),
        lambda shop: asyncio.sleep(0),
        lambda shop: asyncio.Event().wait(),
        lambda shop: shop.sagas.event("approved"),
    ],
    ids=["pivot", "shield", "wait_for", "yield", "future", "event"],
)
async def test_timeout_during_retriable_step_is_raised_at_next_wait(wait):
    shop = SagaBodyRunner(within_a_second(lambda shop: shop.look_up(), wait))
    assert (await shop.run(), shop.calls) == ("expired", ["look_up"])


async def test_timeout_outlasts_declared_error_of_pivot():
    shop = SagaBodyRunner(within_a_second(fail_to_charge, lambda shop: shop.charge()))
    assert (await shop.run(), shop.calls) == ("expired", ["charge"])


async def test_timeout_is_withdrawn_if_its_block_ends_with_the_step():
    assert await SagaBodyRunner(within_a_second(lambda shop: shop.charge())).run() == "paid"


@pytest.mark.parametrize(
    ("last", "result"), [(lambda shop: shop.charge(), "expired"), (None, "rate")]
)
async def test_version_check_neither_raises_nor_loses_a_timeout(last, result):
    async def look_up(shop):
        rate = await shop.look_up()
        await shop.sagas.version("tax")
        return rate

    assert await SagaBodyRunner(within_a_second(*filter(None, [look_up, last]))).run() == result


async def test_task_that_cancels_itself_starts_no_step_after_the_retriable_one():
    shop = SagaBodyRunner(cancel_itself)
    assert (await shop.run(), shop.calls) == ("cancelled", ["look_up"])


async def test_timeout_that_a_task_requests_again_starts_no_pivot():
    async def request_again(shop):
        await shop.look_up()
        # As a TaskGroup with a failed task does.
        asyncio.current_task().uncancel()
        asyncio.current_task().cancel()

    shop = SagaBodyRunner(within_a_second(request_again, lambda shop: shop.charge()))
    assert (await shop.run(), shop.calls) == ("expired", ["look_up"])


async def test_cancellation_that_an_awaited_task_catches_is_not_raised_again():
    async def stubborn(shop):
        await shop.look_up()
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(60)

    body = within_a_second(lambda shop: asyncio.create_task(stubborn(shop)), lambda s: s.charge())
    assert await SagaBodyRunner(body).run() == "paid"


@pytest.mark.parametrize("wrap", [lambda call: call, asyncio.shield], ids=["plain", "shield"])
async def test_cleanup_step_that_a_deferred_timeout_skips_is_reported_once(wrap, caplog):
    async def look_up(shop):
        try:
            await shop.look_up()
        finally:
            await wrap(shop.charge())

    shop = SagaBodyRunner(within_a_second(look_up))
    assert (await shop.run(), shop.calls) == ("expired", ["look_up"])
    (record,) = [record for record in caplog.records if "`finally`" in record.getMessage()]
    assert record.levelname == "WARNING" and "compensation" in record.getMessage()


async def clean_up_in_finally(shop):
    try:
        await shop.sagas.event("approved")
    finally:
        await shop.look_up()


async def clean_up_in_except(shop):
    try:
        await shop.sagas.event("approved")
    except asyncio.CancelledError:
        await asyncio.shield(shop.look_up())
        raise


async def clean_up_after_sleep(shop):
    try:
        await shop.sagas.event("approved")
    finally:
        async with asyncio.timeout(60):
            await asyncio.sleep(1)
            await shop.look_up()


async def clean_up_in_new_version(shop):
    try:
        await shop.sagas.event("approved")
    finally:
        if await shop.sagas.version("cleanup"):
            await shop.look_up()


@pytest.mark.parametrize("is_evicted", [False, True])
@pytest.mark.parametrize(
    "body", [clean_up_in_finally, clean_up_in_except, clean_up_after_sleep, clean_up_in_new_version]
)
async def test_cleanup_step_of_cancelled_saga_is_named_as_skipped(body, is_evicted):
    shop = SagaBodyRunner(body)
    async with shop.coordinator:
        handle = await shop.order.start()
        if is_evicted:
            (driver,) = shop.sagas._runtime.engine().drivers.values()
            driver._function.evict()
        await handle.cancel("not needed")
        with pytest.raises(CompensationFailed, match="look_up was skipped by the cancellation"):
            await handle.result()
    assert shop.calls == []
