"""A connection to one broker, after the handshake.

aiokafka connects and authenticates. Responses are then read here, because aiokafka's stream, task
and timer for each response cost more CPU time than the response itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Any

from syncpoint.coordinator.errors import one_line
from syncpoint.coordinator.runtime.alarm import alarm_of
from syncpoint.coordinator.runtime.idle import IDLE_SECONDS_MOST, keep_alive
from syncpoint.participants.kafka import private
from syncpoint.participants.kafka.messages import Request
from syncpoint.participants.kafka.wire import framed, silenced_ms

SESSION_SHARE = 0.75
"""Fraction of the broker's SASL session lifetime after which a connection is retired."""

_SIZE_BYTES = 4
_NUMBERS = 2**31


class ConnectionLost(Exception):
    """The connection closed before the response arrived."""


class Channel(asyncio.Protocol):
    """Pipelined broker connection that matches responses to requests by correlation id.

    Takes exclusive ownership of `connection`, which comes from `aiokafka_compat.connect`.
    """

    def __init__(self, connection: Any) -> None:
        self.waiting = 0
        """Number of unanswered requests, including those whose caller was cancelled."""
        self.is_silenced = False
        """True while the broker has muted the connection because the client exceeded a quota."""
        self.versions: Mapping[int, tuple[int, int]] = private.versions(connection)
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._alarm = alarm_of(self._loop)
        self._asked: dict[int, tuple[Request, asyncio.Future[Any]]] = {}
        self._number = 0
        self._arrived = bytearray()
        self._used_at = now = self._loop.time()
        self._retires_at = now + SESSION_SHARE * private.session_seconds(connection)
        self._is_retired = False
        self._silence: asyncio.TimerHandle | None = None
        self._idle = self._loop.call_later(IDLE_SECONDS_MOST, self._look_if_idle)
        self._transport, self._before = private.take_over(connection, self)
        keep_alive(self._transport)

    @property
    def is_connected(self) -> bool:
        return not self._transport.is_closing()

    @property
    def is_fit(self) -> bool:
        """Whether the connection may take more requests.

        False if the SASL session is about to expire, or if the connection has been idle for so long
        that a firewall or proxy may have dropped it.
        """
        now = self._loop.time()
        is_idle = not self.waiting and now - self._used_at > IDLE_SECONDS_MOST
        return not (is_idle or now >= self._retires_at or self._transport.is_closing())

    @property
    def silent_seconds(self) -> float:
        """Seconds until the broker stops throttling this connection."""
        return 0.0 if self._silence is None else self._silence.when() - self._loop.time()

    def ask(self, request: Request, deadline: float) -> asyncio.Future[Any]:
        """Send a request and return a future for its response.

        The future fails with `TimeoutError` at `deadline` (event loop time), or with
        `BrokerConnectionLost`. Cancelling it leaves the connection usable: the response is
        discarded. Raises `UnsupportedApiVersion` without sending anything.
        """
        request.check(self.versions)
        response = self._loop.create_future()
        if self._transport.is_closing():
            _fail(response, ConnectionLost("it is closed"))
            return response
        self._number = correlation_id = (self._number + 1) % _NUMBERS
        self._asked[correlation_id] = request, response
        self.waiting += 1
        self._alarm.set(response, deadline, partial(_late, response))
        self._transport.write(framed(request.form, correlation_id, request.content))
        return response

    def retire(self) -> None:
        """Close the connection once all pending requests have been answered."""
        self._is_retired = True
        if not self.waiting or self._transport.is_closing():
            self.hang_up()

    def hang_up(self) -> asyncio.Future[None]:
        """Close now, failing pending requests. The future completes when the socket closes."""
        self._end(None)
        return private.hang_up(self._connection)

    # asyncio.Protocol callbacks.

    def data_received(self, data: bytes) -> None:
        """Dispatch complete responses. A decoding error makes asyncio disconnect."""
        buffer = self._arrived
        buffer += data
        while len(buffer) >= _SIZE_BYTES:
            end = _SIZE_BYTES + int.from_bytes(buffer[:_SIZE_BYTES])
            if len(buffer) < end:
                break
            response = bytes(buffer[_SIZE_BYTES:end])
            del buffer[:end]
            self._take(response)
        self._used_at = self._loop.time()

    def connection_lost(self, error: Exception | None) -> None:
        self._end(error)
        self._before.connection_lost(error)  # lets aiokafka release its resources

    def _take(self, response: bytes) -> None:
        correlation_id = int.from_bytes(response[:4])
        request, future = self._asked[correlation_id]
        if not future.done():
            future.set_result(request.form.read(response))
        del self._asked[correlation_id]
        self.waiting -= 1
        self._alarm.clear(future)
        if milliseconds := silenced_ms(request.form, response):
            self._be_silenced(milliseconds / 1000)
        if self._is_retired and not self.waiting:
            self.hang_up()

    def _be_silenced(self, seconds: float) -> None:
        if self._silence is not None:
            self._silence.cancel()
        self.is_silenced = True
        self._silence = self._loop.call_later(seconds, self._be_heard)

    def _be_heard(self) -> None:
        self.is_silenced, self._silence = False, None

    def _end(self, error: Exception | None) -> None:
        self._idle.cancel()
        if self._silence is not None:
            self._silence.cancel()
            self._be_heard()
        self.waiting = 0
        pending, self._asked = self._asked, {}
        for _, future in pending.values():
            self._alarm.clear(future)
            _fail(future, ConnectionLost(one_line(error) if error else "it was closed"))

    def _look_if_idle(self) -> None:
        remaining = self._used_at + IDLE_SECONDS_MOST - self._loop.time()
        if remaining <= 0 and not self._asked:
            self.hang_up()
        else:
            seconds = IDLE_SECONDS_MOST if self._asked else remaining
            self._idle = self._loop.call_later(seconds, self._look_if_idle)


def _late(future: asyncio.Future[Any]) -> None:
    _fail(future, TimeoutError())


def _fail(future: asyncio.Future[Any], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
        future.exception()  # mark it as retrieved: the waiter may just have been cancelled
