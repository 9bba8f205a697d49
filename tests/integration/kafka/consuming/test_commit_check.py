"""The update of a position also makes the check for a one-phase commit, where that is safe."""

from __future__ import annotations

import gc
import secrets
import weakref
from contextlib import suppress
from urllib.parse import urlsplit

import psycopg
import pytest

from syncpoint import TransactionAborted
from syncpoint.participants.kafka.consumer import position_rows
from syncpoint.postgres import PostgreSQL
from tests.support.participants.kafka.consuming import (
    INSERT_HANDLED,
    ConsumedTopic,
    ConsumingService,
)
from tests.support.proxy import Fault, Proxy
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("no_slow_transactions")

SEPARATE_CHECK = b"pg_snapshot_xmax(pg_current_snapshot())"
COMMIT = b"notice; COMMIT"
WEAKEN_COMMIT = "SET LOCAL synchronous_commit = off"
ADD_FOREIGN_TABLE = """
CREATE FOREIGN DATA WRAPPER unused;
CREATE SERVER unused FOREIGN DATA WRAPPER unused;
CREATE FOREIGN TABLE unused () SERVER unused"""


@pytest.fixture
def orders(broker, stock_server):
    """A database of its own, because a foreign table affects all later commits."""
    name = f"check_{secrets.token_hex(6)}"
    return ConsumedTopic(broker, stock_server.start().create_database(name))


@pytest.fixture
async def proxy(orders):
    async with Proxy(urlsplit(orders.url).port) as proxy:
        yield proxy


@pytest.fixture
async def service(orders, proxy):
    async with ConsumingService(orders, PostgreSQL("shop", proxy.url(orders.url))) as service:
        yield service


async def write_last(service):
    executor = await service.database._outbox_drivers.executor()
    await executor.execute_last(INSERT_HANDLED, [0])


@pytest.mark.parametrize("blocking", [False, True])
async def test_position_update_replaces_the_check(orders, proxy, service, monkeypatch, blocking):
    monkeypatch.setattr(position_rows, "COPIES_PER_CHECK", 10**6)
    await orders.produce([0])
    handle = service.handle_blocking if blocking else service.handle
    async with service.running(handle, blocking=blocking):
        await orders.expect([0])
        assert proxy.count(SEPARATE_CHECK), "the claim has made one"
        proxy.requests.clear()
        await orders.produce(range(1, 21))
        await orders.expect(range(21))
        assert proxy.count(SEPARATE_CHECK) < 10  # a rebalance would add those of a claim


@pytest.mark.parametrize(
    ("before", "after"),
    [(WEAKEN_COMMIT, ""), (ADD_FOREIGN_TABLE, ""), ("", WEAKEN_COMMIT)],
    ids=["weakened commit", "foreign table", "later statement"],
)
async def test_check_stays_separate(orders, proxy, service, before, after):
    async with service.coordinator.transaction():
        cursor = (await service.database.connection()).cursor()
        if before:
            await cursor.execute(before)
        await write_last(service)
        if after:
            await cursor.execute(after)
        proxy.requests.clear()
    assert proxy.count(SEPARATE_CHECK)
    assert orders.read_handled() == [0]


async def test_check_stays_separate_behind_a_pooler(orders):
    with Pgbouncer([orders.url], {"pool_mode": "transaction"}) as pooler:
        (url,) = pooler.urls
        async with (
            Proxy(urlsplit(url).port) as proxy,
            ConsumingService(orders, PostgreSQL("shop", proxy.url(url))) as service,
        ):
            async with service.coordinator.transaction():
                await write_last(service)
                proxy.requests.clear()
            assert proxy.count(SEPARATE_CHECK)
    assert orders.read_handled() == [0]


async def test_failed_last_write_explains_the_abort(service):
    @service.coordinator.transactional
    async def write():
        executor = await service.database._outbox_drivers.executor()
        with suppress(psycopg.errors.UndefinedTable):
            await executor.execute_last("DELETE FROM missing", [])

    with pytest.raises(TransactionAborted, match='"missing" does not exist'):
        await write()


async def test_aborted_connection_is_freed_without_the_collector(service):
    connections = weakref.WeakSet()
    gc.disable()
    try:
        for _ in range(5):
            with suppress(LookupError):
                async with service.coordinator.transaction():
                    connections.add(await service.database.connection())
                    await write_last(service)
                    raise LookupError
        await until(lambda: len(connections) < 5)  # a background task may still refer to one
    finally:
        gc.enable()


async def test_hidden_rollback_is_noticed(orders):
    async with ConsumingService(orders) as service:

        @service.coordinator.transactional
        async def write():
            connection = await service.database.connection()
            await connection.execute(INSERT_HANDLED, [1])
            connection.pgconn.exec_(b"ROLLBACK; BEGIN")
            await write_last(service)

        with pytest.raises(TransactionAborted, match="no longer be in the transaction"):
            await write()
    assert orders.read_handled() == []


async def test_row_factory_does_not_see_the_check(orders, service):
    def reject_rows(cursor):
        assert not cursor.description
        return tuple

    async with service.coordinator.transaction():
        (await service.database.connection()).row_factory = reject_rows
        await write_last(service)
    assert orders.read_handled() == [0]


async def test_returned_xid_resolves_a_lost_commit(orders, proxy, service):
    async def commit_with(fault):
        async with service.coordinator.transaction():
            await write_last(service)
            proxy.on(COMMIT, fault)

    with pytest.raises(TransactionAborted, match="rolled back"):
        await commit_with(Fault.LOSE_REQUEST)
    await commit_with(Fault.LOSE_ANSWER)
    assert proxy.fired == [Fault.LOSE_REQUEST, Fault.LOSE_ANSWER]
    assert orders.read_handled() == [0]
