"""One transaction over HTTP with branches in two databases of the same name."""

from __future__ import annotations

from syncpoint.testing import crash_at
from tests.support.participants.http.services import Payments, Shop, serving
from tests.support.waiting import until


async def test_each_service_finishes_its_branch_after_a_crash(database, second_database, tmp_path):
    log = f"sqlite:///{tmp_path}/log.db"
    payments = Payments(log, second_database, name="accounts")
    async with payments.coordinator, serving(payments.proxy) as url:
        shop = Shop(log, (database, second_database), payments, url)
        async with shop.coordinator, shop.client:
            await payments.coordinator.close()
            await payments.coordinator.open()  # the service that started last
            async with crash_at(shop.coordinator, "decide:after"), shop.coordinator.transaction():
                await shop.take()
                await shop.call()
            await until(lambda: shop.balances() == (100, 130))
            await shop.coordinator.open()
            assert await shop.settled() == (70, 130)
            assert not (await shop.coordinator.recover()).incidents
