"""The ranges that a release purged from a barrier table stay closed."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.barrier import BarrierRow
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.model import RunId, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.participants.postgres.sql.barrier_table import TABLE
from tests.released.versions import run
from tests.support.participants.postgres.barriers import accounts, take
from tests.support.servers.postgres import query

__all__ = ["accounts"]

pytestmark = pytest.mark.long

PURGE = """
import asyncio, sys
from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

url, after, before = sys.argv[1:]
accounts = PostgreSQL("accounts", url)

async def main():
    async with Coordinator("sqlite:///log.db", cluster="shop", participants=[accounts]):
        await accounts.barriers.create()
        await accounts.barriers._forget_between(after, before, 100)

asyncio.run(main())
"""


@pytest.mark.parametrize("release", ["0.5.0", "0.9.0"], indirect=True)
async def test_step_in_a_purged_range_is_rejected(release, accounts, database, tmp_path):
    unfinished, purged, later = [
        BarrierRow(RunId(id_floor(now_ms() - age_ms)), "take", "step")
        for age_ms in (3000, 2000, 1000)
    ]
    query(database, f"DROP TABLE {TABLE}")  # the release creates its own
    run(release, "-c", PURGE, database, unfinished.run, later.run, cwd=tmp_path)
    with pytest.raises(TransactionError, match="have been purged"):
        await take(accounts, database, purged)
    for row in (unfinished, later):
        assert await take(accounts, database, row, amount=5) == b"took 5"
