"""A step keeps the idempotency key that an earlier release gave it."""

from __future__ import annotations

from tests.released.versions import run

PROGRAM = """
import asyncio, os, sys
from syncpoint import Coordinator, Sagas, Settings

settings = Settings(sweep_interval=0.05)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
sagas = Sagas(coordinator)

@sagas.step(pivot=True)
async def charge(invoice: str) -> None:
    print(sagas.idempotency_key(), flush=True)
    if sys.argv[1] == "crash":
        os._exit(0)

@sagas.saga
async def order(number: int) -> None:
    await charge(f"invoice {number}")

async def main():
    async with coordinator:
        await order.with_id("o1")(7)

asyncio.run(main())
"""


def test_pivot_that_0_4_0_started_keeps_its_key(v0_4_0, present, tmp_path):
    (tmp_path / "shop.py").write_text(PROGRAM)
    key = run(v0_4_0, "shop.py", "crash", cwd=tmp_path)
    assert key.strip()
    assert run(present, "shop.py", "finish", cwd=tmp_path) == key
