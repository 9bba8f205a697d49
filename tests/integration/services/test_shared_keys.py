"""The conflict with another service's idempotency key, on real databases and over HTTP."""

from __future__ import annotations

import secrets

import pytest

from syncpoint import AlreadyDecided, Coordinator, IdempotencyKeyConflict
from syncpoint.postgres import PostgreSQL
from tests.support.participants.http.services import SETTINGS
from tests.support.servers.postgres import new_log


async def call_function(coordinator, work):
    await coordinator.transactional(idempotency_key=lambda: "event-1")(work)()


async def run_block(coordinator, work):
    async with coordinator.transaction(key="event-1"):
        await work()


@pytest.mark.parametrize("handle", [call_function, run_block])
async def test_key_committed_through_called_service_is_repeat(shop, handle):
    await handle(shop.coordinator, shop.call)
    log = shop.coordinator.log_url
    async with Coordinator(log, cluster="shop", service="worker", settings=SETTINGS) as worker:
        with pytest.raises(AlreadyDecided):
            await handle(worker, shop.call)
    assert shop.balances() == (100, 130)


@pytest.mark.parametrize("handle", [call_function, run_block])
@pytest.mark.parametrize("has_log", [False, True])
async def test_key_committed_in_other_database_of_same_name_is_conflict(
    postgres_server, database, second_database, handle, has_log
):
    log = f"{database}?schema=log_{secrets.token_hex(6)}" if has_log else new_log(postgres_server)

    async def run_service(url):
        db = PostgreSQL("db", url)

        async def work():
            await (await db.connection()).execute("UPDATE account SET balance = 0")

        async with Coordinator(log, cluster="shop", participants=[db]) as coordinator:
            await handle(coordinator, work)

    await run_service(database)
    for url, error in (database, AlreadyDecided), (second_database, IdempotencyKeyConflict):
        with pytest.raises(error):
            await run_service(url)
