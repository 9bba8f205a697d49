"""The present code finishes the branches and barrier rows that 0.1.0 left in PostgreSQL."""

from __future__ import annotations

import pytest

from tests.released.versions import run
from tests.support.marks import long
from tests.support.servers.postgres import gids, new_database, query

BANK = """
import asyncio, os, sys
import psycopg
try:
    from syncpoint import Coordinator, Sagas, Settings
    from syncpoint.postgres import PostgreSQL
except ModuleNotFoundError:  # 0.1.0
    from coordinator import Coordinator, Settings, failpoint
    from participants.postgres import PostgreSQL
    from saga import Sagas

log, accounts_url, ledger_url, crash_at = sys.argv[1:]
accounts, ledger = PostgreSQL("accounts", accounts_url), PostgreSQL("ledger", ledger_url)
settings = Settings(timeout=5, sweep_interval=0.1)
coordinator = Coordinator(log, cluster="shop", participants=[accounts, ledger], settings=settings)
sagas = Sagas(coordinator)

@sagas.step(barrier=accounts, pivot=True)
async def pay() -> str:
    async with await psycopg.AsyncConnection.connect(accounts_url) as connection:
        async with sagas.barrier(connection) as row:
            await connection.execute("INSERT INTO booking VALUES ('payment')")
            row.result(f"paid before {crash_at}")
    if crash_at == "barrier":
        os._exit(0)
    return f"paid before {crash_at}"

@sagas.saga
async def order() -> str:
    return await pay()

@coordinator.transactional(idempotency_key=lambda: "transfer", record_result=True)
async def transfer() -> str:
    for database in (accounts, ledger):
        await (await database.connection()).execute("INSERT INTO booking VALUES ('transfer')")
    return f"sent before {crash_at}"

async def main():
    async with coordinator:
        if crash_at == "barrier":
            await accounts.barriers.create()
            await order.with_id("order")()
        elif crash_at == "replay":
            print(await order.with_id("order")())
        else:
            if crash_at:
                failpoint.install(lambda point: point == crash_at and os._exit(0))
            print(await transfer())
            assert (await coordinator.recover()).clean

asyncio.run(main())
"""

pytestmark = pytest.mark.parametrize("log_url", ["sqlite", long("etcd")], indirect=True)


@pytest.fixture
def databases(postgres_server):
    urls = [new_database(postgres_server) for _ in range(2)]
    for url in urls:
        query(url, "CREATE TABLE booking (name text)")
    return urls


@pytest.fixture
def bank(log_url, databases, tmp_path):
    (tmp_path / "bank.py").write_text(BANK)
    return lambda version, point: run(version, "bank.py", log_url, *databases, point, cwd=tmp_path)


def test_decided_transfer_is_committed_once(bank, databases, v0_1_0, present):
    bank(v0_1_0, "decide:after")
    assert all(gids(url) for url in databases)
    assert bank(present, "") == "sent before decide:after\n"
    for url in databases:
        assert (query(url, "TABLE booking"), gids(url)) == ([("transfer",)], [])


def test_barrier_row_gives_its_result_instead_of_a_second_call(bank, databases, v0_1_0, present):
    bank(v0_1_0, "barrier")
    assert bank(present, "replay") == "paid before barrier\n"
    assert query(databases[0], "TABLE booking") == [("payment",)]
