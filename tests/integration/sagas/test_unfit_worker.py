"""A worker that has lost its route or its login to PostgreSQL leaves its sagas to a peer."""

from __future__ import annotations

import asyncio
import secrets

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

from syncpoint import Coordinator, Sagas
from syncpoint.participants.conformance import binding
from syncpoint.participants.postgres.resource_manager import COMPLETION_CONNECTIONS
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.core.model import AttemptFailed
from syncpoint.saga.journal.store import read_entries
from syncpoint.saga.worker.discovery import fitness
from tests.support.proxy import Proxy
from tests.support.servers.postgres import new_database, new_log, query
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.long

INSERT = "INSERT INTO booking VALUES (%s)"
MODES = ["async", "barrier", "sync"]


def create_worker(log: str, url: str):
    ledger = PostgreSQL("ledger", url)
    coordinator = Coordinator(log, cluster="shop", participants=[ledger])
    sagas = Sagas(coordinator, service="shop")

    @sagas.step(transactional=True, harmless=True, timeout=4)
    async def book(mode: str) -> None:
        await (await ledger.connection()).execute(INSERT, (mode,))

    @sagas.step(transactional=True, harmless=True, timeout=4)
    def book_blocking(mode: str) -> None:
        ledger.blocking.connection().execute(INSERT, (mode,))

    @sagas.step(barrier=ledger, harmless=True, timeout=4)
    async def book_locally(mode: str) -> None:
        connection = await psycopg.AsyncConnection.connect(url)
        async with connection, sagas.barrier(connection):
            await connection.execute(INSERT, (mode,))

    @sagas.saga
    async def order(mode: str) -> None:
        await {"async": book, "sync": book_blocking, "barrier": book_locally}[mode](mode)

    return coordinator, sagas, order


@pytest.mark.parametrize("fault", ["refused", "dropped", "login"])
async def test_peer_finishes_each_kind_of_step(postgres_server, monkeypatch, fault) -> None:
    monkeypatch.setattr(fitness, "RELEASE_AFTER", 2.0)
    log = new_log(postgres_server)
    url = new_database(postgres_server)
    role = f"worker_{secrets.token_hex(4)}"
    query(url, f"CREATE TABLE booking (mode text); CREATE ROLE {role} SUPERUSER LOGIN")
    address = conninfo_to_dict(url)
    if "password" in address:
        query(url, f"ALTER ROLE {role} PASSWORD '{address['password']}'")
    async with Proxy(postgres_server.port) as proxy:
        own_url = proxy.url(url).replace(f"//{address['user']}", f"//{role}")
        unfit, sagas, order = create_worker(log, own_url)
        healthy = create_worker(log, url)[0]
        async with unfit, healthy:
            await healthy.participant("ledger", PostgreSQL).barriers.create()
            if fault == "dropped":
                proxy.black_hole()
            elif fault == "login":
                query(url, f"ALTER ROLE {role} NOLOGIN")
                proxy.cut()
            else:
                proxy._listener.close()
                proxy.cut()
            async with asyncio.timeout(2 * PATIENCE):
                await asyncio.gather(*(order.with_id(mode)(mode) for mode in MODES))
            journal = sagas._runtime.engine().journal
            for mode in MODES:
                entries = await read_entries(journal, (await journal.find_saga(mode)).start.run)
                events = (event for entry in entries for event in entry.events)
                assert next(each for each in events if isinstance(each, AttemptFailed)).is_outage
            proxy.heal()
    assert sorted(query(url, "SELECT mode FROM booking")) == [(mode,) for mode in MODES]


@pytest.mark.parametrize("idle", [1, COMPLETION_CONNECTIONS])
async def test_probe_stays_within_the_connections_for_recovery(database, idle):
    accounts = PostgreSQL("accounts", database)
    await accounts.open(binding())
    try:
        pool = accounts._manager.completion_pool
        deadline = asyncio.get_running_loop().time() + PATIENCE
        connections = [await pool.acquire(deadline) for _ in range(idle)]
        for connection in connections:
            pool.release(connection)
        await accounts._probe_login()
        kept = sum(not connection.closed for connection in connections)
        assert kept == min(idle, COMPLETION_CONNECTIONS - 1)
    finally:
        await accounts.close()
