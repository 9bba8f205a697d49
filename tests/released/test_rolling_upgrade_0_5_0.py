"""Releases from 0.5.0 on and the present code share step keys, retention and heartbeat keys."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.members.duties import HOLDERS, can_sweep
from syncpoint.coordinator.members.keys import KEEPALIVE_SECONDS
from syncpoint.postgres import PostgreSQL
from tests.released.processes import Process
from tests.released.scenario_0_5_0 import Billing
from tests.support.coordinator.slow_transactions import slow_transactions
from tests.support.marks import long, long_except
from tests.support.participants.postgres.bank import TAKE
from tests.support.waiting import until

MEMBER = """
import asyncio, json, sys
from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

async def main():
    participants = [PostgreSQL("accounts", url) for url in sys.argv[2:]]
    async with Coordinator(sys.argv[1], cluster="shop", participants=participants) as coordinator:
        while await asyncio.to_thread(sys.stdin.readline):
            alive = await coordinator.engine().members.alive()
            print(json.dumps({"result": list(alive)}), flush=True)

asyncio.run(main())
"""

releases = pytest.mark.parametrize(
    "release", ["0.8.0", long("0.7.0"), long("0.6.0"), long("0.5.0")], indirect=True
)


@releases
@pytest.mark.parametrize("direction", ["upgrade", long("rollback")])
@pytest.mark.parametrize(
    "log_url", long_except(("sqlite", "postgresql", "paxos", "etcd"), "postgresql"), indirect=True
)
def test_billing_of_killed_version_is_finished(direction, log_url, release, present, tmp_path):
    writer, finisher = (release, present) if direction == "upgrade" else (present, release)
    billing = Billing(tmp_path, log_url)
    billing.leave(writer, "early")
    billing.leave(writer, "late")
    billing.run_command(present, "check", "--rollback-to", "0.5.0")
    billing.finish(finisher)


@releases
@pytest.mark.parametrize("log_url", ["postgresql", long("paxos")], indirect=True)
async def test_members_see_each_other_in_quiet_mode(log_url, release, tmp_path):
    async def count_quiet_members() -> int:
        beats = (await engine.cluster.read_members()).values()
        return sum(beat.write_interval > KEEPALIVE_SECONDS for beat in beats)

    async def see_each_other() -> bool:
        seen = await asyncio.to_thread(old.call, "alive")
        return engine.member in seen and await count_quiet_members() == 2

    async def is_alone() -> bool:
        return list(await engine.cluster.read_members()) == [engine.member]

    async with Coordinator(log_url, cluster="shop") as coordinator:
        engine = coordinator.engine()
        with Process(release, "-c", MEMBER, log_url, cwd=tmp_path, variables={}) as old:
            await until(see_each_other)
        await until(is_alone)


@pytest.mark.long
@pytest.mark.parametrize(
    ("log_url", "is_elected"), [("sqlite", True), ("postgresql", False)], indirect=["log_url"]
)
async def test_slow_commit_is_not_delegated_beside_older_sweeper(
    log_url, is_elected, database, v0_5_0, tmp_path
):
    async def is_delegated() -> bool:
        with slow_transactions():
            async with coordinator.transaction() as transaction:
                connection = await accounts.connection()
                await connection.execute(TAKE)
        record = (await engine.log.read(transaction.id_in_logs)).record
        return record.decision.last_resource is not None

    async def has_older_sweeper() -> bool:
        beats = (await engine.cluster.read_members()).values()
        older = [beat for beat in beats if beat.release == "0.5.0" and can_sweep(beat, "accounts")]
        return any(bool(beat.sweeps) == is_elected for beat in older)

    async with AsyncExitStack() as running:
        for _ in range(1 if is_elected else HOLDERS):  # the oldest members are elected
            accounts = PostgreSQL("accounts", database, prepare_slow_transactions=False)
            coordinator = Coordinator(log_url, cluster="shop", participants=[accounts])
            await running.enter_async_context(coordinator)
        engine = coordinator.engine()
        assert await is_delegated()
        with Process(v0_5_0, "-c", MEMBER, log_url, database, cwd=tmp_path, variables={}):
            await until(has_older_sweeper)
            assert not await is_delegated()
