"""The present code respects a restore of the log that a release recorded."""

from __future__ import annotations

import pytest

from syncpoint import Coordinator, Status
from tests.released.versions import run
from tests.support.servers.postgres import new_log

pytestmark = pytest.mark.long

RECORD = """
import asyncio, sys, time
from syncpoint import Coordinator
from syncpoint.coordinator.model import id_floor
from syncpoint.coordinator.stores.base import StoreRolledBack

async def main():
    async with Coordinator(sys.argv[1], cluster="shop") as coordinator:
        print(id_floor(time.time_ns() // 1_000_000))
        await coordinator.engine().log._record_rollback(StoreRolledBack("it went back"))

asyncio.run(main())
"""


@pytest.mark.parametrize("release", ["0.3.0", "0.9.0"], indirect=True)
async def test_recorded_restore_is_respected(release, postgres_server, tmp_path):
    url = new_log(postgres_server)
    undecided = run(release, "-c", RECORD, url, cwd=tmp_path).strip()
    async with Coordinator(url, cluster="shop") as coordinator:
        assert await coordinator.status(undecided) is Status.FORGOTTEN
        assert "it went back" in str(await coordinator._require_engine().log.incidents())
