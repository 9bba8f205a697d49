"""A relay that stops reading a large reply does not keep the other relays from publishing."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from syncpoint.participants.kafka.consumer.database import ConsumerDatabase
from tests.support.participants.kafka.direct import running_direct_relay
from tests.support.participants.kafka.direct_timing import without_time_limits
from tests.support.participants.kafka.outbox import (
    TABLE,
    Shop,
    check_exactly_once,
    create_outbox_table,
    running_relay,
    until_published,
)
from tests.support.participants.postgres.time_limits import enable_transaction_timeout, server_limit
from tests.support.proxy import Proxy
from tests.support.servers.postgres import new_database, query
from tests.support.waiting import until

ROW_COUNT = 12
PADDING = "decode(repeat('ab', 700000), 'hex')"
"""A header that makes these rows exceed the buffers of a loopback connection."""
BLOCKED = """
SELECT pid FROM pg_stat_activity WHERE wait_event = 'ClientWrite' AND datname = current_database()
"""
LIMITS = pytest.mark.parametrize("has_transaction_timeout", [False, True])


@pytest.fixture
def url(postgres_server):
    return create_outbox_table(new_database(postgres_server))


def insert_large_rows(url, topic):
    query(
        url,
        f"INSERT INTO {TABLE} (participant, topic, key, value, header_keys, header_values) "
        f"SELECT 'events', '{topic}', 'key', n::text::bytea, '{{padding}}', ARRAY[{PADDING}] "
        f"FROM generate_series(1, {ROW_COUNT}) AS n",
    )


@asynccontextmanager
async def freezing_shop(server, url, servers, log, **options):
    """Yield an open shop whose connections to the database stop reading at a large reply."""
    async with Proxy(server.port) as proxy:
        proxy.max_response_bytes = 500_000
        shop = Shop(proxy.url(url), servers, log=log, **options)
        async with shop.coordinator:
            yield shop, proxy


async def publish_beside(url, servers, log, topic):
    other = Shop(url, servers, log=log)
    async with other.coordinator, running_relay(other.relay()):
        await until_published(url)
    await check_exactly_once(servers, topic, [("key", n + 1) for n in range(ROW_COUNT)])


@pytest.mark.kafka4
async def test_claim_holds_nothing_while_its_reply_is_sent(
    postgres_server, url, broker, topic, tmp_path
):
    place = url, broker.bootstrap_servers, f"sqlite:///{tmp_path}/log.db"
    with without_time_limits():
        async with (
            freezing_shop(postgres_server, *place, direct_rounds=True) as (shop, proxy),
            running_direct_relay(shop),
        ):
            insert_large_rows(url, topic)
            ((pid,),) = await until(lambda: query(url, BLOCKED))
            held = f"SELECT locktype FROM pg_locks WHERE pid = {pid} AND locktype <> 'virtualxid'"
            assert query(url, held) == []
            assert query(url, f"{BLOCKED} AND backend_xmin IS NOT NULL") == []
            await publish_beside(*place, topic)
            proxy.cut()


@LIMITS
async def test_ordinary_round_ends_although_its_reply_is_not_read(
    postgres_server, url, broker, topic, tmp_path, has_transaction_timeout
):
    if has_transaction_timeout:  # which does not interrupt a blocked write
        enable_transaction_timeout(url)
    place = url, broker.bootstrap_servers, f"sqlite:///{tmp_path}/log.db"
    insert_large_rows(url, topic)
    async with freezing_shop(postgres_server, *place) as (shop, proxy):
        with server_limit(3):
            frozen = asyncio.create_task(shop.relay().once())
            await until(lambda: query(url, BLOCKED))
        proxy.black_hole()  # so that it cannot cancel its statement at its deadline
        await publish_beside(*place, topic)
        proxy.heal()
        await asyncio.gather(frozen, return_exceptions=True)


@LIMITS
async def test_consumers_statement_ends_although_its_reply_is_not_read(
    postgres_server, url, tmp_path, has_transaction_timeout
):
    if has_transaction_timeout:
        enable_transaction_timeout(url)
    log = f"sqlite:///{tmp_path}/log.db"
    other = Shop(url, log=log)
    await other.events._outbox.create()
    locking = "SELECT pg_advisory_xact_lock(1), repeat('a', 20000000)"
    async with freezing_shop(postgres_server, url, other.servers, log) as (shop, proxy):
        database = ConsumerDatabase(shop.coordinator, shop.events._outbox)
        with server_limit(3):
            frozen = asyncio.create_task(database.query(locking))
            await until(lambda: query(url, BLOCKED))
        proxy.black_hole()
        async with other.coordinator:
            await until(lambda: query(url, "SELECT 1 WHERE pg_try_advisory_xact_lock(1)"))
        proxy.heal()
        await asyncio.gather(frozen, return_exceptions=True)
