"""Recorded values keep their digests, and 0.9.0 reads those of the present code."""

from __future__ import annotations

import pytest

from tests.released.version_pairs import ROLLBACK, UPGRADE
from tests.released.versions import run

PROGRAM = """
import asyncio, sys
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo
from pydantic import BaseModel
from syncpoint import Coordinator, Sagas, Settings

class Change(BaseModel):
    email: str | None = None
    price: Decimal = Decimal(0)

@dataclass
class Visit:
    at: datetime
    notes: Any

action, zoned = sys.argv[1:]
visit = Visit(datetime(2027, 3, 18, 9, tzinfo=ZoneInfo("Europe/Lisbon")), {1, 2})
settings = Settings(sweep_interval=0.05)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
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


EXACT_PROGRAM = """
import asyncio, os, sys
from dataclasses import dataclass
from datetime import datetime
from zoneinfo import ZoneInfo
from pydantic import BaseModel
from syncpoint import Coordinator, Sagas
from syncpoint.testing import FAST_SETTINGS

class Change(BaseModel):
    email: str | None = None
    credit: int = 0

@dataclass
class Visit:
    at: datetime

change = Change(email="a")
visit = Visit(datetime(2027, 3, 18, 9, tzinfo=ZoneInfo("Europe/Lisbon")))
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=FAST_SETTINGS)
sagas = Sagas(coordinator, service="shop")

@sagas.step(harmless=True)
async def check(change: Change) -> Change:
    print("check")
    return change

@sagas.step(transactional=True, harmless=True)
async def book(visit: Visit) -> Visit:
    print("book")
    return visit

@sagas.step(harmless=True)
async def notify(change: Change) -> None:
    print("notify", sagas.idempotency_key().partition("/")[2], flush=True)
    if sys.argv[1] == "start":
        os._exit(0)

@sagas.saga
async def patch(change: Change) -> Change:
    event = await sagas.event("go", Change)
    checked, booked = await check(event), await book(visit)
    await notify(change)
    print(repr(booked) == repr(visit), checked.model_fields_set)
    return checked

async def main():
    async with coordinator:
        handle = await patch.with_id("s").start(change)
        await sagas.send("s", "go", Change(credit=1), key="once")
        print(repr(await handle.result()))

asyncio.run(main())
"""


@pytest.mark.parametrize("versions", [UPGRADE, ROLLBACK], indirect=True)
def test_exact_values_and_digests_pass_between_releases(versions, tmp_path):
    """The second version repeats the start and the event, and replays the steps of the first."""
    first, second = versions
    (tmp_path / "shop.py").write_text(EXACT_PROGRAM)
    *steps, interrupted = run(first, "shop.py", "start", cwd=tmp_path).splitlines()
    assert steps == ["check", "book"]
    result = "Change(email=None, credit=1)"
    finished = run(second, "shop.py", "finish", cwd=tmp_path).splitlines()
    assert finished == [interrupted, "True {'credit'}", result]
    assert run(first, "shop.py", "finish", cwd=tmp_path).splitlines() == [result]
