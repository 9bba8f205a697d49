"""The table of ways to run a helper, to end its transaction, and to write.

In each cell the transaction's first attempt aborts while the helper waits. The helper then makes a
late write. If the transaction is retried, its second attempt awaits its helper.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import product

from fastapi import HTTPException

from syncpoint import TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.context import current
from tests.integration.tasks.shop import INSERT
from tests.support.deadlines import expire
from tests.support.waiting import PATIENCE, until, until_blocking

CANCELLING_WAYS = ("TaskGroup", "wait_for", "timeout")
TASK_WAYS = ("gather", "gather decorated", "create_task", "create_task decorated", "shield")
THREAD_WAYS = ("executor", "executor decorated")
RETRIED_ENDS = ("retry", "step retry", "step deadline", "handler")
ENDS = ("raise", "caught", "deadline", "cancel", "retry", "step retry", "step deadline", "called")
ALWAYS_REFUSED = ("connection", "outbox", "mysql connection")
"""These writes exist only in a transaction."""


class Failure(Exception):
    pass


class Cell:
    """One run. `early` is the kind of write that the helper makes before the abort, if any."""

    def __init__(self, way, end, early, late):
        self.way = way
        self.end = end
        self.early = early
        self.late = late
        self.name = f"{way}/{end}/{early}/{late}"
        self.attempts = 0
        self.is_waiting = threading.Event()
        self.may_continue = threading.Event()
        self.is_done = threading.Event()
        self.error = None
        self.background = None

    @property
    def is_always_stopped(self):
        """True if the helper is cancelled with the body, or its write needs a transaction."""
        is_body_cancelled = "deadline" in self.end or self.end == "cancel"
        is_cancelled = self.way in CANCELLING_WAYS or ("gather" in self.way and is_body_cancelled)
        return is_cancelled or self.late in ALWAYS_REFUSED

    def get_expected(self):
        """Return how often the body's, the early and the late write must be stored."""
        commits = int(self.end in RETRIED_ENDS)
        return [commits, commits * bool(self.early), commits]

    def get_stored(self, counts):
        return [counts[f"{self.name}:{part}"] for part in ("body", "early", "late")]

    def create_failure(self):
        if self.end == "called":
            return HTTPException(422)
        if self.end in RETRIED_ENDS:
            return TransactionAborted("a conflict", retryable=True)
        return Failure()


def list_cells(ways, ends, late):
    for way, end, early in product(ways, ends, (None, late)):
        is_thread = way in THREAD_WAYS
        if (is_thread and end in ("cancel", "called")) or (end == "called" and late == "saga"):
            continue  # a thread cannot be cancelled, and a called service cannot enqueue
        yield Cell(way, end, early, late)


