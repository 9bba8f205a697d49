"""Journals and keys that a release marked as too new for 0.2.0 are read exactly."""

from __future__ import annotations

import pytest

from tests.released.versions import run
from tests.support.servers import postgres

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("release", ["0.3.0", "0.9.0"], indirect=True),
]

PROGRAM = """
import asyncio, os, sys, time
from datetime import datetime
from zoneinfo import ZoneInfo
import psycopg
from syncpoint import Coordinator, Sagas
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import FAST_SETTINGS

action, kind, *urls = sys.argv[1:]
AT = datetime(2027, 3, 18, 9, tzinfo=ZoneInfo("Europe/Lisbon"))
databases = [PostgreSQL("db", url) for url in urls]
LOG = "sqlite:///log.db"
coordinator = Coordinator(LOG, cluster="shop", participants=databases, settings=FAST_SETTINGS)
sagas = Sagas(coordinator, service="shop")

async def transactional() -> datetime:
    print("booked", flush=True)
    return AT

async def barrier() -> datetime:
    async with await psycopg.AsyncConnection.connect(urls[0]) as connection:
        async with sagas.barrier(connection) as row:
            print("booked", flush=True)
            row.result(AT)
    return AT

manner = {"barrier": databases[0]} if urls else {"transactional": True}
book = sagas.step(harmless=True, **manner)(globals().get(kind, transactional))

@sagas.step(pivot=True)
async def charge() -> None:
    print("charged")

@sagas.saga
async def order() -> str:
    if kind != "timeout":
        return str((await book()).tzinfo)
    try:
        async with asyncio.timeout(2.1):
            await asyncio.sleep(2)
            await charge()
    except TimeoutError:
        await sagas.event("go")
    return "expired"

@coordinator.transactional(idempotency_key=lambda: "k", record_result=True)
async def quote() -> datetime:
    print("quoted")
    return AT

async def main():
    async with coordinator, asyncio.timeout(40):
        if action == "quote":
            print((await quote()).tzinfo)
        elif action == "crash":  # after the step's commit, before the journal has its result
            from syncpoint.coordinator.runtime import failpoint
            failpoint.reach = lambda point, *_: point == "call:after" and os._exit(0)
            await order.with_id("s")()
        elif action == "outage":
            handle = await order.with_id("s").start()
            time.sleep(2.2)
            while "event go" not in str(await handle.doing()):
                await asyncio.sleep(0.02)
        else:
            if kind == "timeout":
                await sagas.send("s", "go")
            print(await sagas.handle("s").result())

asyncio.run(main())
"""


@pytest.fixture
def shop(tmp_path):
    program = tmp_path / "shop.py"
    program.write_text(PROGRAM)
    return lambda version, *arguments: run(version, program, *arguments, cwd=tmp_path)


def test_pivot_held_for_an_overdue_timeout_is_not_called(shop, release, present):
    assert shop(release, "outage", "timeout") == ""
    assert shop(present, "finish", "timeout") == "expired\n"


@pytest.mark.parametrize("kind", ["transactional", "barrier"])
def test_exact_result_that_the_journal_lacks_is_found(shop, release, present, kind, request):
    urls = []
    if kind == "barrier":
        urls.append(postgres.new_database(request.getfixturevalue("postgres_server")))
        postgres.query(urls[0], request.getfixturevalue("depot_schema"))
    assert shop(release, "crash", kind, *urls) == "booked\n"
    assert shop(present, "finish", kind, *urls) == "Europe/Lisbon\n"


def test_exact_result_of_a_key_is_returned(shop, release, present):
    assert shop(release, "quote", "key") == "quoted\nEurope/Lisbon\n"
    assert shop(present, "quote", "key") == "Europe/Lisbon\n"
