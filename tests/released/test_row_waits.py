"""Sagas that follow a two-phase commit are finished by another version."""

from __future__ import annotations

import pytest

from tests.released import versions
from tests.support.marks import long
from tests.support.waiting import PATIENCE

SERVICE = f"""
import asyncio, base64, sys
from types import SimpleNamespace
from syncpoint import Coordinator, Sagas, Settings
from syncpoint.testing import Memory

action, payloads, *awaited = sys.argv[1:]

class SlowMemory(Memory):
    async def commit(self, branch):
        while awaited and awaited[0] not in str(await sagas.handle("begun").doing()):
            await asyncio.sleep(0.1)
        return await super().commit(branch)

stock = SlowMemory("stock")
stock.store.identity = "memory:stock"
codec = SimpleNamespace(encode=base64.b64encode, decode=base64.b64decode)
shop = Coordinator(
    "sqlite:///log.db", cluster="shop", participants=[stock],
    payload_codec=codec if payloads == "encoded" else None, settings=Settings(timeout={PATIENCE}),
)
sagas = Sagas(shop, service="orders", run=action != "enqueue")

@sagas.step(transactional=True, harmless=True)
async def reserve(item: str) -> str:
    await stock.put(item, 1)
    return item

@sagas.saga
async def order(item: str) -> str:
    reserved = await reserve(item)
    await sagas.event("paid")
    return reserved

async def main():
    async with shop:
        if action == "begin":
            handle = await order.with_id("begun").start("chair")
            while "paid" not in str(await handle.doing()):
                await asyncio.sleep(0.1)
        elif action == "enqueue":
            async with shop.transaction():
                await stock.put("order", 1)
                await order.with_id("enqueued").enqueue("table")
                for saga in ("begun", "enqueued"):
                    await sagas.send(saga, "paid")
        else:
            print(await order.with_id("begun")("chair"), await order.with_id("enqueued")("table"))

asyncio.run(main())
"""


@pytest.mark.parametrize("payloads", ["encoded", long("plain")])
@pytest.mark.parametrize("numbers", ["present 0.9.0", long("0.9.0 present"), long("0.7.0 present")])
def test_other_release_finishes_the_sagas(numbers, payloads, install_version, tmp_path):
    def run(version, action, *awaited):
        return versions.run(version, "-c", SERVICE, action, payloads, *awaited, cwd=tmp_path)

    writer, finisher = map(install_version, numbers.split())
    # The commit is held until the journal records the wait, which 0.7.0 does not do.
    run(writer, "begin", *([] if "0.7.0" in numbers else ["to commit in stock"]))
    run(writer, "enqueue")
    assert run(finisher, "finish").split() == ["chair", "table"]
