"""The previous release runs the sagas that the present code enqueued with a head start."""

from __future__ import annotations

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

HEAD_STARTS = """
import asyncio, sys, time
from datetime import timedelta
from syncpoint import Coordinator, Sagas

class Reversed:
    encode = decode = staticmethod(lambda data: data[::-1])

is_present = sys.argv[1] == "write"
codec = Reversed() if sys.argv[2] == "encoded" else None
coordinator = Coordinator("sqlite:///log.db", cluster="shop", payload_codec=codec)
sagas = Sagas(coordinator, service="shop", run=not is_present)

@sagas.step(harmless=True)
async def check(earliest: float) -> bool:
    return time.time() >= earliest

@sagas.saga
async def job(earliest: float) -> bool:
    return await check(earliest)

async def write():
    from syncpoint.saga.journal.store import WOKEN_AHEAD

    hour = timedelta(hours=1)
    await sagas.enqueue("job", {"earliest": 0}, id="named", ahead=hour)
    await job.with_id("later").ahead(hour).at(timedelta(seconds=3)).enqueue(time.time() + 2.9)
    await job.with_id("woken").ahead(hour).enqueue(0.0)
    log = coordinator._require_engine().log
    assert await log.set_due_time((await log.find_saga("woken")).start.run, 0, WOKEN_AHEAD)

async def read():
    for saga in ("named", "later", "woken"):
        print(await sagas.handle(saga).result())

async def main():
    async with coordinator:
        await (write() if is_present else read())

asyncio.run(main())
"""


@pytest.mark.parametrize("form", ["plain", "encoded"])
def test_0_9_0_runs_sagas_with_a_head_start_and_not_early(v0_9_0, present, tmp_path, form):
    run(present, "-c", HEAD_STARTS, "write", form, cwd=tmp_path)
    assert run(v0_9_0, "-c", HEAD_STARTS, "read", form, cwd=tmp_path).split() == ["True"] * 3
