"""An event that a release without due times stored for an unloaded saga wakes that saga."""

from __future__ import annotations

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys
from syncpoint import Coordinator, Sagas

url, action = sys.argv[1:]
coordinator = Coordinator(url, cluster="shop")
sagas = Sagas(coordinator, service="shop")

async def publish() -> str:
    return await sagas.event("go", str)

if action != "send":
    publish = sagas.saga(publish)

async def main():
    async with coordinator:
        if action == "unload":
            await publish.with_id("p").start()
            while not (await sagas.engine().journal.find_saga("p")).due_ms:
                await asyncio.sleep(0.1)
        elif action == "send":
            await sagas.send("p", "go", "published")
        else:
            print(await sagas.handle("p").result())

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("release", "log_url"), [("0.2.0", "sqlite"), ("0.3.0", "postgresql")], indirect=True
)
def test_unloaded_saga_gets_event_of_release(release, v0_9_0, present, log_url, tmp_path):
    run(v0_9_0, "-c", PROGRAM, log_url, "unload", cwd=tmp_path)
    run(release, "-c", PROGRAM, log_url, "send", cwd=tmp_path)
    assert run(present, "-c", PROGRAM, log_url, "finish", cwd=tmp_path) == "published\n"
