"""Event-loop I/O for one session's socket, which stays registered between exchanges.

psycopg registers and removes the socket and a timer for every response, which costs more CPU time
than the exchange itself (docs/performance.md). Here the socket stays registered while only the loop
uses the session, and all sessions of a loop share one timer.
"""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any, TypeVar

import psycopg
from psycopg.abc import PQGen
from psycopg.pq import ConnStatus, ExecStatus
from psycopg.pq.abc import PGconn, PGresult

from syncpoint.coordinator.runtime.alarm import Alarm, alarm_of
from syncpoint.participants.postgres.exchanges import (
    READ,
    WRITE,
    ExchangeTimeout,
    deliver_notifications,
    flush_and_fetch,
)

_T = TypeVar("_T")
_NOBODYS = Context()
BUSY_SECONDS_MAX = 0.05
"""Maximum time for which already buffered responses may monopolize the event loop."""


Done = Callable[[Any, BaseException | None], None]
"""Callback that receives an exchange's result or its exception."""


class Channel:
    """Runner of one session's exchanges, one at a time, bound to the loop of the first.

    Call `detach` before other code, such as a thread, polls or closes the socket. Each exchange
    runs in its caller's `contextvars` context, which is not retained afterwards.
    """

    __slots__ = (
        "_alarm",
        "_context",
        "_done",
        "_exchange",
        "_is_attached",
        "_line",
        "_loop",
        "_socket",
        "pgconn",
    )

    def __init__(self, pgconn: PGconn) -> None:
        self.pgconn = pgconn
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_attached = False
        self._socket = -1
        self._exchange: PQGen[Any] | list[PGresult] | None = None
        """A psycopg generator, or the results received so far for a plain query."""
        self._done: Done | None = None
        self._context = _NOBODYS
        self._alarm: Alarm | None = None
        self._line: list[asyncio.Future[None]] = []

    async def run(self, exchange: PQGen[_T], seconds: float | None = None) -> _T:
        """Run a new or partly run exchange to completion, for at most `seconds`.

        Raises the exchange's own errors, or `ExchangeTimeout`. After a timeout or cancellation the
        exchange can be resumed by another call. Concurrent calls are queued, because several tasks
        may write to one COPY.
        """
        loop = asyncio.get_running_loop()
        while self._exchange is not None:
            waiter = loop.create_future()
            self._line.append(waiter)
            await waiter
        future: asyncio.Future[_T] = loop.create_future()

        def done(value: Any, error: BaseException | None) -> None:
            if future.done():
                return
            if error is None:
                future.set_result(value)
            else:
                future.set_exception(error)

        try:
            self._begin(loop, exchange, done, seconds)
        except StopIteration as stop:
            await _let_others_run()
            result: _T = stop.value
            return result
        try:
            return await future
        finally:
            if self._done is done:
                self._leave_off()

    def send(
        self,
        statement: bytes,
        done: Done,
        seconds: float,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        """Send a plain query, and call `done` with its results or after `seconds`.

        `done` is called exactly once, and never from within this call. No other exchange may run
        until then. `loop` is the running loop, by default the channel's own.
        """
        loop = loop or self._loop or asyncio.get_running_loop()
        try:
            self.pgconn.send_query(statement)
            if self.pgconn.flush():  # the socket buffer is full
                self._begin(loop, flush_and_fetch(self.pgconn), done, seconds)
            else:
                self._expect(loop, [], done, seconds)
        except Exception as error:
            loop.call_soon(done, None, error)

    def send_after(
        self,
        first: tuple[bytes, ...],
        statement: bytes,
        done: Done,
        seconds: float,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        """Like `send`, but pipeline the statements `first` ahead of `statement`.

        All reach the same backend even if one ends a transaction, because a pooler keeps the
        backend until the server is ready for a new query.
        """
        loop = loop or self._loop or asyncio.get_running_loop()
        try:
            self._begin(loop, _in_one_message(self.pgconn, *first, statement), done, seconds)
        except Exception as error:
            loop.call_soon(done, None, error)

    def detach(self) -> None:
        """Unregister the socket until the next exchange, and fail a pending one. Idempotent."""
        loop, context, done = self._loop, self._context, self._leave_off()
        if loop is None or loop.is_closed():
            return
        if self._is_attached:
            self._is_attached = False
            loop.remove_reader(self._socket)
            loop.remove_writer(self._socket)
        if done is not None:
            error = psycopg.OperationalError("the connection was abandoned")
            loop.call_soon(done, None, error, context=context)

    def give_up(self) -> None:
        """Fail the current exchange with `ExchangeTimeout`."""
        context, done = self._context, self._leave_off()
        if done is not None:
            context.run(done, None, ExchangeTimeout("no answer in time"))

    def _begin(
        self,
        loop: asyncio.AbstractEventLoop,
        exchange: PQGen[Any],
        done: Done,
        seconds: float | None,
    ) -> None:
        """Advance the exchange until it must wait, writing directly while the socket allows.

        Raises `StopIteration`, without calling `done`, if the exchange never waits.
        """
        events: int = next(exchange)
        while events != READ and _is_writable(self.pgconn.socket):
            events = exchange.send(WRITE)
        self._expect(loop, exchange, done, seconds)
        if events != READ:
            Context().run(loop.add_writer, self._socket, self._writable)

    def _expect(
        self,
        loop: asyncio.AbstractEventLoop,
        exchange: PQGen[Any] | list[PGresult],
        done: Done,
        seconds: float | None,
    ) -> None:
        """Register the exchange to be resumed when the server responds."""
        timer = self._alarm
        if timer is None or loop is not self._loop or not self._is_attached:
            timer = self._attach(loop)
        self._exchange, self._done, self._context = exchange, done, copy_context()
        if seconds is not None:
            timer.set(self, loop.time() + seconds, self.give_up)

    def _leave_off(self) -> Done | None:
        """Clear the current exchange, wake queued callers and return its callback."""
        if self._exchange is not None and self._alarm is not None:
            self._alarm.clear(self)
        done, self._done, self._exchange = self._done, None, None
        self._context = _NOBODYS
        while self._line:
            waiter = self._line.pop(0)
            if not waiter.done():
                waiter.set_result(None)
        return done

    def _attach(self, running: asyncio.AbstractEventLoop) -> Alarm:
        """Register the socket with the loop and return the loop's shared timer."""
        if self._alarm is None:
            self._loop, self._alarm = running, alarm_of(running)
        if self._loop is not running:
            raise psycopg.InterfaceError("the connection belongs to another event loop")
        self._socket = self.pgconn.socket
        try:
            Context().run(running.add_reader, self._socket, self._readable)
        except OSError as error:
            raise psycopg.OperationalError("connection socket closed") from error
        self._is_attached = True
        return self._alarm

    def _readable(self) -> None:
        exchange = self._exchange
        if exchange is None:
            # An unsolicited notice or a disconnect; the next exchange handles it.
            self.detach()
        elif isinstance(exchange, list):
            self._context.run(self._read, exchange)
        else:
            self._context.run(self._go_on, exchange, READ)

    def _writable(self) -> None:
        """Continue a large statement, COPY or pipeline that filled the socket buffer."""
        assert self._loop is not None
        self._loop.remove_writer(self._socket)
        if self._exchange is not None and not isinstance(self._exchange, list):
            self._context.run(self._go_on, self._exchange, WRITE)

    def _read(self, results: list[PGresult]) -> None:
        """Read the results of a plain query. This common case is cheaper without psycopg."""
        pgconn, failure = self.pgconn, None
        try:
            pgconn.consume_input()
            while not pgconn.is_busy():
                result = pgconn.get_result()
                if result is None:
                    break
                results.append(result)
            else:
                self._watch_again()
                return
            deliver_notifications(pgconn)
        except psycopg.Error as error:
            failure = error
        done = self._leave_off()
        if done is not None:
            done(results, failure)

    def _go_on(self, exchange: PQGen[Any], ready: Any) -> None:
        try:
            events = exchange.send(ready)
        except BaseException as stop:
            done = self._leave_off()
            if done is None:
                return
            if isinstance(stop, StopIteration):
                done(stop.value, None)
            else:
                done(None, stop)
        else:
            assert self._loop is not None
            if events != READ:
                Context().run(self._loop.add_writer, self._socket, self._writable)
            else:
                self._watch_again()

    def _watch_again(self) -> None:
        """Register the reader again: uvloop reports a socket reset by the peer only once."""
        if self._loop is not None and not isinstance(self._loop, asyncio.SelectorEventLoop):
            self._loop.remove_reader(self._socket)
            Context().run(self._loop.add_reader, self._socket, self._readable)


def _in_one_message(pgconn: PGconn, *statements: bytes) -> PQGen[list[PGresult]]:
    """Pipeline the statements; in one query string they would share a transaction."""
    pgconn.enter_pipeline_mode()
    for statement in statements:
        pgconn.send_query_params(statement, None)
    pgconn.pipeline_sync()
    results: list[PGresult] = []
    while pgconn.status == ConnStatus.OK:
        yield READ
        pgconn.consume_input()
        while not pgconn.is_busy() and pgconn.status == ConnStatus.OK:
            result = pgconn.get_result()
            if result is not None and result.status == ExecStatus.PIPELINE_SYNC:
                pgconn.exit_pipeline_mode()
                return results
            if result is not None:
                results.append(result)
    return results


_last_pause = 0.0


def _is_writable(socket: int) -> bool:
    poll = select.poll()
    poll.register(socket, select.POLLOUT)
    return bool(poll.poll(0))


async def _let_others_run() -> None:
    """Yield to the loop periodically; a stream of buffered responses never suspends."""
    global _last_pause
    now = asyncio.get_running_loop().time()
    if now - _last_pause >= BUSY_SECONDS_MAX:
        _last_pause = now
        await asyncio.sleep(0)
