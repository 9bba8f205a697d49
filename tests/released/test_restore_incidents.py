"""Release 0.2.0 respects and tolerates a restore and a promotion that this version recorded."""

from __future__ import annotations

import asyncio
import json

import pytest

from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.incidents import advance_timeline, promotion_incident, timeline_key
from syncpoint.coordinator.stores.base import StoreRolledBack
from tests.integration.conformance.log_suite import LogHarness
from tests.released.versions import run
from tests.support.servers.postgres import new_log

pytestmark = pytest.mark.long

OLD_PROCESS = """
import asyncio, json, sys
from syncpoint import Coordinator
from syncpoint.coordinator import cli

async def status():
    async with Coordinator(sys.argv[1], cluster="shop", participants=[]) as coordinator:
        return str(await coordinator.status(sys.argv[2]))

codes = [cli.main(words) for words in (["list", "--all"], ["check"], ["recover"])]
print(json.dumps([asyncio.run(status()), *codes]))
"""


def test_release_0_2_0_respects_a_recorded_restore(v0_2_0, postgres_server, tmp_path):
    url = new_log(postgres_server)

    async def record():
        harness = LogHarness(lambda: open_log(url)[0])
        log = await harness.open()
        undecided = harness.draw()
        timeline = advance_timeline(None, 2, promotion_incident("accounts", "promoted", 1))
        await log.set_metadata(timeline_key("accounts"), timeline)
        await log._record_rollback(StoreRolledBack("it went back"))
        await harness.close()
        return undecided

    undecided = asyncio.run(record())
    (tmp_path / "syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{url}"\n')
    output = run(v0_2_0, "-c", OLD_PROCESS, url, undecided, cwd=tmp_path)
    assert "it went back. Decisions made between" in output
    status, listed, _, recovered = json.loads(output.splitlines()[-1])
    assert (status, listed, recovered) == ("forgotten", 0, 4)
