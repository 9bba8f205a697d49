"""A call that is interrupted at a chosen one of its suspensions."""

from __future__ import annotations

import asyncio
import types
from enum import StrEnum, auto
from functools import partial

import anyio

from syncpoint import TransactionAborted
from syncpoint.coordinator.transaction.context import current
from tests.support.deadlines import expire


class Cause(StrEnum):
    EARLY = auto()
    """One `Task.cancel()`, as the wait begins."""
    LATE = auto()
    """One `Task.cancel()`, when the result is ready but the task has not resumed."""
    SCOPE = auto()
    """An anyio cancel scope, which cancels each later wait too."""
    SIBLING = auto()
    """The work runs under `gather`, and continues after another task there has failed."""
    DEADLINE = auto()
    """The transaction's deadline passes."""


class Declined(Exception):
    """The application's own error."""


class Victim:
    """One call, which `cause` interrupts at the suspension with the number `position`.

    Attributes:
        place: The functions that were waiting then. Empty if the call had fewer suspensions.
        error: The exception that the caller received, if any.
    """

    def __init__(self, number, cause, position, *, body_raises=False):
        self.number = number
        self.cause = cause
        self.place = []
        self.error = None
        self.has_ended = asyncio.Event()
        self._remaining = position
        self._body_raises = body_raises
        self._transaction = None
        self._workers = []

    async def run(self, call):
        """Make the call, and wait for the tasks that it leaves. Run this in a task of its own."""
        self._task = asyncio.current_task()
        with anyio.CancelScope() as self._scope:
            try:
                coroutine = call(self.number)
                await (coroutine if self.cause is Cause.SIBLING else self._observe(coroutine))
            except (Exception, asyncio.CancelledError) as error:
                self.error = error
        self.has_ended.set()
        if self._workers:
            await asyncio.wait(self._workers)

    async def run_body(self, work):
        """Run the work of a transaction or snapshot."""
        self._transaction = current()
        if self.cause is Cause.SIBLING:
            self._wake_sibling = asyncio.Event()
            self._workers.append(asyncio.create_task(self._work_beside_sibling(work)))
            await asyncio.gather(self._workers[-1], self._run_sibling())
        else:
            await work
        if self._body_raises:
            raise Declined

    def list_allowed_counts(self):
        """Return the results of `Application.count_stored` that agree with the caller's."""
        notes = " ".join(getattr(self.error, "__notes__", ()))
        if self.error is None or "committed" in notes:
            return [{1}]
        if isinstance(self.error, Declined | TransactionAborted) or "aborted" in notes:
            return [{0}]
        return [{0}, {1}]

    async def _work_beside_sibling(self, work):
        try:
            await self._observe(work)
        finally:
            self._wake_sibling.set()

    async def _run_sibling(self):
        await self._wake_sibling.wait()
        if self.place:
            raise Declined

    @types.coroutine
    def _observe(self, coroutine):
        """Await a coroutine, and count the futures that it passes to its task."""
        resume = partial(coroutine.send, None)
        while True:
            try:
                future = resume()
            except StopIteration:
                return
            if self.cause is not Cause.DEADLINE or self._transaction is not None:
                self._remaining -= 1
            if self._remaining == 0:
                self.place = list(_iter_waiting_functions(coroutine))
                self._interrupt(future)
            try:
                resume = partial(coroutine.send, (yield future))
            except BaseException as error:
                resume = partial(coroutine.throw, error)

    def _interrupt(self, future):
        loop = asyncio.get_running_loop()
        match self.cause:
            case Cause.LATE if future is not None:
                future.add_done_callback(lambda _: self._task.cancel())  # precedes the task's own
            case Cause.EARLY | Cause.LATE:
                loop.call_soon(self._task.cancel)
            case Cause.SCOPE:
                loop.call_soon(self._scope.cancel)
            case Cause.SIBLING:
                self._wake_sibling.set()
            case Cause.DEADLINE:
                expire(self._transaction)


def _iter_waiting_functions(coroutine):
    while frame := getattr(coroutine, "cr_frame", None):
        yield f"{frame.f_code.co_name}:{frame.f_lineno}"
        coroutine = coroutine.cr_await
