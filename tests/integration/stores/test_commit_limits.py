"""A commit that is too large for its log aborts for good, at the limits that the manual states."""

from __future__ import annotations

import asyncio
import contextvars
import re
import secrets
from contextlib import AsyncExitStack, asynccontextmanager

import httpx
import pytest
from fastapi import FastAPI

from syncpoint import Coordinator, Sagas, TransactionAborted
from syncpoint.coordinator.engine import driver
from syncpoint.coordinator.events import Decide
from syncpoint.http import Services, TransactionMiddleware
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL
from tests.integration.stores.logs import new_log_url
from tests.support.marks import long, long_except
from tests.support.participants.http.services import SECRET, serving
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import gids, query
from tests.support.tools import ROOT
from tests.support.waiting import PATIENCE

INSERT = "INSERT INTO entry (note) VALUES (gen_random_uuid()::text)"
TITLES = {
    "postgresql": "PostgreSQL",
    "paxos": "Paxos",
    "zookeeper": "ZooKeeper",
    "etcd": "etcd",
    "consul": "Consul",
}
limited_logs = pytest.mark.parametrize("kind", long_except(TITLES, "postgresql", "etcd"))


def read_limits(kind):
    """Return the number of sagas and of bytes that the manual gives for a log."""
    page = (ROOT / "docs/reference/transactions.md").read_text("utf-8")
    row = re.search(rf"^\|[^|]*{TITLES[kind]}[^|]*\| (\d+) \| ([\d,]+) (KiB|MiB) \|$", page, re.M)
    return int(row[1]), int(row[2].replace(",", "")) * {"KiB": 2**10, "MiB": 2**20}[row[3]]


class Padding:
    """A payload codec that enlarges every payload to `size` bytes."""

    def __init__(self, size):
        self.size = size

    def encode(self, data):
        return (data + b"!").ljust(self.size)

    def decode(self, data):
        return data.rstrip()[:-1]


class ResultPadding(Padding):
    """Enlarges only the result 7, so that the abort's own record still fits."""

    def encode(self, data):
        return super().encode(data) if data.startswith(b"7") else data + b"!"


class Shop:
    def __init__(self, log, database, *more, **options):
        self.database = database
        self.ledger = PostgreSQL("ledger", database)
        participants = [self.ledger, *more]
        self.coordinator = Coordinator(log, cluster="shop", participants=participants, **options)
        self.sagas = Sagas(self.coordinator, service="shop", run=False)

    @asynccontextmanager
    async def enqueuing(self, count, **options):
        """Run the block in a transaction that has written a row and enqueued sagas."""
        async with self.coordinator.transaction(timeout=PATIENCE, **options):
            await (await self.ledger.connection()).execute(INSERT)
            for customer in range(count):
                await self.sagas.enqueue("remind", {"customer": customer})
            yield

    async def enqueue(self, count, **options):
        async with self.enqueuing(count, **options):
            pass

    @asynccontextmanager
    async def expect_abort(self, message):
        with pytest.raises(TransactionAborted, match=message) as raised:
            yield
        assert not raised.value.retryable
        assert (self.count_rows(), gids(self.database)) == (0, [])
        assert not await self.sagas.list()

    def count_rows(self):
        return query(self.database, "SELECT count(*) FROM entry")[0][0]


@limited_logs
async def test_commit_takes_the_documented_number_of_sagas(kind, request, database):
    shop = Shop(new_log_url(kind, request), database)
    limit, _ = read_limits(kind)
    async with shop.coordinator:
        async with shop.expect_abort(rf"limit for one commit is \d+ \(sagas: {limit + 1},"):
            await shop.enqueue(limit + 1)
        await shop.enqueue(limit)
    assert shop.count_rows() == 1


