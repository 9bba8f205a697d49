"""0.2.0 leaves a saga alone that it would continue wrongly, and never misreads a result."""

from __future__ import annotations

import pytest

from tests.released.versions import run
from tests.support.servers import postgres

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, logging, os, sys, time
from datetime import datetime
from zoneinfo import ZoneInfo
import psycopg
from coordinator import failpoint
from syncpoint import Coordinator, Sagas, TransactionError
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import QUICK

action, kind, *urls = sys.argv[1:]
AT = datetime(2027, 3, 18, 9, tzinfo=ZoneInfo("Europe/Lisbon"))
databases = [PostgreSQL("db", url) for url in urls]
LOG = "sqlite:///log.db"
coordinator = Coordinator(LOG, cluster="shop", participants=databases, settings=QUICK)
sagas = Sagas(coordinator, service="shop")

async def transactional() -> datetime:
    return AT

def transactional_sync() -> datetime:
    return AT

async def barrier() -> datetime:
    async with await psycopg.AsyncConnection.connect(urls[0]) as connection:
        async with sagas.barrier(connection) as row:
            row.result(AT)
    return AT

def barrier_sync() -> datetime:
    with psycopg.connect(urls[0]) as connection, sagas.barrier(connection) as row:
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

class Refusals(logging.Handler):
    def emit(self, record):
        if "newer version" in record.getMessage():
            left.set()

left = asyncio.Event()
logging.getLogger("syncpoint").addHandler(Refusals())

async def main():
    async with coordinator, asyncio.timeout(40):
        if action == "quote":
            try:
                print((await quote()).tzinfo)
            except TransactionError as error:
                print(error)
        elif action == "crash":  # after the step's commit, before the journal has its result
            failpoint.reach = lambda point, *_: point == "call:after" and os._exit(0)
            await order.with_id("s")()
        elif action == "outage":
            handle = await order.with_id("s").start()
            time.sleep(2.2)
            while "event go" not in str(await handle.doing()):
                await asyncio.sleep(0.02)
        elif action == "watch":
            await left.wait()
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


def test_pivot_held_for_an_overdue_timeout_is_left_alone_by_0_2_0(shop, v0_2_0, present):
    assert shop(present, "outage", "timeout") == ""
    assert shop(v0_2_0, "watch", "timeout") == ""
    assert shop(present, "finish", "timeout") == "expired\n"


@pytest.mark.parametrize("kind", ["transactional", "transactional_sync", "barrier", "barrier_sync"])
def test_committed_exact_result_is_left_alone_by_0_2_0(shop, v0_2_0, present, kind, request):
    urls = []
    if kind.startswith("barrier"):
        urls.append(postgres.new_database(request.getfixturevalue("postgres_server")))
        postgres.query(urls[0], request.getfixturevalue("depot_schema"))
    shop(present, "crash", kind, *urls)
    assert shop(v0_2_0, "watch", kind, *urls) == ""
    assert shop(present, "finish", kind, *urls) == "Europe/Lisbon\n"


def test_exact_recorded_result_raises_in_0_2_0(shop, v0_2_0, present):
    assert shop(present, "quote", "key") == "quoted\nEurope/Lisbon\n"
    assert shop(v0_2_0, "quote", "key").startswith("the recorded result of quote() does not fit")
    assert shop(present, "quote", "key") == "Europe/Lisbon\n"
