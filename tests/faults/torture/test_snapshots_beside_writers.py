"""Snapshots show exact totals beside the writers that the torture lacks.

Each writer moves alice's money from one database to the other, until plain reads have shown a wrong
total and snapshots have shown many different states.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress

import httpx
import pytest

from syncpoint import Coordinator, SnapshotUnavailable
from syncpoint.http import Services
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL
from tests.released.processes import Process
from tests.released.versions import RELEASE_0_9_0, install_release
from tests.support.participants.http.services import SECRET, SETTINGS, Payments, serving
from tests.support.servers.postgres import new_log, query
from tests.support.waiting import until

pytestmark = pytest.mark.long

BALANCE = 1_000_000
STATES = 40
MOVE = "UPDATE account SET balance = balance + %s WHERE id = 'alice'"
OLD_WRITER = f"""
import asyncio, random, sys
from syncpoint import Coordinator, TransactionAborted
from syncpoint.postgres import PostgreSQL

async def main(log, *urls):
    databases = PostgreSQL("accounts", urls[0]), PostgreSQL("ledger", urls[1])
    async with Coordinator(log, cluster="shop", participants=databases) as coordinator:
        while True:
            try:
                async with coordinator.transaction():
                    for database, amount in zip(databases, (-1, 1)):
                        await (await database.connection()).execute({MOVE!r}, (amount,))
            except TransactionAborted:
                pass
            await asyncio.sleep(random.uniform(0, 0.03))

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture(params=["sqlite", "postgresql"])
def log(request, tmp_path, postgres_server):
    return new_log(postgres_server) if request.param == "postgresql" else f"sqlite:///{tmp_path}/db"


@pytest.fixture
def urls(database, second_database):
    for url in (database, second_database):
        query(url, f"UPDATE account SET balance = {BALANCE} WHERE id = 'alice'")
    return database, second_database


@asynccontextmanager
async def open_service(log, urls, *others):
    """Yield a coordinator and its two databases."""
    databases = PostgreSQL("accounts", urls[0]), PostgreSQL("ledger", urls[1])
    participants = [*databases, *others]
    async with Coordinator(log, cluster="shop", participants=participants, settings=SETTINGS) as c:
        yield c, databases


@asynccontextmanager
async def repeating(transfer):
    """Call `transfer` again and again during the block. Snapshots must not make it fail."""
    is_over = False

    async def repeat():
        while not is_over:
            await transfer()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(repeat())
        yield
        is_over = True


async def move(database, amount):
    await (await database.connection()).execute(MOVE, (amount,))


async def read_balances(block, databases):
    balances = []
    async with block:
        for database in databases:
            connection = await database.connection()
            cursor = await connection.execute("SELECT balance FROM account WHERE id = 'alice'")
            balances += await cursor.fetchone()
    return tuple(balances)


async def check_totals(log, urls):
    """Read both databases from a service of its own."""
    states = set()
    async with open_service(log, urls) as (coordinator, databases):

        async def plain_total_is_wrong():
            return sum(await read_balances(coordinator.transaction(), databases)) != 2 * BALANCE

        async def sees_new_state():
            count = len(states)
            with suppress(SnapshotUnavailable):
                balances = await read_balances(coordinator.snapshot(*databases), databases)
                assert sum(balances) == 2 * BALANCE, balances
                states.add(balances)
            return len(states) > count

        await until(plain_total_is_wrong)
        for _ in range(STATES):
            await until(sees_new_state)


async def test_snapshot_is_exact_beside_called_service(log, urls):
    payments = Payments(log, urls[1])
    async with payments.coordinator, serving(payments.app) as url:
        accounts, services = (
            PostgreSQL("accounts", urls[0]),
            Services("services", url, secret=SECRET),
        )
        caller = Coordinator(
            log, cluster="shop", participants=[accounts, services], settings=SETTINGS
        )
        client = httpx.AsyncClient(transport=services.transport(), base_url=url, timeout=None)

        @caller.transactional
        async def transfer():
            await move(accounts, -1)
            (await client.post("/give", params={"amount": 1})).raise_for_status()

        async with caller, client, repeating(transfer):
            await check_totals(log, urls)


async def test_snapshot_is_exact_beside_last_resource(log, urls, broker, topic):
    events = Kafka("events", broker.bootstrap_servers, mode="last_resource")
    async with open_service(log, urls, events) as (coordinator, (accounts, ledger)):

        @coordinator.transactional
        async def transfer():
            await move(accounts, -1)
            await move(ledger, 1)
            await events.send(topic, b"moved")

        async with repeating(transfer):
            await check_totals(log, urls)


async def test_snapshot_is_exact_beside_release_0_9_0(log, urls, tmp_path):
    """Killing the old process may leave branches in doubt."""
    release = await asyncio.to_thread(install_release, RELEASE_0_9_0)
    for _ in range(2):
        with Process(release, "-c", OLD_WRITER, log, *urls, cwd=tmp_path, variables={}):
            await check_totals(log, urls)
