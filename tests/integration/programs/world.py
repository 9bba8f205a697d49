"""A coordinator with its databases, on which many programs of one configuration run in turn.

It changes its process, for example by configuring Django, so each world needs a new process.
"""

from __future__ import annotations

import asyncio
import contextvars
import gc
import inspect
import itertools
import logging
import secrets
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import syncpoint
from syncpoint import Coordinator, Outcome, Settings, TransactionAborted
from syncpoint.coordinator.transaction import retries
from syncpoint.coordinator.transaction.context import current
from syncpoint.http import Services
from syncpoint.kafka import Kafka
from syncpoint.schema import schema_statements
from tests.faults.timing import holds_within
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.held_resources import list_held
from tests.support.tools import ROOT
from tests.support.waiting import until

from . import syntax
from .configuration import STOCK_DB
from .connection_sagas import uses_saga_outbox
from .databases import ACCOUNTS, MySQLTables, PostgresTables
from .effects import Disagreement
from .errors import Planned
from .frames import Frame
from .hosts import HandlerHost, SagaHost, ServiceHost
from .locks import TTL, NextHolders
from .model import Model
from .printer import print_program
from .schedule import TaskSchedule, ThreadSchedule
from .stacks import set_up_stack
from .syntax import SHOP, STOCK

TIMEOUT = 60.0
LEAK_SECONDS = 20.0
SETTINGS = {
    "timeout": TIMEOUT,
    "sweep_interval": 60,  # recovery would hide a leaked branch
    "heartbeat_interval": 5,
    "failure_detection_timeout": 60,
    "deadlock_timeout": 0.5,
}
"""Background work is rare, because it costs CPU, and changes the path of a slow transaction."""
STALL_SECONDS = 2.0
STALLS_IN_A_HANG = 15
"""A hang is reported before `TIMEOUT`, whose abort the model would accept as a refusal."""
ATTEMPTS = 3
IS_CURRENT_SOURCE = Path(syncpoint.__file__).parents[1] == ROOT
"""False for a recorded release, whose private attributes `list_held` does not know."""


@dataclass
class Verdict:
    """The result of one run.

    Attributes:
        stored: The tag, database and detail of each row, record, saga, event and callback.
        spoils_world: True after a leak or a hang, which would affect later programs.
    """

    model: Model
    stored: list
    disagreements: list
    spoils_world: bool


@asynccontextmanager
async def open_world(configuration, addresses):
    """Yield a world on the empty databases of `Servers.lend`. The process must end afterwards."""
    logging.disable(logging.CRITICAL)
    warnings.simplefilter("ignore")
    retries.INITIAL_BACKOFF_SECONDS = 0.0
    world = World(configuration, addresses)
    await world.coordinator.open()
    # A collection during a program would return a leaked connection to its pool.
    gc.disable()
    gc.freeze()
    yield world


