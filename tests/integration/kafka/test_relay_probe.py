"""A running relay starts a round only if its probe finds work, or cannot tell."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import AsyncExitStack, asynccontextmanager
from math import inf
from urllib.parse import quote

import psycopg
import pytest
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import Coordinator
from syncpoint.kafka import Kafka, Relay
from syncpoint.participants.kafka.outbox.outbox import LOCK
from syncpoint.participants.kafka.relay import pace, polling, probe, rounds, standby
from syncpoint.participants.kafka.relay.intents import intent_participant
from syncpoint.postgres import PostgreSQL
from tests.support.marks import long
from tests.support.participants.kafka.outbox import TABLE, create_outbox_table, running_relay
from tests.support.participants.postgres.pooler import pooled
from tests.support.servers.postgres import query
from tests.support.waiting import until


class CountingRelay(Relay):
    polls = 0
    rounds = 0
    published = 0

    async def _needs_round(self):
        self.polls += 1
        return await super()._needs_round()

    async def _publish_batch(self, rows_max):
        self.rounds += 1
        rows = await super()._publish_batch(rows_max)
        self.published += len(rows)
        return rows

    async def count_after_polls(self):
        """Return the numbers of rounds and published rows after a few more polls."""
        target = self.polls + 3
        await until(lambda: self.polls >= target)
        return self.rounds, self.published


@pytest.fixture
def start(database, broker, monkeypatch):
    monkeypatch.setattr(probe, "LIFETIME_SECONDS", inf)
    for interval in ("MAX_POLL_INTERVAL", "ACTIVE_POLL_INTERVAL", "ROUND_INTERVAL"):
        monkeypatch.setattr(polling, interval, 0.01)
    create_outbox_table(database)

    @asynccontextmanager
    async def start(ledger=None, name="events", **options):
        ledger = ledger or PostgreSQL("ledger", database)
        events = Kafka(name, broker.bootstrap_servers, outbox=ledger)
        async with Coordinator("memory:", cluster="shop", participants=[ledger, events]) as shop:
            relay = CountingRelay(shop, events, **options)
            async with running_relay(relay):
                await relay.count_after_polls()
                yield relay

    return start


@pytest.fixture
def write(database, topic):
    def write(*, table=TABLE, name="events", size=1, end="COMMIT"):
        query(
            database,
            f"BEGIN; INSERT INTO {table} (participant, topic, value, ordered) "
            f"VALUES ($${name}$$, '{topic}', repeat('x', {size})::bytea, true); {end}",
        )

    return write


@pytest.mark.parametrize("access", ["url", "pooler", "asyncpg", long("psycopg")])
async def test_row_costs_one_round_and_empty_poll_none(start, write, database, access):
    async with AsyncExitStack() as stack:
        source = database
        if access == "pooler":
            source = await stack.enter_async_context(pooled(database, "transaction"))
        elif access != "url":
            source = create_async_engine(make_url(database).set(drivername=f"postgresql+{access}"))
            stack.push_async_callback(source.dispose)
        async with start(PostgreSQL("ledger", source)) as relay:
            write(name="another")
            assert await relay.count_after_polls() == (1, 0)
            write()
            assert await relay.count_after_polls() == (2, 1)


async def test_probe_reads_the_tenants_table_with_any_name_and_encoding(start, write, database):
    schema, name = '"Björk\'s""%s""{0}"', "évén'ts\\%s{0}"
    options = f"client_encoding=LATIN1&options=-csearch_path%3D{quote(schema)}"
    tenant = PostgreSQL("ledger", f"{database}?{options}")
    query(database, f"CREATE SCHEMA {schema}")
    try:
        query(database, f"CREATE TABLE {schema}.{TABLE} (LIKE {TABLE} INCLUDING ALL)")
        async with start(tenant, name) as relay:
            write(name=name)
            assert await relay.count_after_polls() == (1, 0)
            write(table=f"{schema}.{TABLE}", name=name)
            assert await relay.count_after_polls() == (2, 1)
    finally:
        query(database, f"DROP SCHEMA {schema} CASCADE")


async def test_probe_is_not_used_where_the_server_cannot_convert_its_escapes(start, database):
    name = f"ascii_{secrets.token_hex(4)}"
    query(database, f"CREATE DATABASE {name} ENCODING SQL_ASCII TEMPLATE template0")
    url = f"{database.rpartition('/')[0]}/{name}?client_encoding=utf8"
    create_outbox_table(url)
    async with start(PostgreSQL("ledger", url)) as relay:
        assert relay.rounds > 1


@pytest.mark.parametrize("sizes", [[1, 1], [100]], ids=["rows", "bytes"])
async def test_rows_collect_without_rounds_until_one_is_full(start, write, monkeypatch, sizes):
    monkeypatch.setattr(pace, "MAX_BURST_ROUNDS", 1)
    monkeypatch.setattr(rounds, "MAX_BYTES", 100)
    async with start(rows_max=3, round_interval=3600) as relay:
        for _ in range(2):
            write()
            assert await relay.count_after_polls() == (2, 1)
        for size in sizes:
            write(size=size)
        await until(lambda: relay.published == 2 + len(sizes))


async def test_probe_resumes_after_a_wait_for_a_prepared_writer(start, write, database):
    async with start() as relay:
        write(end="PREPARE TRANSACTION 'slow'")
        write()
        await until(lambda: relay.held)
        query(database, f"DELETE FROM {TABLE}")
        query(database, "ROLLBACK PREPARED 'slow'")
        await until(lambda: not relay.held)
        assert await relay.count_after_polls() == await relay.count_after_polls()


async def test_unfinished_batch_without_rows_gets_a_round(start, database):
    async with start() as relay:
        query(
            database,
            f"INSERT INTO {TABLE} (id, participant, topic, key, value) OVERRIDING SYSTEM VALUE "
            f"VALUES (0, '{intent_participant('events')}', 'key', 'log', '[]')",
        )
        await until(lambda: relay.rounds > 1)


async def test_probe_does_not_wait_for_a_migration(start, write, database):
    async with start() as relay:
        async with await psycopg.AsyncConnection.connect(database) as migration:
            await migration.execute(f"LOCK {TABLE}")
            await until(lambda: relay.rounds > 1)
            waiting = "SELECT query FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
            assert not query(database, f"{waiting} AND query ~ 'HAVING NOT EXISTS'")
        write()
        await until(lambda: relay.published)


@pytest.mark.parametrize("cause", ["row security", "expiry"])
async def test_polls_are_rounds_without_a_valid_probe(start, database, monkeypatch, cause):
    if cause == "expiry":
        monkeypatch.setattr(probe, "LIFETIME_SECONDS", 0)
    else:
        query(database, f"ALTER TABLE {TABLE} ENABLE ROW LEVEL SECURITY")
    async with start() as relay:
        assert relay.rounds == relay.polls


@pytest.mark.parametrize("has_probe", [True, False])
async def test_relay_stands_by_until_the_other_misses_a_round(start, write, monkeypatch, has_probe):
    monkeypatch.setattr(probe, "LIFETIME_SECONDS", inf if has_probe else 0)
    monkeypatch.setattr(pace, "MAX_BURST_ROUNDS", 1)
    monkeypatch.setattr(rounds, "ACTIVE_SECONDS", inf)
    monkeypatch.setattr(standby, "POLL_INTERVAL", 0.01)
    monkeypatch.setattr(standby, "ROUND_SECONDS", inf)
    monkeypatch.setattr(standby, "RENEWAL_DELAY", 0)
    async with start(round_interval=3600) as relay:
        for _ in range(2):  # the second row waits for the interval
            write()
            await relay.count_after_polls()
        await until(Relay(relay._coordinator, relay._kafka).once)
        await relay.count_after_polls()
        relay._pace = pace.RoundPace(0)
        write()
        rounds_before = relay.rounds
        rounds_after, published = await relay.count_after_polls()
        assert published == 1
        assert (rounds_after == rounds_before) == has_probe
        monkeypatch.setattr(standby, "ROUND_SECONDS", 0)
        await until(lambda: relay.published == 2)


async def test_idle_standby_leaves_periodic_rounds_to_the_other_but_takes_the_next_row(
    start, write, monkeypatch
):
    monkeypatch.setattr(pace, "MAX_BURST_ROUNDS", 1)
    monkeypatch.setattr(rounds, "ACTIVE_SECONDS", 0)  # it is idle as soon as the row is gone
    monkeypatch.setattr(standby, "RENEWAL_DELAY", 3600)
    async with start(round_interval=3600) as relay:
        for _ in range(2):  # the second row waits for the interval
            write()
            await relay.count_after_polls()
        await until(Relay(relay._coordinator, relay._kafka).once)
        before = await relay.count_after_polls()
        monkeypatch.setattr(probe, "LIFETIME_SECONDS", 0)
        relay._probe._expires_at = asyncio.get_running_loop().time()
        assert await relay.count_after_polls() == before
        relay._pace = pace.RoundPace(0)
        write()
        await until(lambda: relay.published == 2)
        assert await relay.count_after_polls() < await relay.count_after_polls()


async def test_idle_relay_does_not_stand_by_for_an_empty_round(start, database, monkeypatch):
    monkeypatch.setattr(probe, "LIFETIME_SECONDS", 0)
    async with start() as relay:
        with psycopg.connect(database) as other_relay:
            await until(lambda: other_relay.execute(LOCK, {"participant": "events"}).fetchone()[0])
            await relay.count_after_polls()
        assert not relay._standby.is_standing_by(asyncio.get_running_loop().time())


async def test_once_beside_run_does_not_let_rows_collect(start, write, monkeypatch):
    monkeypatch.setattr(pace, "MAX_BURST_ROUNDS", 1)
    async with start(round_interval=3600) as relay:
        for _ in range(2):
            write()
            assert await relay.count_after_polls() == (2, 1)
        assert await relay.once() == 1
