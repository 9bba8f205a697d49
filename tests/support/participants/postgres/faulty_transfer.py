"""A transfer between two real databases with injected faults, through every API variant.

A scenario is a list of steps. They run the same way on asynchronous and synchronous connections and
sessions, and on enlisted external connections.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from types import SimpleNamespace
from typing import Any, NamedTuple

import psycopg
from sqlalchemy import text
from sqlalchemy.exc import DBAPIError

from syncpoint.coordinator.errors import OutcomeUnknown, TransactionError
from syncpoint.coordinator.runtime.loop_thread import LoopThread
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.bank import GIVE, TAKE, Bank
from tests.support.proxy import Fault, Proxy
from tests.support.waiting import PATIENCE, until_blocking

API_VARIANTS = (
    "connection",
    "session",
    "enlisted",
    "blocking",
    "blocking session",
    "blocking enlisted",
)
COMMITTED, ABORTED, UNKNOWN = "committed", "aborted", "unknown"


class Step(NamedTuple):
    """The action `do` in database number `where`: 0 for `accounts`, 1 for `ledger`."""

    do: str
    where: int
    what: str = ""


def transfer() -> list[Step]:
    return [Step("execute", 0, TAKE), Step("execute", 1, GIVE)]


class FaultyBank:
    """A bank whose two databases are behind proxies, which run in a separate thread.

    `reported_outcome` is what the caller saw in the last `run`, and `error` is its exception.
    """

    def __init__(self, direct: tuple[str, str], ports: tuple[int, int]) -> None:
        self._thread = LoopThread("proxies")
        self.proxies = tuple(self._thread.run(_open(port)) for port in ports)
        self._through = tuple(
            proxy.url(url) for proxy, url in zip(self.proxies, direct, strict=True)
        )
        self.bank = Bank(direct, self._through)
        self.reported_outcome = ""
        self.error: Exception | None = None
        self._held: list[Any] = []
        self._cursor: Any = SimpleNamespace()

    def close(self) -> None:
        for proxy in self.proxies:
            self._thread.run(proxy.__aexit__(None, None, None))
        self._thread.stop()

    def on(self, where: int, request: bytes, fault: Fault) -> None:
        self.proxies[where].on(request, fault)

    def run(self, variant: str, steps: Sequence[Step]) -> None:
        """Run the steps in one transaction, and record the outcome that the caller sees."""
        self.reported_outcome, self.error = COMMITTED, None
        try:
            if variant.startswith("blocking"):
                self._run_blocking(variant, steps)
            else:
                asyncio.run(self._run_async(variant, steps))
        finally:
            self._abandon_open_blocks()
            self._cursor._closed = True  # psycopg would warn that it was not closed in time

    def _abandon_open_blocks(self) -> None:
        # psycopg 3.3.6 raises when it ends a COPY on a closed connection. Left to the garbage
        # collector, that would be an unraisable exception, which fails the test.
        for opened in self._held:
            if isinstance(opened, AbstractContextManager):
                with suppress(TransactionError, psycopg.OperationalError):
                    opened.__exit__(GeneratorExit, GeneratorExit(), None)
        self._held.clear()

    def _run_blocking(self, variant: str, steps: Sequence[Step]) -> None:
        blocking = self.bank.coordinator.blocking
        try:
            blocking.open()
            with (
                self._recording_outcome(),
                self._made_elsewhere(variant) as external,
                blocking.transaction(timeout=PATIENCE),
            ):
                used = [
                    self._use_blocking(variant, participant, own)
                    for participant, own in zip(self._participants, external, strict=True)
                ]
                for step in steps:
                    _assert_not_awaitable(self._take(step, used[step.where]))
            until_blocking(self.bank.nothing_is_prepared)
        finally:
            blocking.close()

    async def _run_async(self, variant: str, steps: Sequence[Step]) -> None:
        async with self.bank.coordinator:
            connections = [
                await psycopg.AsyncConnection.connect(url) if variant == "enlisted" else None
                for url in self._through
            ]
            with self._recording_outcome():
                async with self.bank.coordinator.transaction(timeout=PATIENCE):
                    used = [
                        await self._use(variant, participant, own)
                        for participant, own in zip(self._participants, connections, strict=True)
                    ]
                    for step in steps:
                        taken = self._take(step, used[step.where])
                        if inspect.isawaitable(taken):
                            await taken
            await asyncio.to_thread(until_blocking, self.bank.nothing_is_prepared)
            for own in connections:
                if own is not None:
                    await own.close()

    @property
    def _participants(self) -> tuple[PostgreSQL, PostgreSQL]:
        return self.bank.accounts, self.bank.ledger

    @contextmanager
    def _recording_outcome(self) -> Iterator[None]:
        try:
            yield
        except OutcomeUnknown as error:
            self.reported_outcome, self.error = UNKNOWN, error
        except Exception as error:
            self.reported_outcome, self.error = ABORTED, error

    @contextmanager
    def _made_elsewhere(self, face: str) -> Iterator[list[Any]]:
        connections = [
            psycopg.connect(url) if face == "blocking enlisted" else None for url in self._through
        ]
        try:
            yield connections
        finally:
            for connection in connections:
                if connection is not None:
                    connection.close()

    async def _use(self, variant: str, participant: PostgreSQL, own: Any) -> Any:
        if variant == "session":
            return await participant.session()
        if own is not None:
            await participant.enlist(own)
            return own
        return await participant.connection()

    def _use_blocking(self, variant: str, participant: PostgreSQL, own: Any) -> Any:
        if variant == "blocking session":
            return participant.blocking.session()
        if own is not None:
            participant.blocking.enlist(own)
            return own
        return participant.blocking.connection()

    def _take(self, step: Step, used: Any) -> Awaitable[object] | object:
        """Run one step on a connection or session. Return an awaitable if that is asynchronous."""
        is_psycopg = isinstance(used, psycopg.BaseConnection)
        match step.do:
            case "execute":
                return used.execute(step.what.encode() if is_psycopg else text(step.what))
            case "fail":
                return _call_expecting_error((psycopg.Error, DBAPIError), used, step, is_psycopg)
            case "verb":
                return _call_expecting_error((TransactionError,), used, step, is_psycopg)
            case "cut":
                self._thread.run(_cut(self.proxies[step.where]))
                return None
        return self._leave_open(step, used)

    def _leave_open(self, step: Step, used: Any) -> Awaitable[object] | object:
        if step.what == "cursor":
            self._cursor = used.cursor("left_open")
            return self._cursor.execute("SELECT generate_series(1, 1000)")
        opened: Any = {
            "copy": lambda: used.cursor().copy("COPY entry (note) FROM STDIN"),
            "pipeline": used.pipeline,
            "stream": lambda: used.cursor().stream("SELECT generate_series(1, 10000)"),
        }[step.what]()
        self._held.append(opened)
        if step.what == "stream":
            return opened.__anext__() if hasattr(opened, "__anext__") else next(opened)
        return opened.__aenter__() if hasattr(opened, "__aenter__") else opened.__enter__()


def _call_expecting_error(
    errors: tuple[type[Exception], ...], used: Any, step: Step, is_psycopg: bool
) -> Awaitable[object] | object:
    """Make a call that must fail, and suppress its error as a careless application would."""

    def call() -> Any:
        if step.do == "verb":
            return getattr(used, step.what)()
        return used.execute(step.what.encode() if is_psycopg else text(step.what))

    async def swallow(pending: Awaitable[object]) -> None:
        with suppress(*errors):
            await pending
            raise AssertionError(f"{step} did not fail")

    with suppress(*errors):
        pending = call()
        if inspect.isawaitable(pending):
            return swallow(pending)
        raise AssertionError(f"{step} did not fail")
    return None


def _assert_not_awaitable(result: object) -> None:
    assert not inspect.isawaitable(result)


async def _open(port: int) -> Proxy:
    return await Proxy(port).__aenter__()


async def _cut(proxy: Proxy) -> None:
    proxy.cut()
