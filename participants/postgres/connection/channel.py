"""I/O on a session's socket. An exchange is a generator that yields the events it waits for.

psycopg registers and removes the socket and a timer for every response, which costs more CPU time
than the exchange itself. In a channel the socket stays registered while only the loop
uses the session, and all sessions of a loop share one timer.
"""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable
from contextvars import Context, copy_context
from math import inf
from selectors import EVENT_READ, EVENT_WRITE
from time import monotonic
from typing import Any

import psycopg
from psycopg.abc import PQGen
from psycopg.pq import ConnStatus, ExecStatus, PollingStatus, TransactionStatus
from psycopg.pq.abc import PGcancelConn, PGconn, PGresult

from syncpoint.coordinator.runtime.scheduling import DeadlineTimer, get_deadline_timer

READ: Any = EVENT_READ
WRITE: Any = EVENT_WRITE
_SIGNAL_CHECK_MS = 100
_EMPTY_CONTEXT = Context()
FOREIGN_LOOP = "the connection belongs to another event loop"
MAX_BUSY_SECONDS = 0.05
"""Maximum time for which already buffered responses may monopolize the event loop."""


ExchangeCallback = Callable[[Any, BaseException | None], None]
"""Callback that receives an exchange's result or its exception."""


class ExchangeTimeout(psycopg.OperationalError):
    """An exchange with the server did not complete in time."""


def run_blocking[T](exchange: PQGen[T], socket: int, timeout: float | None = None) -> T:
    """Run an exchange in this thread; raise `ExchangeTimeout` after `timeout` seconds."""
    deadline = None if timeout is None else monotonic() + timeout
    poll = select.poll()
    try:
        events_needed = next(exchange)
        while True:
            mask = select.POLLIN if events_needed & READ else 0
            poll.register(socket, mask | select.POLLOUT if events_needed & WRITE else mask)
            if polled := poll.poll(_SIGNAL_CHECK_MS):
                events = polled[0][1]
                if events & select.POLLNVAL:
                    raise psycopg.OperationalError("connection socket closed")
                # libpq reports a hang-up or an error when it reads.
                ready: Any = READ if events & ~select.POLLOUT else 0
                events_needed = exchange.send(ready | WRITE if events & select.POLLOUT else ready)
            if deadline is not None and monotonic() >= deadline:
                raise ExchangeTimeout("no answer in time")
    except StopIteration as stop:
        result: T = stop.value
        return result


def flush_and_fetch(pgconn: PGconn) -> PQGen[list[PGresult]]:
    """Send the rest of a query that filled the socket, and return its results."""
    while pgconn.flush():
        if (yield READ | WRITE) & READ:
            pgconn.consume_input()
    results: list[PGresult] = []
    while True:
        while pgconn.is_busy():
            yield READ
            pgconn.consume_input()
        if (result := pgconn.get_result()) is None:
            break
        results.append(result)
    deliver_notifications(pgconn)
    return results


def deliver_notifications(pgconn: PGconn) -> None:
    """Pass the notifications that libpq has received to the handler, or drop them without one."""
    while (notification := pgconn.notifies()) is not None:
        if pgconn.notify_handler is not None:
            pgconn.notify_handler(notification)


async def send_cancel_request(request: PGcancelConn) -> None:
    """Complete a cancel request that was started; raise `psycopg.OperationalError` if it fails."""
    loop = asyncio.get_running_loop()
    while (status := request.poll()) != PollingStatus.OK:
        if status == PollingStatus.READING:
            watch = loop.add_reader
            unwatch = loop.remove_reader
        elif status == PollingStatus.WRITING:
            watch = loop.add_writer
            unwatch = loop.remove_writer
        else:
            raise psycopg.OperationalError(f"cancellation failed: {request.get_error_message()}")
        socket = request.socket
        ready = asyncio.Event()
        watch(socket, ready.set)
        try:
            await ready.wait()
        finally:
            unwatch(socket)


