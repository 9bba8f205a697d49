"""The previous release runs the sagas that the present code has enqueued."""

from __future__ import annotations

import pytest

from syncpoint.participants.postgres.sql.saga_outbox_table import CREATE
from tests.released.versions import run
from tests.support.servers.postgres import new_database, query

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

SAGA_OUTBOX = """
import asyncio, sys, psycopg
from syncpoint import Coordinator, Sagas
from syncpoint.postgres import PostgreSQL

role, url = sys.argv[1:]
database = PostgreSQL("db", url)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[database])
sagas = Sagas(coordinator, service="shop", run=role == "read")

@sagas.saga
async def job(number: int) -> int:
    return number + await sagas.event("item", int)

async def write():
    async with await psycopg.AsyncConnection.connect(url) as own:
        generated = await job.using(own).enqueue(1)
        await sagas.enqueue("job", {"number": 2}, id="named", connection=own)
    async with coordinator.transaction():
        joined = await database.connection()
        await job.with_id("joined").using(joined).enqueue(3)
        for saga in (generated.id, "named", "joined"):
            await sagas.send(saga, "item", 10, connection=joined)
    for saga in (generated.id, "named", "joined"):
        await sagas.handle(saga).status()

async def read():
    for saga in await sagas.list():
        print(await sagas.handle(saga.id).result())

async def main():
    async with coordinator:
        await (write() if role == "write" else read())

asyncio.run(main())
"""


@pytest.mark.parametrize("form", ["plain", "encoded"])
def test_0_9_0_runs_sagas_with_a_head_start_and_not_early(v0_9_0, present, tmp_path, form):
    run(present, "-c", HEAD_STARTS, "write", form, cwd=tmp_path)
    assert run(v0_9_0, "-c", HEAD_STARTS, "read", form, cwd=tmp_path).split() == ["True"] * 3


def test_0_9_0_runs_sagas_that_were_moved_from_the_saga_outbox(
    v0_9_0, present, postgres_server, tmp_path
):
    url = new_database(postgres_server)
    query(url, CREATE)
    run(present, "-c", SAGA_OUTBOX, "write", url, cwd=tmp_path)
    results = run(v0_9_0, "-c", SAGA_OUTBOX, "read", url, cwd=tmp_path)
    assert sorted(results.split()) == ["11", "12", "13"]
