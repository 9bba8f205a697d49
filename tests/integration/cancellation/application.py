"""An application on real servers, with pools of one connection so that any leak stops it."""

from __future__ import annotations

import asyncio
import re
import secrets
from contextlib import AsyncExitStack
from functools import partial

from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import Coordinator, Settings
from syncpoint.mysql import MySQL
from syncpoint.participants.orm.sqlalchemy.scope import guards
from syncpoint.postgres import PostgreSQL
from syncpoint.schema import schema_statements
from tests.support.held_resources import list_held
from tests.support.servers.postgres import gids, query
from tests.support.waiting import PATIENCE

INSERT = "INSERT INTO entry (note) VALUES ('{}')"
COUNT = "SELECT count(*) FROM entry WHERE note = '{}'"
TIMEOUT = 2 * PATIENCE
"""Of each transaction. It is too long to release what a test waits for."""

_OPEN_TRANSACTIONS = """
SELECT query FROM pg_stat_activity WHERE datname = current_database() AND state LIKE 'idle in%'
"""
_FIXTURES = {"orders": "database", "stock": "second_database"}


class Application(AsyncExitStack):
    """The participants and coordinators of one shape. Each call stores a number of its own.

    Attributes:
        counters: For each participant, a function that tells how often it has stored a number.
        probes: Functions that return something true while a resource is held.
        victim: The call that is being interrupted, if any.
        is_idempotent: True if a call may be repeated with the same number.
    """

    def __init__(self, request):
        super().__init__()
        self.get_fixture = request.getfixturevalue
        self.coordinators = []
        self.counters = []
        earlier_guards = set(guards)
        self.probes = {"enlisted objects": lambda: guards.keys() - earlier_guards}
        self.engine = None
        self.victim = None
        self.is_idempotent = False
        self._log = f"{self.get_fixture('database')}?schema=log_{secrets.token_hex(6)}"

    def add_database(self, name, driver=None, **options):
        """Return a participant: "orders", which has the log too, "stock" or "mysql"."""
        if name == "mysql":
            database = self.get_fixture("mysql_database")
            url = database.url
            run = database.query
            self.probes["prepared in mysql"] = database.prepared
            earlier = _list_innodb_transactions(database)  # other tests leave prepared branches
            self.probes["open in mysql"] = lambda: _list_innodb_transactions(database) - earlier
        else:
            url = self.get_fixture(_FIXTURES[name])
            run = partial(query, url)
            self.probes[f"prepared in {name}"] = partial(gids, url)
            self.probes[f"open in {name}"] = partial(run, _OPEN_TRANSACTIONS)
        self.counters.append(lambda number: run(COUNT.format(number))[0][0])
        source = url if driver is None else self._add_engine(url, driver)
        return (MySQL if name == "mysql" else PostgreSQL)(name, source, pool_size=1, **options)

    def _add_engine(self, url, driver):
        url = url.replace("://", f"+{driver.removeprefix('sync-')}://", 1)
        options = {"pool_size": 1, "max_overflow": 0, "pool_pre_ping": True}
        if driver.startswith("sync-"):
            self.engine = create_engine(url, **options)
            self.callback(self.engine.dispose)
        else:
            self.engine = create_async_engine(url, **options)
            self.push_async_callback(self.engine.dispose)
        self.probes["checked out of the engine"] = self.engine.pool.checkedout
        return self.engine

    def add_coordinator(self, *participants):
        settings = Settings(drain_timeout=2)
        coordinator = Coordinator(
            self._log, cluster="shop", participants=participants, settings=settings
        )
        for name in _FIXTURES.keys() & {each.name for each in participants}:
            for statement in schema_statements(coordinator, participants=[name]):
                query(self.get_fixture(_FIXTURES[name]), statement)
        self.coordinators.append(coordinator)
        return coordinator

    async def open(self):
        for coordinator in self.coordinators:
            await self.enter_async_context(coordinator)

    def define_function(self, coordinator, *steps, **options):
        """Return a transactional function that passes its number to each step."""

        @coordinator.transactional(timeout=TIMEOUT, **options)
        async def call(number: int) -> int:
            await self.run_body(number, steps)
            return number

        return call

    async def run_body(self, number, steps):
        async def work():
            for step in steps:
                await step(number)

        await (self.victim.run_body(work()) if self.is_victim(number) else work())

    def is_victim(self, number):
        return self.victim is not None and self.victim.number == number

    def start_task(self, coroutine):
        """Run a coroutine until the application closes."""
        task = asyncio.create_task(coroutine)
        self.push_async_callback(asyncio.wait, [task])
        self.callback(task.cancel)

    def count_stored(self, number):
        """Return the distinct counts of a number: {1} after a commit, and {0} after an abort."""
        return {count(number) for count in self.counters}

    def list_held(self):
        """Return what the coordinators hold, or else what the engine and the servers report."""
        held = [each for coordinator in self.coordinators for each in list_held(coordinator)]
        return held or [
            f"{name}: {found}" for name, probe in self.probes.items() if (found := probe())
        ]


def _list_innodb_transactions(database):
    """Read the status text, because `information_schema.innodb_trx` is cached."""
    status = database.query("SHOW ENGINE INNODB STATUS")[0][2]
    return set(re.findall(r"---TRANSACTION (\S+), ACTIVE", status))
