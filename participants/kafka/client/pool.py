"""Broker connections and their pool, shared by all work of one participant on one event loop.

A broker handles one request per connection at a time. The pool therefore opens several connections
to a broker on demand and picks the least loaded. Callers that need ordering await each response
before they send the next request.

A broker throttles a client that exceeds its quota by muting the connection for a while. Produce
requests wait for the throttle to end, as the broker intends. All other requests use another
connection, in particular EndTxn, which consumers are waiting for.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from itertools import chain
from typing import Any

from syncpoint.coordinator.errors import ConfigurationError, TransactionError, one_line
from syncpoint.coordinator.runtime.connecting import CONNECT_SECONDS, Connector
from syncpoint.coordinator.runtime.posix import MAX_IDLE_SECONDS, enable_keepalive
from syncpoint.coordinator.runtime.retry import Backoff
from syncpoint.coordinator.runtime.scheduling import IdleTimeout, bind_clock, get_deadline_timer

from ..config import Address, KafkaConnectionConfig
from . import aiokafka_compat
from .capabilities import MISSING_REQUEST_FIX
from .codec import PRODUCE, frame_request, read_throttle_ms
from .failures import KafkaUnavailable, RequestUnsupported, classify_connect_error
from .requests import KafkaRequest, UnsupportedApiVersion

MAX_CONNECTIONS = 8
"""Per broker."""
MAX_THROTTLED_CONNECTIONS = 8
"""Additional connections allowed per broker when some are throttled."""

INITIAL_BACKOFF = 0.01
MAX_BACKOFF = 0.25

_CLOSE_TIMEOUT = 1.0

SESSION_LIFETIME_FRACTION = 0.75
"""Fraction of the broker's SASL session lifetime after which a connection is retired."""


_SIZE_BYTES = 4
_CORRELATION_ID_LIMIT = 2**31


