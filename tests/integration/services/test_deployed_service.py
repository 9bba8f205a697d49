"""A called service with several workers holds nothing after load and a stall, and keeps working."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing
from functools import partial

import httpx
import pytest

from syncpoint import Coordinator, TransactionAborted
from syncpoint.coordinator.embedded.process import suspend_tree
from syncpoint.http import Services
from syncpoint.postgres import PostgreSQL
from tests.integration.howto.serving import ExampleDatabases, database_url, serving
from tests.integration.services import deployed_stock
from tests.support.held_resources import until_nothing_held
from tests.support.participants.http.services import SECRET
from tests.support.servers.postgres import gids, query
from tests.support.servers.signals import resume
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.long

WORKERS = 2
CUSTOMERS = 12
"""More than the threads, and the database connections, of all workers."""
STALLED_ORDERS = 250
"""More than twice the caller's HTTP connections."""
ITEMS = range(STALLED_ORDERS)
MODULE = deployed_stock.__name__
# The timeouts keep the servers from replacing stalled workers, which would hide their leaks.
SERVERS = {
    "uvicorn": (f"--timeout-worker-healthcheck 300 --factory {MODULE}:create_asgi", "--fd={}"),
    "gunicorn": (f"--timeout 300 --threads 4 {MODULE}:create_wsgi()", "--bind=fd://{}"),
}


class OrderService:
    """The caller. Each order sells an item in the stock service, and then records it."""

    def __init__(self, database, stock_url):
        self.orders = PostgreSQL("orders", database)
        services = Services("services", stock_url, secret=SECRET)
        self.coordinator = Coordinator(
            database, cluster="shop", participants=[self.orders, services]
        )
        self.http = httpx.AsyncClient(
            transport=services.transport(),
            base_url=stock_url,
            timeout=PATIENCE,
            headers={"Connection": "close"},  # so that any worker can get the next call
        )
        self.committed = 0

    async def place(self, item, timeout=30):
        async with self.coordinator.transaction(timeout=timeout):
            (await self.http.post(f"/sell/{item}")).raise_for_status()
            connection = await self.orders.connection()
            await connection.execute("UPDATE account SET balance = balance + 1 WHERE id = 'a0'")
        self.committed += 1

    async def place_all(self, items):
        """Order the items, `CUSTOMERS` at a time. Every order must commit."""
        remaining = iter(items)

        async def run_customer():
            for item in remaining:
                await self.place(item)

        async with asyncio.TaskGroup() as group:
            for _ in range(CUSTOMERS):
                group.create_task(run_customer())


async def until_worker_holds_nothing(port):
    held = []

    async def is_idle():
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            held[:] = json.loads(await reader.read())
        return not held

    try:
        await until(is_idle)
    except AssertionError:
        pytest.fail(f"a worker still holds {held}")


@pytest.fixture
def databases(postgres_servers, tmp_path):
    return ExampleDatabases(*(database_url(each.start()) for each in postgres_servers), tmp_path)


@pytest.fixture(params=["postgresql", "mysql"])
def stock(request):
    """The stock database's URL, and functions that query it and list its prepared branches."""
    if request.param == "mysql":
        mysql = request.getfixturevalue("mysql_database")
        url, execute, list_prepared = mysql.url, mysql.query, mysql.prepared
    else:
        url = request.getfixturevalue("second_database")
        execute, list_prepared = partial(query, url), partial(gids, url)
    execute("CREATE TABLE item (id int PRIMARY KEY, sold int)")
    execute("INSERT INTO item VALUES " + ", ".join(f"({item}, 0)" for item in ITEMS))
    return url, execute, list_prepared


async def order_during_stall(caller, server):
    processes = suspend_tree(server.process.pid)
    try:
        orders = [caller.place(item, timeout=3) for item in ITEMS]
        errors = await asyncio.gather(*orders, return_exceptions=True)
    finally:
        resume(processes)
    assert [error for error in errors if not isinstance(error, TransactionAborted)] == []


@pytest.mark.parametrize("program", SERVERS)
async def test_service_holds_nothing_after_load_and_stall(program, databases, stock, tmp_path):
    stock_url, query_stock, list_prepared = stock
    options, socket_option = SERVERS[program]
    command = [program, f"--workers={WORKERS}", "--log-level=warning", *options.split()]
    environment = {"STOCK_URL": stock_url, "PORTS_DIRECTORY": str(tmp_path)}
    ten_pools = ITEMS[: 10 * WORKERS * deployed_stock.POOL_SIZE]
    popular_item = [0] * 5 * CUSTOMERS
    balance = databases.balance("a0")
    with serving(databases, command, socket_option=socket_option, environment=environment) as web:
        caller = OrderService(databases.urls[0], web.url)
        async with caller.coordinator, caller.http:
            await until(lambda: len(list(tmp_path.glob("*.port"))) == WORKERS)
            for run_phase in (
                lambda: caller.place_all(ten_pools),
                lambda: caller.place_all(popular_item),
                lambda: order_during_stall(caller, web),
                lambda: caller.place_all(ten_pools),
            ):
                await run_phase()
                for file in tmp_path.glob("*.port"):
                    await until_worker_holds_nothing(int(file.stem))
                await until_nothing_held(caller.coordinator)
                await until(lambda: not list_prepared())
                assert query_stock("SELECT sum(sold) FROM item") == [(caller.committed,)]
                assert databases.balance("a0") == balance + caller.committed
