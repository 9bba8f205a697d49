"""Earlier releases see the runs that are marked as waiting, and what they write is noticed."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.journal import INDEFINITELY
from syncpoint.coordinator.model import id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.integration.conformance.journal_suite import create_running_saga
from tests.integration.conformance.journal_suite_due import NOW, list_runnable, reconcile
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
        runs = {found.start.saga: found.start.run for found in (await log.sagas(None, 10)).runs}
        print(*sorted(runs))
        await log.start_saga(SagaStart(saga, run, "place_order"), b"first")
        if runs:
            assert await log.append(runs["woken"], 1, b"event") == b"event"
            await log.append(runs["purged"], 1, b"done", ended_ms=10)
            await log.append(runs["ended"], 1, b"done", ended_ms=20)
            assert await log.forget_sagas(10, ended_before_ms=11) == 1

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
async def test_release_shares_due_times(release: Path, log_url: str, tmp_path: Path) -> None:
    program, harness = tmp_path / "old.py", LogHarness(lambda: open_log(log_url)[0])
    program.write_text(PROGRAM)

    async def run_release(saga: str) -> str:
        arguments = program, log_url, saga, id_floor(now_ms())
        return await asyncio.to_thread(run, release, *arguments, cwd=tmp_path)

    await run_release("before")
    try:
        log = await harness.open()
        await reconcile(log)
        assert await list_runnable(log) == ["before"]
        for saga in ("asleep", "ended", "purged", "woken"):
            marked = await create_running_saga(harness, log, saga, b"first")
            assert await log.set_due_time(marked, 1, INDEFINITELY)
        assert await run_release("meanwhile") == "asleep before ended purged woken\n"
        if not log_url.startswith("sqlite"):
            await reconcile(log)
        assert sorted(await list_runnable(log)) == ["before", "meanwhile", "woken"]
        assert await log.count_waiting(NOW) == 1
    finally:
        await harness.close()
