"""Runs scenarios on SQLAlchemy and on the drivers.

Scenarios are synchronous. On an asynchronous driver they run in SQLAlchemy's greenlet, as under
`AsyncSession.run_sync`, and `wait` awaits for them.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import groupby
from typing import Any

import aiomysql
import asyncmy
import asyncpg
import psycopg
import psycopg2
import pymysql
from sqlalchemy import Connection, QueuePool, create_engine, event, text, util
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint import Coordinator, TransactionAborted
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from tests.integration.differential.comparison import (
    KINDS,
    LAYOUTS,
    Run,
    Scenario,
    Setup,
    differences,
)
from tests.integration.differential.databases import AUDIT, Database

BLOCKING = ("psycopg", "psycopg2", "pymysql")
_OWN_DRIVERS = ("psycopg", "psycopg_async", "pymysql", "aiomysql")

ENLIST, SESSION, CONNECTION = "enlist", "session", "connection"
"""The participant has the engine: `enlist(flush_on_commit=True)`, or its methods."""
URL_SESSION, URL_CONNECTION, ENLIST_DRIVER = "url_session", "url_connection", "enlist_driver"
"""The participant has a URL: its two methods, or `enlist()` with the driver's connection."""
URL_ENLIST = "url_enlist"
"""The participant has a URL, and `enlist()` gets the application's session, with no options."""
STRICT = "strict"
"""`auto_enlist="strict"`. The function ends with `commit()`, as the plain run does."""
OWN_SESSIONS = (STRICT, ENLIST)
ENGINE_SESSIONS = (*OWN_SESSIONS, SESSION)
SESSIONS = (*ENGINE_SESSIONS, URL_SESSION, URL_ENLIST)
ENGINES = (*ENGINE_SESSIONS, CONNECTION)
DRIVERS = (URL_CONNECTION, ENLIST_DRIVER)

SETUPS = [
    Setup(driver, way, layout)
    for layout in LAYOUTS
    for way in (*SESSIONS, CONNECTION, *DRIVERS)
    for driver in KINDS
    if driver in _OWN_DRIVERS or not way.startswith("url")
]

_await = getattr(util, "await_", None) or util.await_only  # renamed in SQLAlchemy 2.1


def wait(value: Any) -> Any:
    """Return the value, or its result if it is awaitable."""
    return _await(_resolve(value)) if inspect.isawaitable(value) else value


async def _resolve(awaitable: Any) -> Any:
    return await awaitable


@contextmanager
def entered(manager: Any) -> Iterator[Any]:
    """Enter a synchronous or asynchronous context manager."""
    with ExitStack() as stack:
        if hasattr(manager, "__aenter__"):
            value = wait(manager.__aenter__())
            stack.push(lambda *error: wait(manager.__aexit__(*error)))
            yield value
        else:
            yield stack.enter_context(manager)


def execute(target: Any, statement: str) -> Any:
    """Run SQL on a session or any connection. Return its rows, or else its row count."""
    if isinstance(target, Session | Connection):
        result = target.execute(text(statement))
        return [tuple(row) for row in result] if result.returns_rows else result.rowcount
    if isinstance(target, asyncpg.Connection):
        if statement.startswith(("SELECT", "SHOW")):
            return [tuple(row) for row in wait(target.fetch(statement))]
        count = wait(target.execute(statement)).split()[-1]
        return int(count) if count.isdigit() else -1
    with entered(target.cursor()) as cursor:
        wait(cursor.execute(statement))
        return list(wait(cursor.fetchall())) if cursor.description else cursor.rowcount


