"""An application that uses each stack in each way. `launcher` runs it under a tracer.

A scenario's name is a column alias in its statements, by which a test finds them in the traces.
"""

from __future__ import annotations

import asyncio
import inspect
import traceback
from contextlib import asynccontextmanager, closing, suppress

import aiomysql
import asyncpg
import django
import psycopg
import psycopg2
import pymysql
from django.conf import settings
from django.db import connections
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint import Coordinator, Sagas
from syncpoint.django import participant
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL

DRIVERS = {
    "psycopg": psycopg.connect,
    "psycopg_async": psycopg.AsyncConnection.connect,
    "psycopg2": psycopg2.connect,
    "asyncpg": asyncpg.connect,
    "pymysql": lambda url: pymysql.connect(**_mysql_arguments(url)),
    "aiomysql": lambda url: aiomysql.connect(**_mysql_arguments(url)),
}
_ASYNC_DRIVERS = ("psycopg_async", "asyncpg", "aiomysql")


class Rollback(Exception):
    """Makes a transaction roll back."""


class Scenario:
    """One way to use one driver. With a synchronous driver, only `run_barrier` suspends."""

    def __init__(self, driver, way, databases):
        self.name = f"{way}_on_{driver}_"
        self.driver = driver
        self.way = way
        self.is_async = driver in _ASYNC_DRIVERS
        self.vendor = "mysql" if "mysql" in driver else "postgresql"
        self.url = databases[self.vendor]
        self.engine = None
        self.connection = None
        self.database = self._create_participant()
        self.api = self.database if self.is_async else self.database.blocking
        self.other_url = databases["other"]
        self.other = PostgreSQL("other", self.other_url)
        self.coordinator = Coordinator(
            f"{self.other_url}?schema={self.name}",
            cluster="traced",
            participants=[self.database, self.other],
        )

    def _create_participant(self):
        kind = MySQL if self.vendor == "mysql" else PostgreSQL
        if self.way.startswith("django"):
            return participant(self.vendor)
        if self.way == "configured":
            return PostgreSQL("main", self.url, configure=_configure)
        if self.way in ("pooled", "enlisted", "barrier"):
            return kind("main", self.url)
        url = make_url(self.url).set(drivername=f"{self.vendor}+{self.driver}")
        self.engine = (create_async_engine if self.is_async else create_engine)(url)
        return kind("main", self.engine, auto_enlist="strict" if self.way == "auto" else False)

    async def execute(self, statement):
        """Run a statement in the current transaction or snapshot."""
        if self.way == "django":
            connections[self.vendor].cursor().execute(statement)
        elif self.way == "django_driver":
            await _execute(connections[self.vendor].connection, statement)
        elif self.way == "auto":
            async with self._enter(self._create_session()) as session:
                await _resolve(session.execute(text(statement)))
                await _resolve(session.commit())
        elif self.way == "session":
            session = await _resolve(self.api.session())
            await _resolve(session.execute(text(statement)))
        elif self.way == "enlisted":
            await _resolve(self.api.enlist(self.connection))
            await _execute(self.connection, statement)
        else:
            await _execute(await _resolve(self.api.connection()), statement)

    def _enter(self, manager):
        return manager if self.is_async else _enter_blocking(manager)

    def _create_session(self):
        return (AsyncSession if self.is_async else Session)(self.engine)

    def _insert(self, number):
        return f"INSERT INTO entry (note) SELECT '{self.name}{number}' AS {self.name}write"

    async def run(self):
        """Commit rows 1 and 3 in both databases, roll back row 2, and read in a snapshot."""
        coordinator = self.coordinator if self.is_async else self.coordinator.blocking
        other = self.other if self.is_async else self.other.blocking
        if self.way == "enlisted":
            self.connection = await _resolve(DRIVERS[self.driver](self.url))
        async with self.coordinator if self.is_async else _enter_blocking(closing(coordinator)):
            for number in (1, 2, 3):
                with suppress(Rollback):
                    async with self._enter(coordinator.transaction(timeout=60)):
                        await self.execute(self._insert(number))
                        connection = await _resolve(other.connection())
                        await _execute(connection, self._insert(number).replace("write", "other"))
                        if number == 2:
                            raise Rollback
                        pid = connection.info.backend_pid
                if number == 1:  # the next statement must move to a new connection
                    with psycopg.connect(self.other_url) as admin:
                        admin.execute("SELECT pg_terminate_backend(%s, 60000)", [pid])
            if self.way != "enlisted":
                async with self._enter(coordinator.snapshot(self.database, self.other)):
                    await self.execute(f"SELECT count(*) AS {self.name}read FROM entry")
        if self.connection is not None:
            await _resolve(self.connection.close())
        if self.engine is not None:
            await _resolve(self.engine.dispose())

    async def run_barrier(self):
        """Commit rows 1 and 3 in saga steps, and roll back row 2."""
        sagas = Sagas(self.coordinator)

        async def write(number):
            if self.engine is None:
                connection = await _resolve(DRIVERS[self.driver](self.url))
            else:
                connection = self._create_session()
            try:
                async with self._enter(sagas.barrier(connection)):
                    if self.engine is None:
                        await _execute(connection, self._insert(number))
                    else:
                        await _resolve(connection.execute(text(self._insert(number))))
                    if number == 2:
                        raise Rollback
            finally:
                await _resolve(connection.close())

        @sagas.step(barrier=self.database, errors=[Rollback], harmless=True)
        async def insert(number: int) -> None:
            await write(number)

        @sagas.step(barrier=self.database, errors=[Rollback], harmless=True)
        def insert_blocking(number: int) -> None:
            _run_blocking(write(number))

        step = insert if self.is_async else insert_blocking

        @sagas.saga
        async def insert_all() -> None:
            for number in (1, 2, 3):
                with suppress(Rollback):
                    await step(number)

        async with self.coordinator:
            await self.database.barriers.create()
            await insert_all()


