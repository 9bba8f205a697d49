"""Release 0.4.0 can use and purge a barrier table that has purged ranges."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.barrier import BarrierRow
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.model import RunId, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.released.versions import run
from tests.support.participants.postgres.barriers import accounts, take

__all__ = ["accounts"]

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys, psycopg
from syncpoint import Coordinator, Sagas
from syncpoint.coordinator.barrier import BarrierRow
from syncpoint.postgres import PostgreSQL

url, unfinished = sys.argv[1:]
accounts = PostgreSQL("accounts", url)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[accounts])
sagas = Sagas(coordinator, service="shop")

@sagas.step(barrier=accounts, pivot=True)
async def take() -> None:
    connection = await psycopg.AsyncConnection.connect(url)
    async with connection, sagas.barrier(connection):
        print("ran")

@sagas.saga
async def order() -> None:
    await take()

async def main():
    async with coordinator:
        await order()
        print(await accounts.barriers.forget(unfinished, 100))
        print(await accounts.barriers.close(BarrierRow(unfinished, "take", "step")))

asyncio.run(main())
"""


async def test_ranges_survive_a_rollback_to_0_4_0(v0_4_0, accounts, database, tmp_path):
    old, unfinished, purged, later = rows = [
        BarrierRow(RunId(id_floor(now_ms() - age_ms)), "take", "step")
        for age_ms in (4000, 3000, 2000, 1000)
    ]
    for row in rows:
        await take(accounts, database, row)
    await accounts.barriers._forget_between(unfinished.run, later.run, 100)
    output = run(v0_4_0, "-c", PROGRAM, database, unfinished.run, cwd=tmp_path)
    assert output.splitlines() == ["ran", "1", "b'took 1'"]
    for row in (old, purged):
        with pytest.raises(TransactionError, match="have been purged"):
            await take(accounts, database, row)
    assert await take(accounts, database, later, amount=5) == b"took 1"