class Table:
    """Runs cells in a shop, to which it adds a saga and an endpoint."""

    def __init__(self):
        self.cells = {}
        self.deliver = None
        """For the end "handler": passes a cell's name to `run_body` through Kafka, and waits."""
        self.enlisted = None
        """The `EnlistedWrites`, if each helper enlists an object before its first write."""

    def define(self, shop):
        self.shop = shop
        step = shop.sagas.step(pivot=True, transactional=True, backoff=0.001)

        @step
        async def async_step(name: str) -> None:
            await self.run_body(name)

        @step
        def sync_step(name: str) -> None:
            self._run_sync_body(name)

        @shop.sagas.saga
        async def run_step(name: str) -> None:
            await (sync_step if name.startswith("executor") else async_step)(name)

        @shop.app.post("/cell")
        async def run_called(name: str):
            await self.run_body(name)

        self._run_step = run_step

    async def run(self, cell):
        self.cells[cell.name] = cell
        call = asyncio.create_task(self._call(cell))
        if cell.end == "cancel":
            await until(cell.is_waiting.is_set)
            call.cancel()
        with suppress(Failure, TransactionAborted, asyncio.CancelledError):
            await call
        assert cell.is_waiting.is_set(), f"{cell.name} is no working program: {cell.error!r}"
        cell.may_continue.set()
        await until(cell.is_done.is_set)
        if isinstance(cell.background, asyncio.Future):
            await asyncio.gather(cell.background, return_exceptions=True)

    async def _call(self, cell):
        coordinator = self.shop.coordinator
        decorate = coordinator.transactional(attempts=2 if cell.end == "retry" else 1)
        if cell.end == "handler":
            await self.deliver(cell.name)
        elif cell.end == "called":
            async with coordinator.transaction():
                await self.shop.client.post("/cell", params={"name": cell.name})
        elif "step" in cell.end:
            await self._run_step(cell.name)
        elif cell.way in THREAD_WAYS:
            await asyncio.to_thread(decorate(self._run_sync_body), cell.name)
        else:
            await decorate(self.run_body)(cell.name)

    # Tasks.

    async def run_body(self, name):
        cell = self.cells[name]
        cell.attempts += 1
        await (await self.shop.main.connection()).execute(INSERT, (f"{name}:body",))
        if cell.attempts > 1:
            await self._help(cell, is_late=False)
            return
        helper = self._help
        if "decorated" in cell.way:
            helper = self.shop.coordinator.transactional(helper)
        try:
            await self._run_beside_failure(cell, helper(cell, is_late=True))
        except Failure:
            if cell.end != "caught":
                raise

    async def _run_beside_failure(self, cell, helper):
        match cell.way.split()[0]:
            case "gather":
                await asyncio.gather(helper, self._fail(cell))
            case "shield":
                await asyncio.gather(asyncio.shield(helper), self._fail(cell))
            case "create_task":
                cell.background = asyncio.create_task(helper)
                await self._fail(cell)
            case "TaskGroup":
                try:
                    async with asyncio.TaskGroup() as group:
                        group.create_task(helper)
                        group.create_task(self._fail(cell))
                except ExceptionGroup as failures:
                    raise failures.exceptions[0] from None
            case "wait_for":
                with suppress(TimeoutError):
                    # timing: the helper never ends, and `_help` marks it as waiting in any case
                    await asyncio.wait_for(helper, 0.05)
                await self._fail(cell)
            case "timeout":
                with suppress(TimeoutError):
                    async with asyncio.timeout(None) as limit:
                        waiting = asyncio.gather(helper)
                        await until(cell.is_waiting.is_set)
                        limit.reschedule(0)
                        await waiting
                await self._fail(cell)

    async def _fail(self, cell):
        await until(lambda: cell.is_waiting.is_set() or cell.is_done.is_set())
        if cell.end == "caught":
            async with self.shop.coordinator.transaction():
                raise Failure
        if "deadline" in cell.end:
            expire(current())
        if "deadline" in cell.end or cell.end == "cancel":
            await until(cell.may_continue.is_set)
        raise cell.create_failure()

    async def _help(self, cell, *, is_late):
        write = self.shop.write_async
        try:
            if self.enlisted:
                write = write | await self.enlisted.enlist(cell.early or cell.late)
            if cell.early:
                await write[cell.early](f"{cell.name}:early")
            if is_late:
                cell.is_waiting.set()
                await until(cell.may_continue.is_set)
            await write[cell.late](f"{cell.name}:late")
        except TransactionError as error:
            cell.error = error
        except asyncio.CancelledError:
            cell.is_waiting.set()
            raise
        finally:
            if is_late:
                cell.is_done.set()

    # Threads.

    def _run_sync_body(self, name):
        cell = self.cells[name]
        cell.attempts += 1
        coordinator = self.shop.coordinator
        self.shop.main.blocking.connection().execute(INSERT, (f"{name}:body",))
        if cell.attempts > 1:
            self._help_in_thread(cell, is_late=False)
            return
        helper = self._help_in_thread
        if "decorated" in cell.way:
            helper = coordinator.transactional(helper)
        pool = ThreadPoolExecutor(1)
        pool.submit(contextvars.copy_context().run, helper, cell, is_late=True)
        pool.shutdown(wait=False)
        assert cell.is_waiting.wait(PATIENCE), cell.error
        if cell.end == "caught":
            with suppress(Failure), coordinator.blocking.transaction():
                raise Failure
        elif "deadline" in cell.end:
            expire(current())
            until_blocking(lambda: current().is_over)  # or the body would return first
        else:
            raise cell.create_failure()

    def _help_in_thread(self, cell, *, is_late):
        write = self.shop.write_sync
        try:
            if self.enlisted:
                write = write | self.enlisted.enlist_blocking(cell.early or cell.late)
            if cell.early:
                write[cell.early](f"{cell.name}:early")
            if is_late:
                cell.is_waiting.set()
                cell.may_continue.wait(PATIENCE)
            write[cell.late](f"{cell.name}:late")
        except TransactionError as error:
            cell.error = error
        finally:
            if is_late:
                cell.is_done.set()
