"""Measure the search for a key among 100,000 dead letters and a million outbox rows.

    python -m benchmarks.key_search

Each time is the lowest of five rounds, for the whole search in a log without sagas, which includes
the values of the newest dead letters. The baseline is a hand-written `WHERE key = ...` on each
table in turn, on an open connection. The tables are searched with the statistics of an empty table,
as after a sudden backlog, and again once analyzed.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial

import psycopg

from syncpoint import Coordinator
from syncpoint._operations.admin.find import find
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from syncpoint.schema import schema_statements

ROUNDS = 5
TABLES = "syncpoint_dead_letter", "syncpoint_outbox"
KEYS = {"absent": "order-0", "newest row": "order-1000000", "in both": "order-50000"}
FILL = """
ALTER TABLE syncpoint_outbox SET (autovacuum_enabled = off);
ALTER TABLE syncpoint_dead_letter SET (autovacuum_enabled = off);
ANALYZE;
INSERT INTO syncpoint_outbox (participant, topic, key, value)
SELECT 'events', 'orders', ('order-' || n)::bytea, repeat('v', 200)::bytea
  FROM generate_series(1, 1000000) AS n;
INSERT INTO syncpoint_dead_letter
       (participant, group_id, topic, partition, record_offset, key, value, error_type, error)
SELECT 'events', 'billing', 'orders', 0, n, ('order-' || n)::bytea, repeat('v', 200)::bytea,
       'KeyError', repeat('e', 1200)
  FROM generate_series(1, 100000) AS n"""


async def measure(function: Callable[[], Awaitable[object]]) -> float:
    """Return the lowest time of several calls, in milliseconds."""
    times = []
    for _ in range(ROUNDS):
        started = time.perf_counter()
        await function()
        times.append(time.perf_counter() - started)
    return 1000 * min(times)


async def run(url: str, servers: str) -> None:
    shop = PostgreSQL("shop", url)
    events = Kafka("events", servers, outbox=shop)
    coordinator = Coordinator("memory:", cluster="shop", participants=[shop, events])

    async def search(key: str) -> None:
        gaps = (await find(coordinator, key, [])).incomplete
        if failures := [gap for gap in gaps if not gap.startswith("Only the newest")]:
            raise SystemExit(" ".join(failures))

    async def scan(key: str) -> None:
        for table in TABLES:
            await connection.execute(f"SELECT id FROM {table} WHERE key = %s", [key.encode()])

    async with await psycopg.AsyncConnection.connect(url, autocommit=True) as connection:
        for statement in (*schema_statements(coordinator), FILL):
            await connection.execute(statement)
        async with coordinator:
            for statistics in ("empty", "analyzed"):
                for name, key in KEYS.items():
                    baseline = await measure(partial(scan, key))
                    ours = await measure(partial(search, key))
                    print(f"{statistics:9} {name:11} {ours:5.0f} ms, {ours / baseline:.1f} times")
                await connection.execute("ANALYZE")


if __name__ == "__main__":
    with EmbeddedServer() as server, Brokers() as brokers:
        asyncio.run(run(server.create_database("shop"), brokers.bootstrap_servers))
