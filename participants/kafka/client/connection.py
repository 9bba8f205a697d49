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
from syncpoint.coordinator.runtime.keepalive import MAX_IDLE_SECONDS, enable_keepalive
from syncpoint.coordinator.runtime.timers import get_deadline_timer

from . import aiokafka_compat
from .codec import frame_request, read_throttle_ms
from .requests import KafkaRequest

SESSION_LIFETIME_FRACTION = 0.75
"""Fraction of the broker's SASL session lifetime after which a connection is retired."""

_SIZE_BYTES = 4
_CORRELATION_ID_LIMIT = 2**31


class BrokerConnectionLost(Exception):
    """The connection closed before the response arrived."""


class BrokerConnection(asyncio.Protocol):
    """Pipelined broker connection that matches responses to requests by correlation id.

    Takes exclusive ownership of `connection`, which comes from `aiokafka_compat.connect`.
    """

    def __init__(self, connection: Any) -> None:
        self.in_flight = 0
        """Number of unanswered requests, including those whose caller was cancelled."""
        self.is_throttled = False
        """True while the broker has muted the connection because the client exceeded a quota."""
        self.versions: Mapping[int, tuple[int, int]] = aiokafka_compat.versions(connection)
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._timer = get_deadline_timer(self._loop)
        self._pending: dict[int, tuple[KafkaRequest, asyncio.Future[Any]]] = {}
        self._correlation_id = 0
        self._buffer = bytearray()
        self._used_at = now = self._loop.time()
        self._retires_at = now + SESSION_LIFETIME_FRACTION * aiokafka_compat.session_seconds(
            connection
        )
        self._is_retired = False
        self._throttle_timer: asyncio.TimerHandle | None = None
        self._idle_timer = self._loop.call_later(MAX_IDLE_SECONDS, self._close_if_idle)
        self._transport, self._previous_protocol = aiokafka_compat.take_over(connection, self)
        enable_keepalive(self._transport)

    @property
    def is_connected(self) -> bool:
        return not self._transport.is_closing()

    @property
    def is_usable(self) -> bool:
        """Whether the connection may take more requests.

        False if the SASL session is about to expire, or if the connection has been idle for so long
        that a firewall or proxy may have dropped it.
        """
        now = self._loop.time()
        is_idle = not self.in_flight and now - self._used_at > MAX_IDLE_SECONDS
        return not (is_idle or now >= self._retires_at or self._transport.is_closing())

    @property
    def throttle_seconds(self) -> float:
        """Seconds until the broker stops throttling this connection."""
        return (
            0.0 if self._throttle_timer is None else self._throttle_timer.when() - self._loop.time()
        )

    def send(self, request: KafkaRequest, deadline: float) -> asyncio.Future[Any]:
        """Send a request and return a future for its response.

        The future fails with `TimeoutError` at `deadline` (event loop time), or with
        `BrokerConnectionLost`. Cancelling it leaves the connection usable: the response is
        discarded. Raises `UnsupportedApiVersion` without sending anything.
        """
        request.check_supported(self.versions)
        response = self._loop.create_future()
        if self._transport.is_closing():
            _fail_future(response, BrokerConnectionLost("it is closed"))
            return response
        self._correlation_id = correlation_id = (self._correlation_id + 1) % _CORRELATION_ID_LIMIT
        self._pending[correlation_id] = request, response
        self.in_flight += 1
        self._timer.set(response, deadline, partial(_fail_with_timeout, response))
        self._transport.write(frame_request(request.codec, correlation_id, request.content))
        return response

    def retire(self) -> None:
        """Close the connection once all pending requests have been answered."""
        self._is_retired = True
        if not self.in_flight or self._transport.is_closing():
            self.abort()

    def abort(self) -> asyncio.Future[None]:
        """Close now, failing pending requests. The future completes when the socket closes."""
        self._fail_pending(None)
        return aiokafka_compat.hang_up(self._connection)

    # asyncio.Protocol callbacks.

    def data_received(self, data: bytes) -> None:
        """Dispatch complete responses. A decoding error makes asyncio disconnect."""
        buffer = self._buffer
        buffer += data
        while len(buffer) >= _SIZE_BYTES:
            end = _SIZE_BYTES + int.from_bytes(buffer[:_SIZE_BYTES])
            if len(buffer) < end:
                break
            response = bytes(buffer[_SIZE_BYTES:end])
            del buffer[:end]
            self._handle_response(response)
        self._used_at = self._loop.time()

    def connection_lost(self, error: Exception | None) -> None:
        self._fail_pending(error)
        self._previous_protocol.connection_lost(error)  # lets aiokafka release its resources

    def _handle_response(self, response: bytes) -> None:
        correlation_id = int.from_bytes(response[:4])
        request, future = self._pending[correlation_id]
        if not future.done():
            future.set_result(request.codec.read(response))
        del self._pending[correlation_id]
        self.in_flight -= 1
        self._timer.clear(future)
        if milliseconds := read_throttle_ms(request.codec, response):
            self._start_throttle(milliseconds / 1000)
        if self._is_retired and not self.in_flight:
            self.abort()

    def _start_throttle(self, seconds: float) -> None:
        if self._throttle_timer is not None:
            self._throttle_timer.cancel()
        self.is_throttled = True
        self._throttle_timer = self._loop.call_later(seconds, self._end_throttle)

    def _end_throttle(self) -> None:
        self.is_throttled, self._throttle_timer = False, None

    def _fail_pending(self, error: Exception | None) -> None:
        self._idle_timer.cancel()
        if self._throttle_timer is not None:
            self._throttle_timer.cancel()
            self._end_throttle()
        self.in_flight = 0
        pending, self._pending = self._pending, {}
        for _, future in pending.values():
            self._timer.clear(future)
            _fail_future(
                future, BrokerConnectionLost(one_line(error) if error else "it was closed")
            )

    def _close_if_idle(self) -> None:
        remaining = self._used_at + MAX_IDLE_SECONDS - self._loop.time()
        if remaining <= 0 and not self._pending:
            self.abort()
        else:
            seconds = MAX_IDLE_SECONDS if self._pending else remaining
            self._idle_timer = self._loop.call_later(seconds, self._close_if_idle)


def _fail_with_timeout(future: asyncio.Future[Any]) -> None:
    _fail_future(future, TimeoutError())


def _fail_future(future: asyncio.Future[Any], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
        future.exception()  # mark it as retrieved: the waiter may just have been cancelled
