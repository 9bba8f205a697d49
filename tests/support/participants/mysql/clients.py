"""Run one test body through each way of using a MySQL participant."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import aiomysql
import asyncmy
import asyncmy.errors
import pymysql

from syncpoint import Coordinator
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.mysql import MySQL
from tests.support.deadlines import expire
from tests.support.servers.mysql import MySQLDatabase
from tests.support.waiting import until

POOLED = ("pooled", "pooled-blocking")
BLOCKING_DRIVERS = ("pymysql", "mysqldb") if find_spec("MySQLdb") else ("pymysql",)
"""mysqlclient has no wheel for Linux, so it is tested only where it has been installed."""
ENLISTED = ("aiomysql", "asyncmy", *BLOCKING_DRIVERS)
APIS = (*POOLED, *ENLISTED)
DRIVER_ERRORS: tuple[type[Exception], ...] = (pymysql.Error, asyncmy.errors.Error)
if "mysqldb" in BLOCKING_DRIVERS:
    DRIVER_ERRORS += (import_module("MySQLdb").Error,)
DEBIT = "UPDATE account SET balance = balance - 10 WHERE id = 'alice'"
OVERDRAW = "UPDATE account SET balance = -1 WHERE id = 'bob'"

Execute = Callable[..., Awaitable[list[Any]]]


class Client:
    """Runs transactions on `stock`. `connection` is the one that is enlisted, if any."""

    def __init__(self, api: str, coordinator: Coordinator, stock: MySQL, connection: Any) -> None:
        self.coordinator, self.stock, self.connection = coordinator, stock, connection
        self.is_blocking = api in ("pooled-blocking", *BLOCKING_DRIVERS)

    async def run(
        self,
        body: Callable[[Execute], Awaitable[Any]],
        *,
        two_phase: bool = False,
        timeout: float = 60,
    ) -> Any:
        """Run `body(execute)` in a transaction. It may await nothing but `execute`."""
        if self.is_blocking:
            return await asyncio.to_thread(self._run_blocking, body, two_phase, timeout)
        async with self.coordinator.transaction(timeout=timeout) as transaction:
            if two_phase:
                assert transaction.id  # reading it rules out a one-phase commit
            if self.connection is not None:
                await self.stock.enlist(self.connection)
            connection = await self.stock.connection()
            return await body(lambda *statement: execute(connection, *statement))

    def _run_blocking(self, body: Any, two_phase: bool, timeout: float) -> Any:
        with self.coordinator.blocking.transaction(timeout=timeout) as transaction:
            if two_phase:
                assert transaction.id
            if self.connection is not None:
                self.stock.blocking.enlist(self.connection)
            connection = self.stock.blocking.connection()
            try:
                body(lambda *statement: execute(connection, *statement)).send(None)
            except StopIteration as returned:
                return returned.value
            raise AssertionError("the body of a synchronous transaction was suspended")

    async def run_all(self, *statements: str, **options: Any) -> list[Any]:
        """Run the statements in a transaction, and return the rows of the last."""

        async def body(execute: Execute) -> list[Any]:
            return [await execute(statement) for statement in statements][-1]

        return await self.run(body, **options)

    async def run_until_deadline(self, *statements: str, expires_when: Callable[[], Any]) -> None:
        """Run the statements in a transaction whose deadline passes once the condition holds."""
        transactions = []

        async def body(execute: Execute) -> None:
            transactions.append(active_transaction())
            for statement in statements:
                await execute(statement)

        running = asyncio.create_task(self.run(body))
        await until(lambda: running.done() or expires_when())
        if not running.done():
            expire(*transactions)
        await running


async def execute(connection: Any, statement: str, args: Any = None) -> list[Any]:
    """Run a statement on a connection of any driver. A synchronous one never suspends."""
    cursor = connection.cursor()
    if hasattr(type(cursor), "__aenter__"):
        async with cursor as cursor:
            await cursor.execute(statement, args)
            return list(await cursor.fetchall() or ())
    with cursor:
        cursor.execute(statement, args)
        return list(cursor.fetchall())


@asynccontextmanager
async def connect(api: str, database: MySQLDatabase, /, **options: Any) -> AsyncIterator[Any]:
    """Open an application's own connection, or yield None for a pooled API."""
    arguments = database.connect_args | options
    if api in POOLED:
        yield None
        return
    if api == "pymysql":
        connection = await asyncio.to_thread(pymysql.connect, ssl_disabled=True, **arguments)
    elif api == "mysqldb":
        connection = await asyncio.to_thread(import_module("MySQLdb").connect, **arguments)
    elif api == "aiomysql":
        connection = await aiomysql.connect(db=arguments.pop("database"), **arguments)
    else:
        connection = await asyncmy.connect(allow_public_key_retrieval=True, **arguments)
    try:
        yield connection
    finally:
        with suppress(*DRIVER_ERRORS):
            connection.close()


@asynccontextmanager
async def open_client(
    api: str, database: MySQLDatabase, *, url: str = "", **options: Any
) -> AsyncIterator[Client]:
    """Open a coordinator with the participant `stock`. `options` are for `MySQL`."""
    stock = MySQL("stock", url or database.url, **options)
    async with (
        Coordinator("memory:", cluster="shop", participants=[stock]) as coordinator,
        connect(api, database) as connection,
    ):
        yield Client(api, coordinator, stock, connection)


def balance(database: MySQLDatabase, account: str = "alice") -> int:
    return database.query("SELECT balance FROM account WHERE id = %s", [account])[0][0]


def count_markers(database: MySQLDatabase) -> int:
    return database.query("SELECT count(*) FROM syncpoint_marker")[0][0]


def is_running(database: MySQLDatabase, statement: str) -> bool:
    """Return whether a session is executing the statement, or waits for a lock in it."""
    sessions = "SELECT 1 FROM information_schema.processlist WHERE info = %s"
    return bool(database.query(sessions, [statement]))
