"""The saga torture's bookings: sagas with bugs, slow threads and work that cannot be undone.

Each booking follows one `Script`. They use the default options, except where the script's name says
otherwise. The process that places a booking also acts as its operator.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from enum import StrEnum

import httpx
import psycopg

from syncpoint import Sagas, TransactionError
from syncpoint.saga.core import interventions
from syncpoint.saga.core.interventions import InterventionResult
from syncpoint.saga.core.state import SagaJournalState
from syncpoint.saga.journal.store import intervene
from tests.faults.timing import holds_within_blocking, pace
from tests.support.waiting import until

PREFIX = "booking"
"""Begins the id of each booking, and the name of each saga function of this module."""
TABLE = "CREATE TABLE booking (position bigserial, saga text, what text, process int)"
REPAIRS = "CREATE TABLE repair (saga text)"
INSERT = "INSERT INTO booking (saga, what, process) VALUES (%s, %s, %s)"

UNDONE_BY = {"hold": "free", "book": "unbook", "lease": "return"}
THREAD_START = "start"
"""The row with which a thread begins. It ends with the row "book"."""

TIMEOUT = 0.5
THREAD_SECONDS = 3.0
"""The duration of a slow thread, unless other work of its saga overtakes it."""
SERVER_ERRORS = 10
"""In all processes together. The backoff keeps growing after a takeover, up to 30 seconds."""
POLL_SECONDS = 0.2


class Script(StrEnum):
    """The course of a booking after its first step."""

    RESUMED_STEP_BUG = "resumed_step_bug"
    CANCELLED_STEP_BUG = "cancelled_step_bug"
    EXPIRED_STEP_BUG = "expired_step_bug"
    RESUMED_FUNCTION_BUG = "resumed_function_bug"
    CANCELLED_FUNCTION_BUG = "cancelled_function_bug"
    SERVER_ERRORS = "server_errors"
    EXHAUSTED_COMPENSATES = "exhausted_compensates"
    UNDECLARED_COMPENSATES = "undeclared_compensates"
    RESUMED_SLOW_THREAD = "resumed_slow_thread"
    CANCELLED_SLOW_THREAD = "cancelled_slow_thread"
    CANCELLED_TO_THREAD = "cancelled_to_thread"
    KEPT_CHILD = "kept_child"
    HARMLESS_CHILD = "harmless_child"
    STEP_IN_FINALLY = "step_in_finally"


CANCELLED_AFTER = {Script.CANCELLED_TO_THREAD: THREAD_START, Script.STEP_IN_FINALLY: "lease"}
"""The row at which the operator cancels a booking that is not parked."""


class SoldOut(Exception):
    """The declared error of a booking."""


def get_script(booking: str) -> Script:
    """Return the script of the booking `booking-<slot>-<number>`."""
    scripts = list(Script)
    return scripts[int(booking.rpartition("-")[2]) % len(scripts)]


class Bookings:
    """One process's definitions. A repair applies to one booking, and reaches peers later."""

    def __init__(self, sagas: Sagas, url: str) -> None:
        self._sagas = sagas
        self._url = url
        self._repaired: set[str] = set()
        self._threads: list[str] = []
        self._writes: Counter[str] = Counter()
        self._define_steps()
        self._define_sagas()

    @asynccontextmanager
    async def follow_repairs(self) -> AsyncIterator[None]:
        """Adopt the repairs of other processes, whose sagas this one may take over."""

        async def poll(connection: psycopg.AsyncConnection) -> None:
            while True:
                cursor = await connection.execute("SELECT saga FROM repair")
                self._repaired.update(saga for (saga,) in await cursor.fetchall())
                await pace(POLL_SECONDS)

        async with await self._connect() as connection, asyncio.TaskGroup() as group:
            polling = group.create_task(poll(connection))
            yield
            polling.cancel()

    async def place(self, name: str) -> None:
        """Start a booking or attach to it, and return when it and its threads have ended."""
        script = get_script(name)
        handle = await self._functions.get(script, self._booking).with_id(name).start(name)
        if script in CANCELLED_AFTER:
            await until(lambda: self._count_rows(name, CANCELLED_AFTER[script]))
            await self._intervene(name, lambda state: interventions.cancel(state, "ada", "unpaid"))
        while True:
            with suppress(TransactionError):  # it is parked or compensated
                await handle.result()
            if await self._intervene(name, lambda state: self._resolve(name, state)):
                break
            if name in self._repaired:
                async with await self._connect() as connection:
                    await connection.execute("INSERT INTO repair VALUES (%s)", (name,))
            await pace(POLL_SECONDS)
        await until(lambda: name not in self._threads)

    async def _intervene(
        self, name: str, choose: Callable[[SagaJournalState], InterventionResult]
    ) -> bool:
        """Act as the command line does. Return whether the saga has ended."""
        engine = self._sagas._runtime.engine()
        await intervene(engine.journal, name, choose)
        run = await engine.journal.find_saga(name)
        await engine.takeovers.on_appended(name, run.start.run)
        return run.ended_ms is not None

    def _resolve(self, name: str, state: SagaJournalState) -> InterventionResult:
        script = get_script(name)
        undoing = [step for step in state.steps_to_undo() if step.compensation and step.is_parked]
        if undoing:
            return interventions.skip(state, undoing[0].id, "ada", "the seat stays booked")
        if not (state.parked or state.parked_steps) or script is Script.EXPIRED_STEP_BUG:
            return InterventionResult("is left alone")
        if script.startswith("cancelled"):
            return interventions.compensate(state, "ada", "the customer gave up")
        self._repaired.add(name)
        return interventions.resume(state, "ada", "repaired")

    async def _connect(self) -> psycopg.AsyncConnection:
        return await psycopg.AsyncConnection.connect(self._url, autocommit=True)

    async def _count_rows(self, name: str, what: str) -> int:
        async with await self._connect() as connection:
            statement = "SELECT FROM booking WHERE saga = %s AND what = %s"
            return (await connection.execute(statement, (name, what))).rowcount

    def _write_blocking(self, name: str, what: str) -> None:
        with psycopg.connect(self._url, autocommit=True) as connection:
            connection.execute(INSERT, (name, what, os.getpid()))
        self._writes[name] += 1

    async def _write(self, name: str, what: str) -> None:
        async with await self._connect() as connection:
            await connection.execute(INSERT, (name, what, os.getpid()))
        self._writes[name] += 1

    def _book_slowly(self, name: str) -> None:
        self._threads.append(name)
        seconds = 0 if name in self._repaired else THREAD_SECONDS
        expected = self._writes[name] + 1
        try:
            self._write_blocking(name, THREAD_START)
            holds_within_blocking(lambda: self._writes[name] > expected, seconds)
            self._write_blocking(name, "book")
        finally:
            self._threads.remove(name)

    def _raise_unless_repaired(self, name: str) -> None:
        if name not in self._repaired:
            raise KeyError("currency")

    def _define_steps(self) -> None:
        sagas = self._sagas

        async def book_with_bug(name: str) -> None:
            await self._write(name, "book")
            self._raise_unless_repaired(name)

        async def book_after_errors(name: str) -> None:
            await self._write(name, "request")
            status = 500 if await self._count_rows(name, "request") <= SERVER_ERRORS else 200
            request = httpx.Request("POST", "http://hotel.invalid")  # never sent
            httpx.Response(status, request=request).raise_for_status()
            await self._write(name, "book")

        def book_in_step_thread(name: str) -> None:
            self._book_slowly(name)

        async def book_in_own_thread(name: str) -> None:
            await asyncio.to_thread(self._book_slowly, name)

        async def unbook(result: object, name: str) -> None:
            await self._write(name, "unbook")

        def define(function, **options):
            step = sagas.step(**options)(function)
            step.compensation(unbook)
            return step

        with_bug = define(book_with_bug)
        in_thread = define(book_in_step_thread, timeout=TIMEOUT)
        self._steps = {
            Script.RESUMED_STEP_BUG: with_bug,
            Script.CANCELLED_STEP_BUG: with_bug,
            Script.EXPIRED_STEP_BUG: with_bug,
            Script.SERVER_ERRORS: define(book_after_errors, backoff=0.001),
            Script.EXHAUSTED_COMPENSATES: define(
                book_with_bug, name="book_or_give_up", exhausted="compensate"
            ),
            Script.RESUMED_SLOW_THREAD: in_thread,
            Script.CANCELLED_SLOW_THREAD: in_thread,
            Script.CANCELLED_TO_THREAD: define(book_in_own_thread),
        }

    def _define_sagas(self) -> None:
        sagas = self._sagas

        @sagas.step
        async def hold(name: str) -> None:
            await self._write(name, "hold")

        @hold.compensation
        async def free(result: object, name: str) -> None:
            await self._write(name, "free")

        @sagas.step(harmless=True)
        async def write(name: str, what: str) -> None:
            await self._write(name, what)

        @sagas.saga
        async def booking_of_seat(name: str) -> None:
            await self._steps[Script.SERVER_ERRORS](name)

        @sagas.saga
        async def booking_quote(name: str) -> None:
            await write(name, "quote")

        async def follow(name: str) -> None:
            await hold(name)
            match script := get_script(name):
                case Script.CANCELLED_TO_THREAD:
                    await self._steps[script](name)
                    await sagas.event("never")
                case Script.KEPT_CHILD | Script.HARMLESS_CHILD:
                    await (booking_of_seat if script is Script.KEPT_CHILD else booking_quote)(name)
                    raise SoldOut
                case Script.STEP_IN_FINALLY:
                    try:
                        await write(name, "lease")
                        await sagas.event("never")
                    finally:
                        await write(name, "return")
                case _ if script in self._steps:
                    await self._steps[script](name)
                case _:
                    self._raise_unless_repaired(name)
                    await write(name, "confirm")

        self._booking = sagas.saga(name=PREFIX, errors=(SoldOut,))(follow)
        self._functions = {
            Script.EXPIRED_STEP_BUG: sagas.saga(name=f"{PREFIX}_with_timeout", timeout=2)(follow),
            Script.UNDECLARED_COMPENSATES: sagas.saga(
                name=f"{PREFIX}_that_compensates", undeclared_errors="compensate"
            )(follow),
        }
