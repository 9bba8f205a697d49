"""A server's prepared slots are divided among the members that may use that server."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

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


@pytest.mark.parametrize("is_log_shared", [True, False])
async def test_only_users_of_a_server_share_its_slots(server, database, tmp_path, is_log_shared):
    log = new_log(server) if is_log_shared else f"sqlite:///{tmp_path}/log.db"
    async with AsyncExitStack() as stack:

        async def join(*participants):
            coordinator = Coordinator(log, cluster="shop", participants=participants)
            await coordinator.open(sweep=False)
            stack.push_async_callback(coordinator.close)
            return coordinator

        orders = PostgreSQL("orders", new_database(server))
        await join(orders)
        await join()
        await join(PostgreSQL("elsewhere", database))
        billing = PostgreSQL("billing", new_database(server))
        last = await join(billing)
        if is_log_shared:
            await until(lambda: not last.engine().members._rounds.is_watcher)
        await until(lambda: last.engine().cluster.member_count == 4)
        await until(lambda: orders.at_once == billing.at_once == USABLE_SLOTS // 2)
        await last.close()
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
        await until(lambda: coordinator.engine().limiter.in_use == len(holders))
        with pytest.raises(TransactionAborted, match="waiting for a transaction slot") as caught:
            await order(0.5)
        finished.set()
        await asyncio.gather(*holders)
    explanation = (
        "orders limits this process to 12, its share of max_prepared_transactions = 13: raise that "
        "setting, or run fewer processes"
    )
    assert (explanation in str(caught.value)) == (pool_size > USABLE_SLOTS)
