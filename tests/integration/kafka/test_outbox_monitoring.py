"""An outbox's checks and monitoring give the same results wherever its database is open."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import Coordinator
from syncpoint._operations.server.api.checks import CheckCache
from syncpoint.coordinator.participant import Level
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.diagnostics.consumers import check_consumer_tables
from syncpoint.participants.kafka.outbox.table import TABLE, TRIGGER
from syncpoint.participants.kafka.relay.waits import inspect_rows
from syncpoint.participants.memory import Memory
from syncpoint.postgres import PostgreSQL
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query
from tests.support.waiting import until

SET_UP = f"""
INSERT INTO {TABLE} (participant, topic, header_keys, header_values)
VALUES ('events', 'good', '{{größe}}', '{{a}}'), ('events', 'malformed', '{{a,b}}', '{{a}}');
ALTER TABLE {TABLE} DISABLE TRIGGER {TRIGGER};
CREATE SCHEMA "tenant {{%}}";
CREATE TABLE "tenant {{%}}".{TABLE} AS
SELECT 1 AS id, 'events' AS participant, now() - interval '1 hour' AS created_at"""


async def inspect(outbox):
    findings = [*await outbox.check(overdue_after=3600), *await check_consumer_tables(outbox)]
    backlog = await outbox.backlog()
    rows, _ = await inspect_rows(outbox, [each.first_id for each in backlog])
    return findings, [(row.topic, bool(row.problem)) for row in rows], await outbox.create()


@pytest.mark.parametrize(
    "source", ["url", "pooler", "psycopg", "psycopg-sync", "asyncpg", "psycopg2-sync"]
)
async def test_outbox_reads_agree_when_closed_open_or_on_another_loop(stock_database, source):
    async with AsyncExitStack() as stack:
        target = stock_database
        if source == "pooler":
            pooler = stack.enter_context(Pgbouncer([target], {"pool_mode": "transaction"}))
            (target,) = pooler.start().urls
        elif source != "url":
            driver, _, is_sync = source.partition("-")
            create = create_engine if is_sync else create_async_engine
            target = create(target.replace("postgresql:", f"postgresql+{driver}:"))
        shop = PostgreSQL("shop", target)
        events = Kafka("events", CLOSED_ADDRESS, mode="outbox", outbox=shop)
        stack.callback(query, stock_database, 'DROP SCHEMA IF EXISTS "tenant {%}" CASCADE')
        query(stock_database, f"DROP TABLE IF EXISTS {TABLE}")
        assert await events._outbox.create()

        async def inspect_broken(read):
            query(stock_database, f"ALTER TABLE {TABLE} DISABLE TRIGGER {TRIGGER}")
            return await read()

        query(stock_database, SET_UP)
        closed = await inspect(events._outbox)
        async with Coordinator("memory:", cluster="shop", participants=[shop, events]):
            opened = await inspect_broken(lambda: inspect(events._outbox))
            elsewhere = await inspect_broken(
                lambda: asyncio.to_thread(asyncio.run, inspect(events._outbox))
            )
    assert closed == opened == elsewhere
    findings, rows, was_repaired = closed
    assert [(each.subject, each.level) for each in findings] == [
        ("outbox", Level.OK),
        ("other outboxes", Level.NOTE),
        ("outbox trigger", Level.MUST_CHANGE),
        ("consumer tables", Level.OK),
    ]
    assert (rows, was_repaired) == ([("good", False), ("malformed", True)], True)


async def test_checks_of_a_starting_daemon_leave_its_participants_open(stock_database):
    class Gate(Memory):
        async def open(self, binding):
            if not binding.is_check:
                await checked.wait()
            return await super().open(binding)

    checked = asyncio.Event()
    shop = PostgreSQL("shop", stock_database)
    coordinator = Coordinator("memory:", cluster="shop", participants=[shop, Gate("gate")])
    opening = asyncio.create_task(coordinator.open())
    try:
        await until(lambda: shop._manager is not None)
        await CheckCache(coordinator, sources=list)._run_checks()
        assert shop._manager is not None
    finally:
        checked.set()
        await opening
        await coordinator.close()
