"""A member of a release that lists no servers keeps its share of the prepared slots."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL
from tests.released.versions import command, environment
from tests.support.servers.postgres import new_database
from tests.support.waiting import until

MEMBER = """
import asyncio, sys
from syncpoint import Coordinator

async def main():
    async with Coordinator(sys.argv[1], cluster="shop") as coordinator:
        print("open", flush=True)
        await asyncio.to_thread(sys.stdin.read)
        alive = await coordinator.engine().members.alive()
        print(sum(heartbeat.process > 0 for heartbeat in alive.values()))

asyncio.run(main())
"""


@asynccontextmanager
async def run_member(release, log):
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *command("-P", "-c", MEMBER, log), env=environment(release), stdin=pipe, stdout=pipe
    )
    try:
        assert await process.stdout.readline() == b"open\n"
        yield process
    finally:
        process.stdin.close()
        await process.wait()


@pytest.mark.parametrize("release", ["0.7.0"], indirect=True)
async def test_member_of_a_release_counts_as_a_user(release, postgres_server):
    database = new_database(postgres_server)
    orders = PostgreSQL("orders", database, pool_size=1000)
    async with Coordinator(database, cluster="shop", participants=[orders]) as coordinator:
        usable = orders.at_once
        async with Coordinator(database, cluster="shop"), run_member(release, database) as older:
            cluster = coordinator.engine().cluster
            await until(lambda: (cluster.member_count, orders.at_once) == (3, usable // 2))
            older.stdin.close()
            assert int(await older.stdout.readline()) == 3