class World:
    """Runs programs, and checks their results."""

    def __init__(self, configuration, addresses):
        self.configuration = configuration
        self._runs = itertools.count(1)
        self._request_thread = ThreadPoolExecutor(1)
        self._addresses = addresses
        self._tables = {
            db: (MySQLTables if configuration.is_mysql(db) else PostgresTables)(db, addresses[db])
            for db in configuration.databases
        }
        self._names, self._engines = set_up_stack(configuration, addresses)
        brokers = addresses.get("brokers", CLOSED_ADDRESS)
        has_option = "ordered" in inspect.signature(Kafka).parameters  # 0.7.0 lacks it
        ordered = {"ordered": configuration.ordered} if has_option else {}
        events = Kafka("events", brokers, mode="outbox", outbox=self._names["a"], **ordered)
        secret = secrets.token_hex(16)
        self._hosts = {name: ServiceHost(configuration.is_sync, secret) for name in (SHOP, STOCK)}
        urls = [host.url for host in self._hosts.values()]
        declared = {"refusals": [409]} if configuration.has_refusals else {}
        self._services = Services("services", urls, secret=secret, verify=False, **declared)
        databases = [self._names[db] for db in configuration.databases]
        self._coordinators = []
        self.coordinator = self._add_coordinator([*databases, events, self._services])
        self._next_holders = NextHolders(self.coordinator, self._list_tags)
        outbox = schema_statements(self.coordinator, participants=["events"], log=False)
        self._tables["a"].add_outbox(outbox)
        if configuration.has_tenant_outbox:
            self._tables["a"].add_unread_outbox(outbox, "tenant")
        if isinstance(second := self._tables.get("b"), PostgresTables):
            second.add_unread_outbox(outbox, "public")
        self._sagas = SagaHost(self.coordinator, configuration.is_sync)
        if configuration.has_saga_outbox:
            self._add_saga_outboxes()
        self._names |= {
            "INSERT": "INSERT INTO item (tag) VALUES ('{}')",
            "TOMORROW": timedelta(days=1),
            "TTL": TTL,
            "Outcome": Outcome,
            "Planned": Planned,
            "TransactionAborted": TransactionAborted,
            "call_shop": self._hosts[SHOP].call_service,
            "call_stock": self._hosts[STOCK].call_service,
            "call_with_retries": retry_blocking if configuration.is_sync else retry,
            "coordinator": self.coordinator,
            "current": current,
            "events": events,
            "idle_saga": self._sagas.idle,
            "next_id": itertools.cycle(range(1, ACCOUNTS + 1)).__next__,
            "run_as_step": self._sagas.run_as_step,
            "sagas": self._sagas.sagas,
            "suppress": suppress,
            "__name__": "program",
        }
        if configuration.has_broker:
            host = HandlerHost(
                self.coordinator, events, configuration.is_sync, brokers, addresses["topic"]
            )
            self._names |= {
                "run_as_handler": host.run_as_handler,
                "run_as_batch": host.run_as_batch,
            }

    async def check(self, program):
        """Run a program, and return its `Verdict`."""
        model = Model(program, next(self._runs), self._next_holders.start)
        kinds = {type(node) for node in model.nodes.values()}
        services = {getattr(node, "service", None) for node in model.nodes.values()} - {None}
        for name in services:
            await self._start_service(name)
        schedule = (ThreadSchedule if self.configuration.is_sync else TaskSchedule)(program)
        tags = []
        names = self._names | {
            "INBOX": f"inbox-{model.run}",
            "gather": schedule.gather,
            "report": tags.append,
            "run_in_task_group": schedule.run_in_task_group,
            "start_tasks": schedule.start_tasks,
            "take_turn": schedule.take_turn,
        }
        exec(compile(print_program(program, traced=True), "<program>", "exec"), names)
        has_inbox = not kinds.isdisjoint({syntax.Notify, syntax.NotifyThrough})
        if has_inbox:
            inbox = await self._sagas.inbox.with_id(names["INBOX"]).start()

        if not await self._run(names["request"], Frame(model, model.outside), schedule):
            return Verdict(model, [], [Disagreement("the program hangs")], spoils_world=True)
        if not await self._next_holders.finish(LEAK_SECONDS):
            return Verdict(model, [], [Disagreement("leak of a lock")], spoils_world=True)

        if uses_saga_outbox(program) and not await self._drain_saga_outboxes():
            return Verdict(model, [], [Disagreement("a saga's row stays")], spoils_world=True)

        if has_inbox:
            tags += await self._sagas.close_inbox(inbox)
        tags += await self._sagas.list_enqueued(e for e in model.effects if e.subject == "saga")
        stored, leaks = await self._collect(STOCK in services)
        stored += [(tag, "", "") for tag in tags]
        gc.collect(0)
        leaked = [Disagreement(f"leak of {leak.partition(':')[0]}") for leak in leaks]
        return Verdict(model, stored, leaked + model.compare(stored), spoils_world=bool(leaks))

    def _add_coordinator(self, participants):
        coordinator = Coordinator(
            self._addresses["log"],
            cluster="shop",
            participants=participants,
            settings=Settings(**SETTINGS),
        )
        for db, tables in self._tables.items():
            if self._names[db] in participants and not self.configuration.is_mysql(db):
                tables.add_fence(schema_statements(coordinator, participants=[db]))
        self._coordinators.append(coordinator)
        return coordinator

    def _add_saga_outboxes(self):
        for db in self.configuration.postgres_databases:
            schema = schema_statements(self.coordinator, participants=[db], log=False)
            statements = [each for each in schema if "syncpoint_saga_outbox" in each]
            self._tables[db].add_saga_outbox(statements)
            if db == "a" and self.configuration.has_tenant_outbox:
                self._tables[db].add_unread_outbox(statements, "tenant")

    async def _drain_saga_outboxes(self):
        """Move all rows to the log. Return False if one stays in its table."""
        tables = [self._tables[db] for db in self.configuration.postgres_databases]

        async def is_drained():
            await self._sagas.move_rows()
            return not any(each.has_saga_rows() for each in tables)

        return await holds_within(is_drained, LEAK_SECONDS)

    async def _start_service(self, name):
        if self._hosts[name].is_started:
            return
        coordinator = self.coordinator
        if name == STOCK:
            self._tables[STOCK_DB] = PostgresTables(STOCK_DB, self._addresses[STOCK_DB])
            coordinator = self._add_coordinator([self._names[STOCK_DB]])
            await coordinator.open()
            self._names["stock_coordinator"] = coordinator
        self._hosts[name].start(coordinator, self._services)

    def _list_tags(self):
        return [tag for tables in self._tables.values() for tag in tables.list_tags()]

    async def _run(self, request, frame, schedule):
        """Run a request and all its tasks. Return False if they do not end."""
        loop = asyncio.get_running_loop()
        if self.configuration.is_sync:
            context = contextvars.Context()
            running = loop.run_in_executor(self._request_thread, context.run, request, frame)
        else:
            running = loop.create_task(request(frame), context=contextvars.Context())
        running.add_done_callback(lambda _: schedule.end_request())
        for _ in range(STALLS_IN_A_HANG):
            with suppress(TimeoutError):
                async with asyncio.timeout(STALL_SECONDS):
                    await schedule.finished.wait()
                running.exception()  # the model has seen it
                return True
            schedule.release_all()
        return False

    async def _collect(self, calls_stock):
        """Return the stored rows and records once nothing is held, or else with the leaks."""
        stored = []
        leaks = []
        used = [tables for db, tables in self._tables.items() if calls_stock or db != STOCK_DB]

        def is_released():
            leaks.clear()
            for coordinator in self._coordinators if IS_CURRENT_SOURCE else ():
                leaks.extend(list_held(coordinator))
            leaks.extend("a running request" for host in self._hosts.values() if host.running)
            leaks.extend("a pooled connection" for each in self._engines if each.pool.checkedout())
            for tables in () if leaks else used:
                items, held = tables.collect()
                stored.extend(items)
                leaks.extend(held)
            return not leaks

        with suppress(AssertionError):
            await until(is_released, timeout=LEAK_SECONDS)
        return stored, leaks


async def retry(function):
    """Call a function in the application's own retry loop."""
    for remaining in reversed(range(ATTEMPTS)):
        try:
            return await function()
        except Exception as error:
            if not (remaining and retries.is_retryable(error)):
                raise
    return None


def retry_blocking(function):
    for remaining in reversed(range(ATTEMPTS)):
        try:
            return function()
        except Exception as error:
            if not (remaining and retries.is_retryable(error)):
                raise
    return None
