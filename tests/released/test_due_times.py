"""The sagas of releases that stored no due times become runnable."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.model import id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.integration.conformance.journal_suite_due import list_runnable, reconcile
from tests.integration.conformance.log_suite import LogHarness
from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys
from coordinator import Coordinator

SagaStart = sys.modules[Coordinator.__module__.rpartition(".")[0] + ".model"].SagaStart

async def main(url, saga, run):
    async with Coordinator(url, cluster="shop") as coordinator:
        log = coordinator.engine().log
        await log.start_saga(SagaStart(saga, run, "place_order"), b"first")

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize(
    ("release", "log_url"),
    [
        *((release, "sqlite") for release in ("0.1.0", "0.2.0", "0.3.0")),
        ("0.1.0", "etcd"),
        ("0.2.0", "postgresql"),
        *(("0.3.0", log) for log in ("postgresql", "consul", "zookeeper", "paxos")),
    ],
    indirect=True,
)
async def test_saga_without_due_time_is_runnable(
    release: Path, log_url: str, tmp_path: Path
) -> None:
    program, harness = tmp_path / "old.py", LogHarness(lambda: open_log(log_url)[0])
    program.write_text(PROGRAM)
    arguments = program, log_url, "before", id_floor(now_ms())
    await asyncio.to_thread(run, release, *arguments, cwd=tmp_path)
    try:
        log = await harness.open()
        await reconcile(log)
        assert await list_runnable(log) == ["before"]
    finally:
        await harness.close()
