"""0.9.0 and the present code share step keys, retention and heartbeat keys."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.members.keys import KEEPALIVE_SECONDS
from tests.released.processes import Process
from tests.released.scenario_0_5_0 import Billing
from tests.released.version_pairs import list_pairs
from tests.support.marks import long, long_except
from tests.support.waiting import until

MEMBER = """
import asyncio, json, sys
from syncpoint import Coordinator

async def main():
    async with Coordinator(sys.argv[1], cluster="shop") as coordinator:
        while await asyncio.to_thread(sys.stdin.readline):
            alive = await coordinator._require_engine().members.alive()
            print(json.dumps({"result": list(alive)}), flush=True)

asyncio.run(main())
"""


@pytest.mark.parametrize("versions", list_pairs("0.5.0"), indirect=True)
@pytest.mark.parametrize(
    "log_url", long_except(("sqlite", "postgresql", "paxos", "etcd"), "postgresql"), indirect=True
)
def test_billing_of_killed_version_is_finished(versions, log_url, present, tmp_path):
    writer, finisher = versions
    billing = Billing(tmp_path, log_url)
    billing.declare_error()
    billing.leave(writer, "early")
    billing.leave(writer, "late")
    billing.run_command(present, "check", "--rollback-to", "0.9.0")
    billing.finish(finisher)


@pytest.mark.parametrize("log_url", ["postgresql", long("paxos")], indirect=True)
async def test_members_see_each_other_in_quiet_mode(log_url, v0_9_0, tmp_path):
    async def count_quiet_members() -> int:
        beats = (await engine.cluster.read_members()).values()
        return sum(beat.write_interval > KEEPALIVE_SECONDS for beat in beats)

    async def see_each_other() -> bool:
        seen = await asyncio.to_thread(old.call, "alive")
        return engine.member in seen and await count_quiet_members() == 2

    async def is_alone() -> bool:
        return list(await engine.cluster.read_members()) == [engine.member]

    async with Coordinator(log_url, cluster="shop") as coordinator:
        engine = coordinator._require_engine()
        with Process(v0_9_0, "-c", MEMBER, log_url, cwd=tmp_path, variables={}) as old:
            await until(see_each_other)
        await until(is_alone)
