"""Connections without SQLAlchemy: MySQL's own, and enlisted ones of every driver."""

from __future__ import annotations

import asyncio
import os
from contextlib import closing, suppress

import aiomysql
import asyncmy
import asyncpg
import psycopg2
import pymysql
from helpers import Declined, connect_args, create_bookings, query, raises, take_bookings

from syncpoint import Coordinator, TransactionAborted
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from syncpoint.schema import schema_statements
from syncpoint.testing import assert_atomic, crash_at

STOCK_URL, LEDGER_URL = os.environ["DATABASE_URL"], os.environ["LEDGER_URL"]
INSERT = "INSERT INTO booking (name) VALUES (%s)"

stock = MySQL("stock", STOCK_URL, pool_size=4)
ledger = PostgreSQL("ledger", LEDGER_URL)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[stock, ledger])


def expect_committed(*names: str) -> None:
    assert take_bookings(STOCK_URL) == take_bookings(LEDGER_URL) == set(names)


@coordinator.transactional(attempts=3)
async def sell(name: str) -> None:
    conn = await stock.connection()
    async with conn.cursor() as cursor:
        await cursor.execute(INSERT, (name,))
        if name == "caught error":
            with raises(pymysql.IntegrityError):
                await cursor.execute(INSERT, (name,))
    conn = await ledger.connection()
    await conn.execute(INSERT, (name,))
    if name == "declined":
        raise Declined


@coordinator.transactional
async def sell_enlisted(mysql, postgres, name: str) -> None:
    await stock.enlist(mysql)
    await ledger.enlist(postgres)
    async with mysql.cursor() as cursor:
        await cursor.execute(INSERT, (name,))
    await postgres.execute("INSERT INTO booking (name) VALUES ($1)", name)
    if name == "declined":
        raise Declined


@coordinator.transactional
def sell_blocking(name: str, *own) -> None:
    for database, connection in zip((stock, ledger), own, strict=False):
        database.blocking.enlist(connection)
    for connection in own or (stock.blocking.connection(), ledger.blocking.connection()):
        with connection.cursor() as cursor:
            cursor.execute(INSERT, (name,))
    if name == "declined":
        raise Declined


async def use_asynchronous_drivers() -> None:
    arguments = connect_args(STOCK_URL)
    arguments["db"] = arguments.pop("database")
    async with coordinator:
        await sell("kept")
        with raises(Declined):
            await sell("declined")
        with raises(TransactionAborted):
            await sell("caught error")
        expect_committed("kept")
        postgres = await asyncpg.connect(LEDGER_URL)
        for driver in (aiomysql, asyncmy):
            mysql = await driver.connect(**arguments)
            for name in ("first", "declined", "second"):
                with suppress(Declined):
                    await sell_enlisted(mysql, postgres, name)
            await mysql.ensure_closed()
            expect_committed("first", "second")
        await postgres.close()
        async with crash_at(coordinator, "decide:after"):
            await sell("recovered")
    await assert_atomic(coordinator)
    expect_committed("recovered")


def use_synchronous_drivers() -> None:
    with (
        coordinator.blocking,
        pymysql.connect(**connect_args(STOCK_URL)) as mysql,
        closing(psycopg2.connect(LEDGER_URL)) as postgres,
    ):
        for own in ((), (mysql, postgres)):
            for name in ("first", "declined", "second"):
                with suppress(Declined):
                    sell_blocking(name, *own)
            expect_committed("first", "second")


create_bookings(STOCK_URL, LEDGER_URL)
for statement in schema_statements(coordinator, participants=["stock"]):
    query(STOCK_URL, statement)
assert query(STOCK_URL, "SELECT * FROM syncpoint_marker") == []
asyncio.run(use_asynchronous_drivers())
use_synchronous_drivers()
print("done")
