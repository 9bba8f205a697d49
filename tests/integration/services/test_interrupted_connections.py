"""A driver's connection that an interrupted call has enlisted cannot commit work on its own."""

from __future__ import annotations

import asyncio
import threading
from contextlib import asynccontextmanager, suppress

import asyncpg
import httpx
import psycopg
import psycopg2
import pytest
from fastapi import Response

from syncpoint import Coordinator, TransactionError
from syncpoint.coordinator.protocol import Phase
from syncpoint.coordinator.transaction.context import current
from syncpoint.http import Services, TransactionMiddleware
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from tests.support.deadlines import expire
from tests.support.participants.http.services import SECRET, serving
from tests.support.participants.mysql import clients as mysql_clients
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until

CREATE = "CREATE TABLE late (text text)"
endings = pytest.mark.parametrize(
    ("ending", "is_early"),
    [("deadline", False), ("expiry", False), ("cancel", True), ("504", False), ("422", False)],
)


class Endpoint:
    """Writes twice on its own connection, in a task or thread that its request does not stop."""

    def __init__(self, participant, connection, *, is_blocking):
        self._participant = participant
        self._connection = connection
        self._is_blocking = is_blocking
        self.has_written = threading.Event()
        self.may_continue = threading.Event()
        self.is_done = threading.Event()

    async def run(self):
        try:
            if self._is_blocking:
                await asyncio.to_thread(self._run_blocking)
            else:
                await self._participant.enlist(self._connection)
                await self._write("debit")
                self.has_written.set()
                await until(self.may_continue.is_set)
                await self._write("credit")
        finally:
            self.is_done.set()

    def _run_blocking(self):
        self._participant.blocking.enlist(self._connection)
        self._connection.cursor().execute("INSERT INTO late VALUES ('debit')")
        self.has_written.set()
        self.may_continue.wait(PATIENCE)
        self._connection.cursor().execute("INSERT INTO late VALUES ('credit')")

    async def _write(self, text):
        statement = f"INSERT INTO late VALUES ('{text}')"
        if isinstance(self._participant, MySQL):
            await mysql_clients.execute(self._connection, statement)
        else:
            await self._connection.execute(statement)

    def finish_before_the_connection_is_returned(self):
        def finish(_):
            self.may_continue.set()
            return self.is_done.wait(PATIENCE) if self._is_blocking else until(self.is_done.is_set)

        current().after_end(finish, first=True)


async def interrupt(ending, participant, endpoint, tmp_path, *, is_early):
    """End a call between its endpoint's writes. With `is_early`, the second follows at once."""
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    callee = Coordinator(log, cluster="shop", participants=[participant])
    running = []

    async def app(scope, receive, send):
        running.append(asyncio.create_task(endpoint.run()))
        await until(lambda: endpoint.has_written.is_set() or running[0].done())
        if is_early:
            endpoint.finish_before_the_connection_is_returned()
        if ending.isdigit():
            await Response(status_code=int(ending))(scope, receive, send)
            return
        if ending == "expiry":  # the transaction's timer precedes the request's
            expire(current())
            await until(lambda: current().driver.core.phase is Phase.ENDED)
        if ending == "cancel":
            asyncio.current_task().cancel()
        else:
            send.__self__.timer.reschedule(0)
        await asyncio.Event().wait()

    service = TransactionMiddleware(app, coordinator=callee, secret=SECRET)
    async with callee, serving(service) as address:
        services = Services("services", address, secret=SECRET)
        caller = Coordinator(log, cluster="shop", participants=[services])
        async with caller, httpx.AsyncClient(transport=services.transport()) as client:
            with suppress(TransactionError, httpx.HTTPStatusError):
                async with caller.transaction():
                    (await client.post(address)).raise_for_status()
        assert endpoint.has_written.is_set()
        endpoint.may_continue.set()
        await asyncio.gather(*running, return_exceptions=True)


def get_expected(ending):
    """A request that chose to fail is taken to be over, so its connection is its owner's again."""
    return [("credit",)] if ending == "422" else []


@asynccontextmanager
async def connect_to_postgresql(driver, url):
    if driver == "asyncpg":
        connection = await asyncpg.connect(url)
        close = connection.terminate
    elif driver == "psycopg-async":
        connection = await psycopg.AsyncConnection.connect(url, autocommit=True)
        close = connection.pgconn.finish
    else:
        connection = (psycopg if driver == "psycopg" else psycopg2).connect(url)
        connection.autocommit = True
        close = connection.close
    try:
        yield connection
    finally:
        close()


@endings
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "psycopg-async", "asyncpg"])
async def test_postgresql_connection_is_closed(driver, ending, is_early, tmp_path, database):
    query(database, CREATE)
    ledger = PostgreSQL("ledger", database)
    async with connect_to_postgresql(driver, database) as connection:
        endpoint = Endpoint(ledger, connection, is_blocking="async" not in driver)
        await interrupt(ending, ledger, endpoint, tmp_path, is_early=is_early)
    assert query(database, "SELECT text FROM late") == get_expected(ending)


@endings
@pytest.mark.parametrize("driver", mysql_clients.ENLISTED)
async def test_mysql_connection_is_closed(driver, ending, is_early, tmp_path, mysql_database):
    mysql_database.query(CREATE)
    stock = MySQL("stock", mysql_database.url)
    async with mysql_clients.connect(driver, mysql_database, autocommit=True) as connection:
        is_blocking = driver in mysql_clients.BLOCKING_DRIVERS
        endpoint = Endpoint(stock, connection, is_blocking=is_blocking)
        await interrupt(ending, stock, endpoint, tmp_path, is_early=is_early)
    assert mysql_database.query("SELECT text FROM late") == get_expected(ending)