def run_scenarios(databases):
    """Return the traceback of each scenario, which is empty if it succeeded."""
    _configure_django(databases)
    problems = {}
    for driver in DRIVERS:
        for way in _list_ways(driver):
            scenario = Scenario(driver, way, databases)
            problems[scenario.name] = ""
            try:
                if "barrier" in way:
                    asyncio.run(scenario.run_barrier())
                else:
                    (asyncio.run if scenario.is_async else _run_blocking)(scenario.run())
            except Exception:
                problems[scenario.name] = traceback.format_exc(limit=-8)
    return problems


def _list_ways(driver):
    ways = ["auto", "session", "enlisted"]
    if "mysql" not in driver:
        ways += ["barrier", "session_barrier"]
    if driver not in ("psycopg2", "asyncpg"):
        ways += ["pooled", "connection"]
    if driver in ("psycopg", "pymysql"):
        ways += ["django", "django_driver"]
    if driver == "psycopg_async":
        ways += ["configured"]
    return ways


def _configure_django(databases):
    pymysql.install_as_MySQLdb()
    aliases = {"default": {}}
    for vendor in ("postgresql", "mysql"):
        url = make_url(databases[vendor])
        aliases[vendor] = {
            "ENGINE": f"django.db.backends.{vendor}",
            "HOST": url.host,
            "PORT": url.port,
            "USER": url.username,
            "PASSWORD": url.password or "",
            "NAME": url.database,
        }
    settings.configure(DATABASES=aliases)
    django.setup()


def _mysql_arguments(url):
    arguments = make_url(url).translate_connect_args(username="user", database="db")
    return {"password": "", **arguments}


async def _configure(connection):
    await connection.cursor().execute("SET app.tenant = 'traced'")


async def _execute(connection, statement):
    if connection.__class__ is not asyncpg.Connection:  # its `isinstance` rejects proxies
        connection = await _resolve(connection.cursor())
    await _resolve(connection.execute(statement))


async def _resolve(result):
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def _enter_blocking(manager):
    with manager as value:
        yield value


def _run_blocking(coroutine):
    with suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError("a synchronous scenario has suspended")