@limited_logs
async def test_commit_over_the_documented_bytes_aborts(kind, request, database):
    _, limit = read_limits(kind)
    size = 400_000  # a start record has two payloads
    shop = Shop(new_log_url(kind, request), database, payload_codec=Padding(size))
    async with shop.coordinator, shop.expect_abort(f"bytes, and this log's limit .* is {limit} "):
        await shop.enqueue(limit // (2 * size) + 1)


@limited_logs
async def test_key_and_lock_take_at_most_the_room_of_a_saga_each(kind, request, database):
    shop = Shop(new_log_url(kind, request), database)
    limit, _ = read_limits(kind)
    async with shop.coordinator, shop.coordinator.lock("campaign"):
        async with shop.expect_abort("keys: 1, locks: 1"):
            await shop.enqueue(limit + 1, key="spring")
        await shop.enqueue(limit - 2, key="spring")
    assert shop.count_rows() == 1


async def test_commit_under_too_many_locks_aborts(request, database):
    shop = Shop(new_log_url("etcd", request), database)
    async with shop.coordinator, AsyncExitStack() as locks:
        for number in range(64):
            await locks.enter_async_context(shop.coordinator.lock(f"seat {number}"))
        async with shop.expect_abort("locks: 64"):
            await shop.enqueue(0)


async def test_oversized_commit_aborts_without_the_fast_path(request, database, monkeypatch):
    monkeypatch.delitem(driver._SENDER_FINDERS, Decide)
    shop = Shop(new_log_url("postgresql", request), database)
    async with shop.coordinator, shop.expect_abort("sagas: 171"):
        await shop.enqueue(171)


@pytest.mark.parametrize("mode", ["last_resource", long("prepared")])
async def test_oversized_commit_publishes_no_record(request, database, broker, topic, mode):
    events = Kafka("events", broker.bootstrap_servers, mode=mode)
    shop = Shop(new_log_url("postgresql", request), database, events)
    async with shop.coordinator:
        async with shop.expect_abort("sagas: 171"), shop.enqueuing(171):
            await events.send(topic, b"aborted")
        async with shop.enqueuing(1):
            await events.send(topic, b"committed")
    records = await read_committed(broker.bootstrap_servers, topic)
    assert [record.value for record in records] == [b"committed"]


async def test_oversized_commit_rolls_back_a_called_service(request, database, second_database):
    log = new_log_url("postgresql", request)
    stock = PostgreSQL("stock", second_database)
    callee = Coordinator(log, cluster="shop", participants=[stock])
    api = FastAPI()
    api.add_middleware(TransactionMiddleware, coordinator=callee, secret=SECRET)

    @api.post("/")
    async def reserve():
        await (await stock.connection()).execute(INSERT)

    async with callee, serving(api) as address:
        services = Services("services", [address], secret=SECRET)
        shop = Shop(log, database, services)
        async with shop.coordinator, httpx.AsyncClient(transport=services.transport()) as client:
            async with shop.expect_abort("sagas: 171"), shop.enqueuing(171):
                (await client.post(address)).raise_for_status()
                assert gids(second_database)
            assert gids(second_database) == []
    assert query(second_database, "SELECT count(*) FROM entry") == [(0,)]


@pytest.fixture(params=["memory", "sqlite", "with the decision", long("cannot prepare")])
def unlimited(request):
    """The log and the database of a commit that may start any number of sagas."""
    kind = request.param
    database = request.getfixturevalue("stock_database" if kind == "cannot prepare" else "database")
    if kind == "memory":
        return "memory:", database
    if kind == "sqlite":
        return new_log_url(kind, request), database
    return f"{database}?schema=log_{secrets.token_hex(4)}", database


@pytest.mark.parametrize("count", [171, long(1000)])
async def test_other_commits_take_more_sagas(unlimited, count):
    shop = Shop(*unlimited)
    async with shop.coordinator:
        await shop.enqueue(count)
    assert shop.count_rows() == 1


@pytest.mark.long
async def test_server_that_cannot_prepare_takes_more_sagas_under_a_lock(stock_database):
    shop = Shop(f"{stock_database}?schema=log_{secrets.token_hex(4)}", stock_database)
    async with shop.coordinator, shop.coordinator.lock("campaign"):
        await shop.enqueue(800)  # more advisory locks than a select list has entries
    assert shop.count_rows() == 1


async def test_large_commit_under_a_lock_notices_a_taken_saga_id(stock_database):
    shop = Shop(f"{stock_database}?schema=log_{secrets.token_hex(4)}", stock_database)
    async with shop.coordinator, shop.coordinator.lock("campaign"):
        with pytest.raises(TransactionAborted, match="taken") as raised:
            async with shop.enqueuing(40):
                await shop.sagas.enqueue("remind", id="taken")
                await asyncio.create_task(
                    shop.sagas.enqueue("remind", id="taken"), context=contextvars.Context()
                )
        assert raised.value.retryable
        assert (shop.count_rows(), len(await shop.sagas.list())) == (0, 1)


async def test_start_record_that_no_log_takes_aborts(unlimited):
    shop = Shop(*unlimited, payload_codec=Padding(600_000))
    async with shop.coordinator, shop.expect_abort("a log takes 1048576"):
        await shop.enqueue(1)


@pytest.mark.parametrize("kind", ["sqlite", "with the decision", "postgresql"])
async def test_result_that_no_log_takes_aborts(kind, request, database):
    is_colocated = kind == "with the decision"
    log = f"{database}?schema=log_results" if is_colocated else new_log_url(kind, request)
    shop = Shop(log, database, payload_codec=ResultPadding(2**20))

    @shop.coordinator.transactional(
        idempotency_key=lambda: "order", record_result=True, timeout=PATIENCE
    )
    async def place() -> int:
        await (await shop.ledger.connection()).execute(INSERT)
        return 7

    async with shop.coordinator, shop.expect_abort("the 1048576 that a log takes"):
        await place()
