"""Let a coordinator purge the rows of the MySQL adapter's marker table at the end of a run."""

from __future__ import annotations

import time

import msgspec

from syncpoint import Coordinator
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from tests.faults.timing import pace
from tests.faults.torture.databases import MySQLDatabase
from tests.faults.torture.environment import TortureEnvironment
from tests.faults.torture.model import CLUSTER, SETTINGS

PURGE_TIMEOUT = 120.0
POLL_SECONDS = 0.5
# timing: the only transaction is empty
SHORT_RETENTION = msgspec.structs.replace(SETTINGS, timeout=1, max_timeout=1, retention=5)


async def purge_markers(stage: TortureEnvironment, mysql: MySQLDatabase) -> tuple[int, int]:
    """Return the number of markers before and after. None is needed once the retention has passed.

    The coordinator also recovers, so everything else must have been collected before.
    """
    before = left = await _count_markers(mysql)
    participants = [
        PostgreSQL(stage.postgresql.name, stage.postgresql.url),
        MySQL(mysql.name, mysql.url),
    ]
    deadline = time.monotonic() + PURGE_TIMEOUT
    async with Coordinator(
        stage.log_past_the_network,
        cluster=CLUSTER,
        participants=participants,
        settings=SHORT_RETENTION,
    ) as coordinator:
        async with coordinator.transaction():
            pass  # the horizon never passes the newest id that the process has seen
        while left and time.monotonic() < deadline:
            await pace(POLL_SECONDS)
            left = await _count_markers(mysql)
    return before, left


async def _count_markers(mysql: MySQLDatabase) -> int:
    ((count,),) = await mysql.query("SELECT count(*) FROM syncpoint_marker")
    return int(count)
