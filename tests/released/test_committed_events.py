"""Earlier releases leave a transaction's undelivered events alone, and receive them afterwards."""

from __future__ import annotations

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys
from coordinator import Coordinator, Settings
from saga import Sagas

url, action = sys.argv[1:]
coordinator = Coordinator(url, cluster="shop", settings=Settings(sweep_interval=0.05))
sagas = Sagas(coordinator) if action == "other" else Sagas(coordinator, service="shop")

@sagas.saga
async def other() -> str:
    await asyncio.sleep(0.5)
    return "ran"

async def publish() -> str:
    return await sagas.event("go", str)

if action in ("crash", "finish"):
    publish = sagas.saga(publish)

async def main():
    async with coordinator:
        if action == "crash":
            from syncpoint.testing import crash_at
            await publish.with_id("p").start()
            async with crash_at(coordinator, "decide:after"), coordinator.transaction():
                await sagas.send("p", "go", "published")
        elif action == "other":
            print(await other())
        elif action == "deliver":
            while await sagas.list(function="syncpoint:send", include_ended=False):
                await asyncio.sleep(0.1)
        else:
            print(await sagas.handle("p").result())

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("release", "log_url"),
    [("0.1.0", "sqlite"), ("0.2.0", "sqlite"), ("0.3.0", "postgresql")],
    indirect=True,
)
def test_release_ignores_delivery(release, present, v0_1_0, log_url, tmp_path):
    run(present, "-c", PROGRAM, log_url, "crash", cwd=tmp_path)
    assert run(release, "-c", PROGRAM, log_url, "other", cwd=tmp_path) == "ran\n"
    run(present, "-c", PROGRAM, log_url, "deliver", cwd=tmp_path)
    finisher = present if release == v0_1_0 else release  # 0.1.0 has no events
    assert run(finisher, "-c", PROGRAM, log_url, "finish", cwd=tmp_path) == "published\n"
