"""A server's prepared slots are divided among the members of the decision log."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator, TransactionAborted
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import new_database, new_log
from tests.support.waiting import until

USABLE_SLOTS = 12


@pytest.fixture(scope="module")
def server():
    with PrivateServer(max_prepared_transactions=USABLE_SLOTS + 1) as server:
        yield server


async def test_member_without_a_database_lowers_the_share(server):
    log = new_log(server)
    orders = PostgreSQL("orders", new_database(server))
    async with Coordinator(log, cluster="shop", participants=[orders]):
        async with Coordinator(log, cluster="shop"):
            await until(lambda: orders.at_once == USABLE_SLOTS // 2)
        await until(lambda: orders.at_once == USABLE_SLOTS)


@pytest.mark.parametrize("pool_size", [2, 20])
async def test_timeout_names_the_share_if_it_is_the_limit(server, pool_size):
    orders = PostgreSQL("orders", new_database(server), pool_size=pool_size)
    async with Coordinator("memory:", cluster="shop", participants=[orders]) as coordinator:
        finished = asyncio.Event()

        async def order(timeout):
            async with coordinator.transaction(timeout=timeout):
                await orders.connection()
                await finished.wait()

        holders = [asyncio.create_task(order(60)) for _ in range(orders.at_once)]
        await until(lambda: coordinator._require_engine().limiter.in_use == len(holders))
        with pytest.raises(TransactionAborted, match="waiting for a transaction slot") as caught:
            await order(0.5)
        finished.set()
        await asyncio.gather(*holders)
    explanation = (
        "orders limits this process to 12, its share of max_prepared_transactions = 13 among all "
        "processes of the decision log: raise that setting"
    )
    assert (explanation in str(caught.value)) == (pool_size > USABLE_SLOTS)


async def test_surplus_waits_in_the_limiter_and_not_for_a_prepared_slot(server):
    orders = PostgreSQL("orders", new_database(server))
    async with Coordinator("memory:", cluster="shop", participants=[orders]) as coordinator:
        limiter = coordinator._require_engine().limiter
        finished = asyncio.Event()

        async def order():
            async with coordinator.transaction(timeout=120):
                await orders.connection()
                await finished.wait()

        orders_placed = asyncio.gather(*(order() for _ in range(3 * USABLE_SLOTS)))
        await until(lambda: limiter.in_use == USABLE_SLOTS and limiter.waiting == 2 * USABLE_SLOTS)
        assert limiter.max_slots == orders._manager.slots.share
        finished.set()
        await orders_placed
