"""A freeze holds back or detects the decisions of earlier releases."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from syncpoint.coordinator.log import open_log
from tests.integration.conformance.log_suite import LogHarness
from tests.integration.conformance.log_suite_freeze import lasting_freeze
from tests.released.processes import Process
from tests.support.marks import long
from tests.support.servers.postgres import query
from tests.support.waiting import until

WRITER = """
import asyncio, json, sys
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.model import ABORT

async def main():
    log, _ = open_log(sys.argv[1])
    await log.open()
    for line in sys.stdin:
        await log.propose(Proposal(json.loads(line)[1], ABORT))
        print(json.dumps({"result": None}), flush=True)

asyncio.run(main())
"""
WAITING = (
    "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'advisory' AND datname = current_database()"
)


@pytest.mark.parametrize(
    ("release", "log_url"),
    [
        ("0.3.0", "postgresql"),
        long("0.3.0", "sqlite"),
        long("0.3.0", "etcd"),
        long("0.2.0", "postgresql"),
        long("0.2.0", "sqlite"),
    ],
    indirect=True,
)
async def test_release_is_held_or_detected(release: Path, log_url: str, tmp_path: Path) -> None:
    harness, is_held = LogHarness(lambda: open_log(log_url)[0]), log_url.startswith("postgres")
    log = await harness.open()
    try:
        with Process(release, "-c", WRITER, log_url, cwd=tmp_path, variables={}) as writer:
            await asyncio.to_thread(writer.call, "propose", harness.draw())
            transaction = harness.draw()
            async with lasting_freeze(log) as freeze:
                call = asyncio.create_task(asyncio.to_thread(writer.call, "propose", transaction))
                database = log_url.partition("?")[0]
                await until(lambda: call.done() or (is_held and query(database, WAITING)))
                record = (await freeze.read([transaction]))[transaction].record
                assert (record is None, await freeze.validate()) == (is_held, is_held)
            await call
        assert (await log.read(transaction)).record is not None
    finally:
        await harness.close()
