"""Creating one of Syncpoint's tables succeeds while another session creates it too."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import psycopg
import pytest

from syncpoint.participants.conformance import binding
from syncpoint.participants.kafka.outbox import outbox
from syncpoint.participants.kafka.outbox.table import ORDERED_DEFINITION
from syncpoint.participants.postgres.sql import barrier_table, fence_table
from tests.support.participants.kafka.outbox import Shop
from tests.support.servers.postgres import query
from tests.support.waiting import until

TABLES = {"fences": fence_table, "barriers": barrier_table, "outbox": outbox}
BLOCKED = (
    "SELECT 1 FROM pg_stat_activity "
    "WHERE wait_event = 'transactionid' AND datname = current_database()"
)


@pytest.mark.parametrize("kind", TABLES)
async def test_create_returns_false_after_losing_race(database, kind):
    table, shop = TABLES[kind], Shop(database)
    drop = f"DROP TABLE IF EXISTS {table.TABLE}"
    query(database, drop)
    async with AsyncExitStack() as stack:
        stack.callback(query, database, drop)
        if kind == "outbox":
            create = shop.events._outbox.create
        else:
            await shop.ledger.open(binding())
            stack.push_async_callback(shop.ledger.close)
            create = (shop.ledger._fences if kind == "fences" else shop.ledger.barriers).create
        with psycopg.connect(database) as rival:
            rival.execute(ORDERED_DEFINITION.create_sql if kind == "outbox" else table.CREATE)
            creating = asyncio.create_task(create())
            await until(lambda: creating.done() or query(database, BLOCKED))
        assert await creating is False