class SocketChannel:
    """Runner of one session's exchanges, one at a time, bound to the loop of the first.

    Call `detach` before other code, such as a thread, polls or closes the socket. Each exchange
    runs in its caller's `contextvars` context, which is not retained afterwards.
    """

    __slots__ = (
        "_context",
        "_deadline",
        "_done",
        "_exchange",
        "_has_writer",
        "_is_attached",
        "_loop",
        "_needs_rearming",
        "_socket",
        "_timer",
        "_timer_deadline",
        "_waiters",
        "pgconn",
    )

    def __init__(self, pgconn: PGconn) -> None:
        self.pgconn = pgconn
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_attached = False
        self._needs_rearming = False
        self._has_writer = False
        self._socket = -1
        self._exchange: PQGen[Any] | list[PGresult] | None = None
        """A psycopg generator, or the results received so far for `send`."""
        self._done: ExchangeCallback | None = None
        self._context = _EMPTY_CONTEXT
        self._timer: DeadlineTimer | None = None
        self._deadline = inf
        self._timer_deadline = inf
        """When the timer calls back. It stays set after an exchange, and so serves many."""
        self._waiters: list[asyncio.Future[None]] = []

    async def run[T](self, exchange: PQGen[T], seconds: float | None = None) -> T:
        """Run a new or partly run exchange to completion, for at most `seconds`.

        Raises the exchange's own errors, or `ExchangeTimeout`. After a timeout or cancellation the
        exchange can be resumed by another call. Concurrent calls are queued, because several tasks
        may write to one COPY.
        """
        loop = asyncio.get_running_loop()
        while self._exchange is not None:
            waiter = loop.create_future()
            self._waiters.append(waiter)
            await waiter
        future: asyncio.Future[T] = loop.create_future()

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
            self._detach_if_lost()
            await _yield_if_due(self.pgconn)
            result: T = stop.value
            return result
        except psycopg.Error:
            self._detach_if_lost()
            raise
        try:
            return await future
        finally:
            if self._done is done:
                self._clear_exchange()

    def send(
        self,
        statement: bytes,
        done: ExchangeCallback,
        seconds: float,
        loop: asyncio.AbstractEventLoop | None = None,
        first: tuple[bytes, ...] = (),
    ) -> None:
        """Send a plain query, and call `done` with its results or after `seconds`.

        `done` is called exactly once, and never from within this call. No other exchange may run
        until then. `loop` is the running loop, by default the channel's own.

        The statements `first` are pipelined ahead of it; in one query string they would share a
        transaction. All reach the same backend even if one ends a transaction, because a pooler
        keeps the backend until the server is ready for a new query.
        """
        loop = loop or self._loop or asyncio.get_running_loop()
        pgconn = self.pgconn
        try:
            if first:
                pgconn.enter_pipeline_mode()
                for command in (*first, statement):
                    pgconn.send_query_params(command, None)
                pgconn.pipeline_sync()
            else:
                pgconn.send_query(statement)
                if pgconn.flush():  # the socket buffer is full
                    self._begin(loop, flush_and_fetch(pgconn), done, seconds)
                    return
            self._await_response(loop, [], done, seconds)
        except Exception as error:
            self._detach_if_lost()
            loop.call_soon(done, None, error)

    def detach(self) -> None:
        """Unregister the socket until the next exchange, and fail a pending one. Idempotent."""
        if not self._is_attached:
            return
        loop = self._loop
        context = self._context
        done = None if self._exchange is None else self._clear_exchange()
        if self._timer is not None and self._timer_deadline != inf:
            self._timer.clear(self)
            self._timer_deadline = inf
        if loop is None or loop.is_closed():
            return
        self._is_attached = False
        loop.remove_reader(self._socket)
        if self._has_writer:
            self._has_writer = False
            loop.remove_writer(self._socket)
        if done is not None:
            error = psycopg.OperationalError("the connection was abandoned")
            loop.call_soon(done, None, error, context=context)

    def _detach_if_lost(self) -> None:
        """Unregister a socket that libpq has closed, before another one gets its descriptor."""
        if self.pgconn.status == ConnStatus.BAD:
            self.detach()

    def _set_timer(self) -> None:
        self._timer_deadline = self._deadline
        if self._timer is not None and self._deadline != inf:
            self._timer.set(self, self._deadline, self._on_timer)

    def _on_timer(self) -> None:
        """Fail the current exchange with `ExchangeTimeout` if its deadline has passed."""
        assert self._loop is not None
        if self._deadline > self._loop.time():  # the timer was set for an earlier exchange
            self._set_timer()
            return
        self._timer_deadline = inf
        context = self._context
        done = self._clear_exchange()
        if done is not None:
            context.run(done, None, ExchangeTimeout("no answer in time"))

    def _begin(
        self,
        loop: asyncio.AbstractEventLoop,
        exchange: PQGen[Any],
        done: ExchangeCallback,
        seconds: float | None,
    ) -> None:
        """Advance the exchange until it must wait, writing directly while the socket allows.

        Raises `StopIteration`, without calling `done`, if the exchange never waits.
        """
        events: int = next(exchange)
        while events != READ and _is_writable(self.pgconn.socket):
            events = exchange.send(WRITE)
        self._await_response(loop, exchange, done, seconds)
        if events != READ:
            self._has_writer = True
            Context().run(loop.add_writer, self._socket, self._on_writable)

    def _await_response(
        self,
        loop: asyncio.AbstractEventLoop,
        exchange: PQGen[Any] | list[PGresult],
        done: ExchangeCallback,
        seconds: float | None,
    ) -> None:
        """Register the exchange to be resumed when the server responds."""
        if loop is not self._loop or not self._is_attached:
            self._attach(loop)
        self._exchange = exchange
        self._done = done
        self._context = copy_context()
        if seconds is not None:
            self._deadline = loop.time() + seconds
            if self._deadline < self._timer_deadline:
                self._set_timer()

    def _clear_exchange(self) -> ExchangeCallback | None:
        """Clear the current exchange, wake queued callers and return its callback."""
        done = self._done
        self._done = None
        self._exchange = None
        self._context = _EMPTY_CONTEXT
        self._deadline = inf
        while self._waiters:
            waiter = self._waiters.pop(0)
            if not waiter.done():
                waiter.set_result(None)
        return done

    def _attach(self, running: asyncio.AbstractEventLoop) -> None:
        """Register the socket with the loop."""
        if self._timer is None:
            self._loop, self._timer = running, get_deadline_timer(running)
            self._needs_rearming = not isinstance(running, asyncio.SelectorEventLoop)
        if self._loop is not running:
            raise psycopg.InterfaceError(FOREIGN_LOOP)
        self._socket = self.pgconn.socket
        try:
            Context().run(running.add_reader, self._socket, self._on_readable)
        except OSError as error:
            raise psycopg.OperationalError("connection socket closed") from error
        self._is_attached = True

    def _on_readable(self) -> None:
        exchange = self._exchange
        if exchange is None:
            # An unsolicited notice or a disconnect; the next exchange handles it.
            self.detach()
        elif isinstance(exchange, list):
            self._context.run(self._read_results, exchange)
        else:
            self._context.run(self._resume, exchange, READ)

    def _on_writable(self) -> None:
        """Continue a large statement, COPY or pipeline that filled the socket buffer."""
        assert self._loop is not None
        self._has_writer = False
        self._loop.remove_writer(self._socket)
        if self._exchange is not None and not isinstance(self._exchange, list):
            self._context.run(self._resume, self._exchange, WRITE)

    def _read_results(self, results: list[PGresult]) -> None:
        """Read the results for `send`. This common case is cheaper without psycopg."""
        pgconn = self.pgconn
        failure = None
        try:
            pgconn.consume_input()
            is_pipelined = pgconn.pipeline_status
            while not pgconn.is_busy():
                result = pgconn.get_result()
                if result is None:  # the end of one statement's results
                    if not pgconn.pipeline_status:
                        deliver_notifications(pgconn)
                        break
                    if pgconn.status != ConnStatus.OK:
                        break
                elif is_pipelined and result.status == ExecStatus.PIPELINE_SYNC:
                    pgconn.exit_pipeline_mode()
                    break
                else:
                    results.append(result)
            else:
                if self._needs_rearming:
                    self._rearm_reader()
                return
        except psycopg.Error as error:
            failure = error
        done = self._clear_exchange()
        self._detach_if_lost()
        if done is not None:
            done(results, failure)

    def _resume(self, exchange: PQGen[Any], ready: Any) -> None:
        try:
            events = exchange.send(ready)
        except BaseException as stop:
            done = self._clear_exchange()
            self._detach_if_lost()
            if done is None:
                return
            if isinstance(stop, StopIteration):
                done(stop.value, None)
            else:
                done(None, stop)
        else:
            assert self._loop is not None
            if events != READ:
                self._has_writer = True
                Context().run(self._loop.add_writer, self._socket, self._on_writable)
            elif self._needs_rearming:
                self._rearm_reader()

    def _rearm_reader(self) -> None:
        """Register the reader again: uvloop reports a socket reset by the peer only once."""
        assert self._loop is not None
        self._loop.remove_reader(self._socket)
        Context().run(self._loop.add_reader, self._socket, self._on_readable)


_last_yield = 0.0


def _is_writable(socket: int) -> bool:
    poll = select.poll()
    poll.register(socket, select.POLLOUT)
    return bool(poll.poll(0))


async def _yield_if_due(pgconn: PGconn) -> None:
    """Yield to the loop periodically; a stream of buffered responses never suspends."""
    global _last_yield
    now = asyncio.get_running_loop().time()
    if now - _last_yield >= MAX_BUSY_SECONDS:
        if pgconn.pipeline_status and pgconn.transaction_status != TransactionStatus.ACTIVE:
            return  # psycopg does not leave a pipeline if it is cancelled just after entering it
        _last_yield = now
        await asyncio.sleep(0)
