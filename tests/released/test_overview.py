"""The overview of a service whose processes run two releases."""

from __future__ import annotations

from syncpoint import Coordinator, Settings
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.version import RELEASE
from tests.released.processes import Process
from tests.support.operations.monitored_service import MonitoredService
from tests.support.waiting import until

MEMBER = """
import sys
from syncpoint import Coordinator

with Coordinator(sys.argv[1], cluster="shop", service="orders").blocking:
    sys.stdin.read()
"""


async def test_overview_lists_the_older_release_first(v0_9_0, tmp_path):
    shop = MonitoredService(tmp_path, Settings())
    log = shop.coordinator.log_url

    async def read_releases():
        await shop.refresh_daemon()
        rows = (await shop.get("/api/v1/overview", Role.READER)).json()["services"]
        return [name for row in rows if row["service"] == "orders" for name in row["releases"]]

    async def has_both():
        return len(await read_releases()) == 2

    async with shop.daemon.coordinator, Coordinator(log, cluster="shop", service="orders"):
        with Process(v0_9_0, "-c", MEMBER, log, cwd=tmp_path, variables={}):
            await until(has_both)
            assert await read_releases() == ["0.9.0", RELEASE]
