"""No task or thread stores a part of an aborted transaction."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import TransactionError
from syncpoint.coordinator.transaction import tasks
from syncpoint.kafka import Consumer, Kafka
from syncpoint.mysql import MySQL
from tests.integration.tasks.enlisted import KINDS, open_enlisted
from tests.integration.tasks.shop import INSERT, open_shop
from tests.integration.tasks.table import (
    CANCELLING_WAYS,
    ENDS,
    TASK_WAYS,
    THREAD_WAYS,
    Cell,
    Failure,
    Table,
    list_cells,
)
from tests.support.marks import long_except
from tests.support.participants.kafka.billing import publish, running
from tests.support.waiting import until

SHARED_WRITES = ("connection", "session", "outbox", "saga", "nested", "http")
ASYNC_WRITES = (*SHARED_WRITES, "object", "asyncpg")


async def find_wrong_cells(table, cells, take_warnings, count=None):
    """Run the cells, and describe each whose data, error or warning is not as promised."""
    cells = list(cells)
    warned = set()
    for cell in cells:
        await table.run(cell)
        if take_warnings():
            warned.add(cell)
    counts = await (count or table.shop.count)()
    wrong = []
    for cell in cells:
        has_remedy = cell.is_always_stopped or "TaskGroup" in str(cell.error)
        if cell.get_stored(counts) != cell.get_expected() or not has_remedy or cell in warned:
            wrong.append(f"{cell.name} stored {cell.get_stored(counts)}, raised {cell.error!r}")
    assert cells
    return wrong


async def test_sample_of_table(postgres_server, take_warnings):
    cells = [
        *list_cells(["create_task", "gather decorated"], ENDS, "session"),
        *list_cells([*TASK_WAYS, *CANCELLING_WAYS], ["raise"], "object"),
        *list_cells(THREAD_WAYS, ["retry"], "session"),
        *(each for late in SHARED_WRITES for each in list_cells(["executor"], ["raise"], late)),
        *(each for late in ASYNC_WRITES for each in list_cells(["shield"], ["caught"], late)),
    ]
    table = Table()
    async with open_shop(postgres_server, define=table.define):
        assert await find_wrong_cells(table, cells, take_warnings) == []


@pytest.mark.parametrize("late", long_except(ASYNC_WRITES))
async def test_table(late, postgres_server, take_warnings):
    ways = [*TASK_WAYS, *CANCELLING_WAYS, *(THREAD_WAYS if late in SHARED_WRITES else ())]
    table = Table()
    async with open_shop(postgres_server, define=table.define):
        assert await find_wrong_cells(table, list_cells(ways, ENDS, late), take_warnings) == []


@pytest.mark.parametrize(
    "ends", long_except([("raise", "step retry"), ENDS], ("raise", "step retry"))
)
async def test_table_on_mysql(ends, postgres_server, mysql_database, take_warnings):
    mysql_database.query("CREATE TABLE note (text text)")
    engine = create_async_engine(mysql_database.engine_url("asyncmy"))
    stock = MySQL("stock", engine, auto_enlist="strict")

    async def write(note):
        async with engine.begin() as connection:
            await connection.execute(text("INSERT INTO note VALUES (:note)"), {"note": note})

    async def write_on_connection(note):
        async with (await stock.connection()).cursor() as cursor:
            await cursor.execute(INSERT, (note,))

    async def count():
        counts = await shop.count()
        counts.update(note for (note,) in mysql_database.query("SELECT text FROM note"))
        return counts

    cells = [
        *list_cells(TASK_WAYS, ends, "mysql"),
        *list_cells(["gather"], ends, "mysql connection"),
        Cell("gather", "raise", "mysql connection", "session"),
    ]
    table = Table()
    options = {"others": [stock], "define": table.define}
    async with open_shop(postgres_server, **options) as shop:
        shop.write_async |= {"mysql": write, "mysql connection": write_on_connection}
        assert await find_wrong_cells(table, cells, take_warnings, count) == []
    await engine.dispose()


@pytest.mark.parametrize("driver", long_except(["psycopg", "asyncpg"], "psycopg"))
async def test_table_with_enlisted_objects(driver, postgres_server, take_warnings):
    ways = ["gather", "gather decorated", "executor"]
    cells = [each for kind in KINDS for each in list_cells(ways, ["raise"], kind)]
    cells += list_cells(["create_task"], ["caught", "cancel", "retry", "called"], KINDS[0])
    table = Table()
    async with (
        open_shop(postgres_server, define=table.define) as shop,
        open_enlisted(shop.raw, shop.urls["raw"], driver) as table.enlisted,
    ):
        assert await find_wrong_cells(table, cells, take_warnings) == []


async def test_planted_unwatched_object_is_detected(postgres_server, take_warnings, monkeypatch):
    monkeypatch.setattr(
        "syncpoint.participants.orm.sqlalchemy.explicit_enlist.watch_if_aborted", lambda *_: None
    )
    monkeypatch.setattr("syncpoint.participants.orm.sqlalchemy.unenlisted.find_candidates", list)
    cells = [Cell("gather", "raise", kind, kind) for kind in KINDS]
    table = Table()
    async with (
        open_shop(postgres_server, define=table.define) as shop,
        open_enlisted(shop.raw, shop.urls["raw"], "psycopg") as table.enlisted,
    ):
        assert len(await find_wrong_cells(table, cells, take_warnings)) == len(cells)


async def test_enlisted_driver_connection_is_not_guarded(postgres_server, take_warnings):
    same = Cell("gather", "raise", "driver", "driver")
    other = Cell("gather", "raise", "driver", "session")
    table = Table()
    async with (
        open_shop(postgres_server, define=table.define) as shop,
        open_enlisted(shop.raw, shop.urls["raw"], "psycopg") as table.enlisted,
    ):
        assert await find_wrong_cells(table, [other], take_warnings) == []
        await table.run(same)
        assert same.get_stored(await shop.count()) == [0, 0, 1]


async def test_owner_reuses_an_object_that_a_task_may_not(postgres_server):
    async def write_twice(write, has_written, has_ended):
        await write("early")
        has_written.set()
        await has_ended.wait()
        await write("late")

    async with (
        open_shop(postgres_server) as shop,
        open_enlisted(shop.raw, shop.urls["raw"], "psycopg") as enlisted,
    ):
        kinds = ("enlisted session", "enlisted connection")
        for kind in kinds:
            has_written = asyncio.Event()
            has_ended = asyncio.Event()
            with suppress(Failure):
                async with shop.coordinator.transaction():
                    write = (await enlisted.enlist(kind))[kind]
                    task = asyncio.create_task(write_twice(write, has_written, has_ended))
                    await has_written.wait()
                    raise Failure
            await write("owner")
            async with shop.coordinator.transaction():  # as a retry does
                await shop.raw.enlist(write.args[0], flush_on_commit=True)
                has_ended.set()
                with pytest.raises(TransactionError, match="had written"):
                    await task
                await write("owner")
        assert await shop.count() == {"owner": 2 * len(kinds)}


async def test_table_in_kafka_handler(postgres_server, broker, topic, take_warnings):
    orders = Kafka("orders", broker.bootstrap_servers, mode="prepared")
    handled = []

    async def handle(record):
        await table.run_body(record.value.decode())
        handled.append(record.value.decode())

    async def deliver(name):
        await publish(broker.bootstrap_servers, topic, [name])
        await until(lambda: name in handled)

    async def count():
        async def count_bodies():
            return sum(note.endswith(":body") for note in await shop.count()) == len(handled)

        await until(count_bodies)
        return await shop.count()

    table = Table()
    table.deliver = deliver
    cells = list_cells(["gather", "gather decorated"], ["handler"], "session")
    options = {"others": [orders], "define": table.define}
    async with open_shop(postgres_server, **options) as shop:
        consumer = Consumer(shop.coordinator, orders, topic, secrets.token_hex(4))
        async with running(consumer, handle):
            assert await find_wrong_cells(table, cells, take_warnings, count) == []


async def test_planted_missing_rule_is_detected(postgres_server, take_warnings, monkeypatch):
    monkeypatch.setattr(tasks, "reject_remaining_work", lambda transaction: None)
    cells = [Cell("gather", "raise", "saga", "saga"), Cell("gather", "retry", "saga", "saga")]
    table = Table()
    async with open_shop(postgres_server, define=table.define):
        assert len(await find_wrong_cells(table, cells, take_warnings)) == len(cells)