class EngineRun(Run):
    """An application with one engine. `engine` is synchronous, also for an asynchronous driver."""

    def __init__(self, options: dict[str, Any], *arguments: Any, is_plain: bool) -> None:
        super().__init__(*arguments, is_plain=is_plain)
        self.options = options
        self._attempts = 1

    def participant_options(self) -> dict[str, Any]:
        return {}

    @contextmanager
    def opened(self) -> Iterator[None]:
        (driver, way, _), options = self.setup, self.options
        self.is_async = driver not in BLOCKING
        url = self.main.address.set(drivername=f"{self.main.kind}+{driver}")
        self.given = (create_async_engine if self.is_async else create_engine)(url, **options)
        self.engine = getattr(self.given, "sync_engine", self.given)
        self.proxies: dict[Any, Any] = {}
        with ExitStack() as stack:
            self.at_exit = stack
            stack.callback(self.engine.dispose)
            if not self.is_plain:
                source = self.given if way in ENGINES else self.main.url
                mode = "strict" if way == STRICT else False
                kind = MySQL if self.is_mysql else PostgreSQL
                main = kind("main", source, auto_enlist=mode, **self.participant_options())
                both = [main, PostgreSQL("audit", self.audit.url)][: 1 + self.is_audited]
                self.coordinator = Coordinator(self.log_url(), cluster="shop", participants=both)
                self.participants = [each if self.is_async else each.blocking for each in both]
                opener = entered(self.coordinator) if self.is_async else self.coordinator.blocking
                stack.enter_context(opener)
            yield

    def leaks(self) -> list[str]:
        pool = self.engine.pool
        count = pool.checkedout() if isinstance(pool, QueuePool) else 0
        return [f"{count} connections are checked out"] if count else []

    def listen(self, target: Any, name: str, listener: Any = None) -> None:
        """Add a listener until the scenario ends. By default it records the event."""
        listener = listener or (lambda *_, **__: self.note(name))
        event.listen(target, name, listener)
        self.cleanup.callback(event.remove, target, name, listener)

    def session(self, **options: Any) -> Session:
        """Return a session that stays open until the scenario ends."""
        session = (AsyncSession if self.is_async else Session)(self.given, **options)
        return self._own(session, getattr(session, "sync_session", session))

    def connect(self) -> Connection:
        """Return a connection that stays open until the scenario ends."""
        connection = wait(self.given.connect())
        return self._own(connection, getattr(connection, "sync_connection", connection))

    def _own(self, proxy: Any, target: Any) -> Any:
        self.proxies[target] = proxy
        self.cleanup.callback(lambda: wait(self.proxies.pop(target).close()))
        return target

    def driver_connection(self) -> Any:
        """Return a connection with the driver's defaults, open until the scenario ends."""
        driver, url, arguments = self.setup.driver, self.main.url, dict(self.main.connect_args)
        if self.is_mysql:
            arguments |= {"init_command": "SET NAMES utf8mb4"}
            arguments["db" if driver == "aiomysql" else "database"] = arguments.pop("database")
            module = {"pymysql": pymysql, "aiomysql": aiomysql, "asyncmy": asyncmy}[driver]
            connection = wait(module.connect(**arguments))
        else:
            others = {"psycopg": psycopg, "psycopg2": psycopg2, "asyncpg": asyncpg}
            connection = wait(others.get(driver, psycopg.AsyncConnection).connect(url))
        return self._own(connection, connection)

    def call(self, body: Callable[[Any], Any], target: Any = None) -> None:
        """Run `body(target)` in a transaction. The default target depends on the way of joining.

        A coroutine function gets the asynchronous session instead of the synchronous one.
        """
        way = self.setup.way
        if target is None and (self.is_plain or way in (*OWN_SESSIONS, URL_ENLIST, ENLIST_DRIVER)):
            make = self.session if way in SESSIONS else self.connect
            target = self.driver_connection() if way in DRIVERS else make()
        with self.recording() as results:
            results.append((self._call_plain if self.is_plain else self._call_global)(body, target))

    def call_with_retry(self, body: Callable[[Any], Any], target: Any) -> None:
        """Like `call`, but a global transaction aborts after its first attempt and runs again."""
        failures = [] if self.is_plain else [TransactionAborted("again", retryable=True)]

        def fail_once(joined: Any) -> Any:
            result = body(joined)
            if failures:
                raise failures.pop()
            return result

        self._attempts = 2
        self.call(fail_once, target)
        self._attempts = 1

    def _call_plain(self, body: Any, target: Any) -> Any:
        if isinstance(target, asyncpg.Connection):
            with entered(target.transaction()):
                return wait(body(target))
        try:
            result = wait(body(self.proxies[target] if _is_native(body) else target))
            wait(target.commit())
        except Exception:
            with suppress(InvalidRequestError):  # `after_commit` has raised
                wait(target.rollback())
            raise
        return result

    def _call_global(self, body: Any, target: Any) -> Any:
        main, way = self.participants[0], self.setup.way

        def join() -> Any:
            if self.is_audited:
                execute(wait(self.participants[1].connection()), AUDIT)
            if target is None:
                return wait(main.session() if way in SESSIONS else main.connection())
            if way != STRICT:
                options = {"flush_on_commit": True} if way == ENLIST else {}
                wait(main.enlist(self.proxies[target], **options))
            return self.proxies[target]

        def finish(result: Any) -> Any:
            if way == STRICT:
                target.commit()
            return result

        async def run_body() -> Any:
            joined = await util.greenlet_spawn(join)
            if _is_native(body):
                return await body(joined)
            if isinstance(joined, AsyncSession | AsyncConnection):
                return await joined.run_sync(body)
            return await util.greenlet_spawn(body, joined)

        async def function() -> Any:
            return await util.greenlet_spawn(finish, await run_body())

        transactional = self.coordinator.transactional(timeout=60, attempts=self._attempts)
        return wait(transactional(function if self.is_async else lambda: finish(body(join())))())


def _is_native(body: Any) -> bool:
    return inspect.iscoroutinefunction(body)


def run_both(
    scenarios: Sequence[Scenario],
    setup: Setup,
    databases: tuple[Database, Database],
    run_class: type[EngineRun] = EngineRun,
) -> list[str]:
    """Return the undeclared differences. Scenarios share an engine if their options allow."""

    def run_all() -> list[str]:
        found = []
        by_options = sorted(scenarios, key=lambda each: str(each.engine))
        for options, group in groupby(by_options, key=lambda each: each.engine):
            plain = EngineRun(options, setup, *databases, is_plain=True)
            actual = run_class(options, setup, *databases, is_plain=False)
            found += differences(list(group), plain, actual)
        return found

    return run_all() if setup.driver in BLOCKING else asyncio.run(util.greenlet_spawn(run_all))
