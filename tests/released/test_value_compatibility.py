"""Values that 0.2.0 recorded keep their digests."""

from __future__ import annotations

import pytest

from tests.released.versions import run

PROGRAM = """
import asyncio, sys
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo
from pydantic import BaseModel
from syncpoint import Coordinator, Sagas
from syncpoint.testing import QUICK

class Change(BaseModel):
    email: str | None = None
    price: Decimal = Decimal(0)

@dataclass
class Visit:
    at: datetime
    notes: Any

action, zoned = sys.argv[1:]
visit = Visit(datetime(2027, 3, 18, 9, tzinfo=ZoneInfo("Europe/Lisbon")), {1, 2})
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=QUICK)
sagas = Sagas(coordinator, service="shop")

@sagas.step(harmless=True)
async def check(change: Change, weight: float, visit: Visit | None) -> Change:
    print("checked")
    return change

@sagas.saga
async def patch(change: Change, given: Visit | None) -> str:
    change = await check(change, 1, visit if zoned == "step" else given)
    await sagas.event("go", Change)
    return str(sorted(change.model_fields_set))

async def main():
    async with coordinator:
        if action == "start":
            given = visit if zoned == "saga" else None
            handle = await patch.with_id("s").start(Change(email="a"), given)
            while "event go" not in str(await handle.doing()):
                await asyncio.sleep(0.02)
        else:
            await sagas.send("s", "go", Change(price=1))
            print(await sagas.handle("s").result())

asyncio.run(main())
"""


@pytest.fixture
def shop(tmp_path):
    program = tmp_path / "shop.py"
    program.write_text(PROGRAM)
    return lambda version, *arguments: run(version, program, *arguments, cwd=tmp_path)


def test_values_of_0_2_0_replay_with_the_same_digests(shop, v0_2_0, present):
    assert shop(v0_2_0, "start", "step") == "checked\n"
    assert shop(present, "finish", "step") == "['email', 'price']\n"
