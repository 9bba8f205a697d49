"""Earlier releases ignore a limit's records, and continue a saga that was waiting for it."""

from __future__ import annotations

import pytest

from tests.released.versions import run

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, os, sys
from coordinator import Coordinator
from saga import Sagas

url, action = sys.argv[1:]
coordinator = Coordinator(url, cluster="shop")
sagas = Sagas(coordinator, service="shop")
options = {"limit": sagas.limit("payments", concurrency=1)} if action == "wait" else {}

@sagas.step(harmless=True, **options)
async def charge() -> str:
    if action == "wait":
        await asyncio.Event().wait()
    return "charged"

@sagas.saga
async def order() -> str:
    return await charge()

async def main():
    async with coordinator:
        if action == "wait":
            handles = [await order.with_id(name).start() for name in "ab"]
            while "limit" not in str([await handle.doing() for handle in handles]):
                await asyncio.sleep(0.1)
            os._exit(0)
        for name in "ab":
            print(await sagas.handle(name).result())

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("release", "log_url"),
    [("0.2.0", "sqlite"), ("0.3.0", "postgresql")],
    indirect=True,
)
def test_release_continues_saga_that_waited_for_limit(release, present, log_url, tmp_path):
    run(present, "-c", PROGRAM, log_url, "wait", cwd=tmp_path)
    assert run(release, "-c", PROGRAM, log_url, "finish", cwd=tmp_path) == "charged\n" * 2