class BrokerConnectionPool:
    """Sends requests to brokers by address, connecting on demand."""

    def __init__(self, name: str, config: KafkaConnectionConfig) -> None:
        self._name = name
        self._config = config
        self._open: defaultdict[Address, list[BrokerConnection]] = defaultdict(list)
        self._connect_locks: defaultdict[Address, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._connectors: dict[Address, Connector[BrokerConnection]] = {}
        self._retired: list[BrokerConnection] = []
        self._idle_timeout = IdleTimeout()
        self._has_connected = False
        self._closed = False

    async def request(self, address: Address, request: KafkaRequest, seconds: float) -> Any:
        """Send a request, connecting if necessary, and return the response. Safe to cancel.

        Raises:
            KafkaUnavailable: The request could not be sent or its response was lost. It may or may
                not have been applied.
            ConfigurationError: The broker rejects this client or does not support the request.
        """
        deadline = asyncio.get_running_loop().time() + seconds
        has_records = request.codec is PRODUCE
        connection = self.get_nowait(address, has_records=has_records)
        try:
            if connection is None:
                async with asyncio.timeout_at(deadline):
                    connection = await self._acquire(address, has_records=has_records)
            if connection.throttle_seconds > seconds:
                raise self._throttled_error(address, connection)
            return await connection.send(request, deadline)
        except TimeoutError as error:
            if (
                connection is not None
                and not connection.is_throttled
                and max(seconds, connection.silent_seconds) >= self._config.request_timeout
            ):
                connection.abort()  # requests queued behind this one would time out too
            cause = self._config.token_problem if connection is None else ""
            raise KafkaUnavailable(
                f"{self._name}: broker {_format_address(address)} does not answer "
                f"{request.name} within {seconds:g} s" + (cause and f"; {cause}"),
                sent=connection is not None,
            ) from error
        except BrokerConnectionLost as error:
            raise KafkaUnavailable(
                f"{self._name}: the connection to broker {_format_address(address)} was "
                "lost before "
                f"{request.name} was answered: {error}"
            ) from error
        except UnsupportedApiVersion as error:
            raise RequestUnsupported(
                f"participant {self._name!r}: broker {_format_address(address)} lacks {error}. "
                f"Fix: {MISSING_REQUEST_FIX}; `syncpoint check` lists all that are missing"
            ) from error

    @property
    def throttle_reason(self) -> str:
        """Message about a broker that is throttling this client, or "" if none is."""
        reasons = (
            _throttle_message(address, connection)
            for address, connections in self._open.items()
            for connection in connections
            if connection.is_throttled
        )
        return next(reasons, "")

    async def versions(self, address: Address) -> Mapping[int, tuple[int, int]]:
        """Return the broker's (min, max) version for each API key. Raises like `request`."""
        try:
            async with asyncio.timeout(self._config.request_timeout):
                return (await self._acquire(address)).versions
        except TimeoutError as error:
            raise self._handshake_timeout_error(address) from error

    async def close(self) -> None:
        """Close the pool permanently. Pending requests fail with `KafkaUnavailable`."""
        self._closed = True
        connections = [*chain.from_iterable(self._open.values()), *self._retired]
        closing = [connection.abort() for connection in connections]
        self._open.clear()
        self._retired.clear()
        for connector in self._connectors.values():
            connector.reset()
        for lock in list(self._connect_locks.values()):
            async with lock:
                pass  # the task that is connecting closes its own connection
        for connector in self._connectors.values():
            await connector.wait_closed()
        if closing:
            await asyncio.wait(closing, timeout=_CLOSE_TIMEOUT)
        await asyncio.sleep(0)  # let a handshake that just failed finish closing

    def has_late_connection(self, address: Address) -> bool:
        """Return whether a login has succeeded since its request timed out."""
        return address in self._connectors and self._connectors[address].has_connection

    def get_nowait(self, address: Address, *, has_records: bool = False) -> BrokerConnection | None:
        """Return a connection to use now, or None if a new one should be opened first."""
        best = self._least_loaded(address, has_records)
        if best is None or self._should_reuse(address, best, has_records):
            return best
        is_connecting = self._connect_locks[address].locked() and not best.is_throttled
        return best if is_connecting else None

    async def _acquire(self, address: Address, *, has_records: bool = False) -> BrokerConnection:
        available = self.get_nowait(address, has_records=has_records)
        if available is not None:
            return available
        async with self._connect_locks[address]:
            best = self._least_loaded(address, has_records)
            if best is not None and self._should_reuse(address, best, has_records):
                return best
            return await self._connect(address)

    def _least_loaded(self, address: Address, has_records: bool) -> BrokerConnection | None:
        """Return the least loaded usable connection. Produce requests prefer throttled ones."""
        connections = self._open[address]
        while connections:
            best = min(connections, key=_throttled_first if has_records else _throttled_last)
            if best.is_usable:
                return best
            connections.remove(best)
            best.retire()
            self._retired = [
                connection for connection in (*self._retired, best) if connection.is_connected
            ]
        return None

    def _should_reuse(self, address: Address, best: BrokerConnection, has_records: bool) -> bool:
        """Return whether to use `best` instead of opening another connection."""
        count = len(self._open[address])
        if best.is_throttled:
            return has_records or count >= MAX_CONNECTIONS + MAX_THROTTLED_CONNECTIONS
        return not best.in_flight or count >= MAX_CONNECTIONS

    async def _connect(self, address: Address) -> BrokerConnection:
        self._check_open()
        if address not in self._connectors:
            handshake = partial(self._handshake, address)
            self._connectors[address] = Connector(handshake, BrokerConnection.abort)
        is_late = self.has_late_connection(address)
        connection = await self._connectors[address].connect()
        if is_late and not connection.is_usable:
            connection.abort()
            connection = await self._connectors[address].connect()
        try:
            self._check_open()
        except KafkaUnavailable:
            await asyncio.wait([connection.abort()], timeout=_CLOSE_TIMEOUT)
            raise
        self._open[address].append(connection)
        return connection

    def _check_open(self) -> None:
        if self._closed:
            raise KafkaUnavailable(f"{self._name} is closed", sent=False)

    async def _handshake(self, address: Address) -> BrokerConnection:
        try:
            async with asyncio.timeout(max(CONNECT_SECONDS, self._config.request_timeout)):
                raw = await aiokafka_compat.connect(*address, self._config.security)
        except TimeoutError as error:
            raise self._handshake_timeout_error(address) from error
        except Exception as error:  # a SASL mechanism may raise anything
            raise self._connect_error(address, error) from error
        self._has_connected = True
        return BrokerConnection(raw, self._idle_timeout)

    def _connect_error(self, address: Address, error: Exception) -> TransactionError:
        failure = classify_connect_error(error, address[0], has_connected=self._has_connected)
        participant = f"participant {self._name!r}"
        problem = f"broker {_format_address(address)}: {failure.problem}"
        if failure.is_permanent:
            return ConfigurationError(f"{participant} at {problem}. Fix: {failure.fix}")
        hint = f". Fix: if this lasts, {failure.fix}" if failure.fix else ""
        return KafkaUnavailable(f"{participant} cannot reach {problem}{hint}", sent=False)

    def _handshake_timeout_error(self, address: Address) -> KafkaUnavailable:
        return KafkaUnavailable(
            f"participant {self._name!r}: no Kafka broker responds at {_format_address(address)}",
            sent=False,
        )

    def _throttled_error(self, address: Address, connection: BrokerConnection) -> KafkaUnavailable:
        return KafkaUnavailable(
            f"{self._name}: {_throttle_message(address, connection)}", sent=False
        )


class BrokerConnection(asyncio.Protocol):
    """Pipelined broker connection that matches responses to requests by correlation id.

    Takes exclusive ownership of `connection`, which comes from `aiokafka_compat.connect`.

    aiokafka connects and authenticates. Responses are then read here, because aiokafka's stream,
    task and timer for each response cost more CPU time than the response itself.
    """

    def __init__(self, connection: Any, idle_timeout: IdleTimeout | None = None) -> None:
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
        self._idle_timeout = idle_timeout or IdleTimeout()
        self._idle_timeout.note_connect(now)
        self._idle_timer = self._loop.call_later(self._idle_timeout.seconds, self._close_if_idle)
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

    @property
    def silent_seconds(self) -> float:
        """Seconds for which a response has been due and no data has arrived."""
        return self._loop.time() - self._used_at if self.in_flight else 0.0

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
        if not self.in_flight:
            self._used_at = self._loop.time()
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
        self.is_throttled = False
        self._throttle_timer = None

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
        remaining = self._used_at + self._idle_timeout.seconds - self._loop.time()
        if remaining <= 0 and not self._pending:
            self._idle_timeout.note_expiry(self._loop.time())
            self.abort()
        else:
            seconds = self._idle_timeout.seconds if self._pending else remaining
            self._idle_timer = self._loop.call_later(seconds, self._close_if_idle)


class BrokerConnectionLost(Exception):
    """The connection closed before the response arrived."""


class RequestRetryBudget:
    """Allows retries, with exponential backoff, for `seconds` from its creation."""

    __slots__ = ("_backoff", "_clock", "_deadline")

    def __init__(self, seconds: float) -> None:
        self._clock = bind_clock(asyncio.get_running_loop())
        self._deadline = self._clock() + seconds
        self._backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)

    @property
    def remaining(self) -> float:
        """Seconds until the deadline; zero or negative once it has passed."""
        return self._deadline - self._clock()

    async def back_off(self) -> bool:
        """Sleep before a retry, at most until the deadline. Return whether time remains."""
        await asyncio.sleep(min(self._backoff.advance(), max(self.remaining, 0)))
        return self.remaining > 0

    async def run[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat `attempt` while it raises `KafkaUnavailable` and time remains."""
        while True:
            try:
                return await attempt()
            except KafkaUnavailable:
                if not await self.back_off():
                    raise


def _fail_with_timeout(future: asyncio.Future[Any]) -> None:
    _fail_future(future, TimeoutError())


def _fail_future(future: asyncio.Future[Any], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
        future.exception()  # mark it as retrieved: the waiter may just have been cancelled


def _throttled_last(connection: BrokerConnection) -> tuple[bool, int]:
    return connection.is_throttled, connection.in_flight


def _throttled_first(connection: BrokerConnection) -> tuple[bool, int]:
    return not connection.is_throttled, connection.in_flight


def _throttle_message(address: Address, connection: BrokerConnection) -> str:
    return (
        f"broker {_format_address(address)} is throttling this client for "
        f"{connection.throttle_seconds:.0f} "
        "s because it has exceeded its quota: send less, or raise producer_byte_rate or "
        "request_percentage with kafka-configs.sh"
    )


def _format_address(address: Address) -> str:
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
