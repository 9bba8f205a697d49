"""A bounded pool of HTTP connections that loses none when a request is cancelled.

httpcore's pool (1.0.9) frees a slot only when its connection is idle or closed. A cancelled request
can leave a connection in another state permanently:

- CONNECTING, if the pool has assigned it and the request has not yet resumed. A pool timeout has
  the same effect.
- NEW, between connecting and sending.
- ACTIVE, while the response is being closed. httpcore's shield does not stop `Task.cancel`.

It also compares each queued request with each connection whenever a request starts or ends.

Requests therefore wait here. Each "connection" of this pool is an httpcore pool or httpx transport
that serves one request at a time, reconnects when necessary, and is closed after any exception.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from contextlib import AsyncExitStack
from typing import Protocol

import anyio  # like httpx, a transport must not be bound to one event loop

# The defaults of httpx.
MAX_CONNECTIONS = 100
MAX_IDLE_CONNECTIONS = 20


class ClosableConnection(Protocol):
    """The part of a connection that the pool uses."""

    async def aclose(self) -> None: ...


class HTTPConnectionPool[Connection: ClosableConnection]:
    """FIFO pool of up to `MAX_CONNECTIONS` connections, each of which serves one origin."""

    def __init__(self, create: Callable[[], Connection], keepalive: float) -> None:
        self._create = create
        self._keepalive = keepalive
        self.slots_in_use = 0
        """The number of admitted requests. Others wait only while it is at the limit."""
        self._waiters: OrderedDict[anyio.Event, None] = OrderedDict()
        self._origins: dict[Connection, Hashable] = {}
        """The origin of each connection, whether idle or in use."""
        self._idle: dict[Connection, float] = {}
        """The expiry time of each idle connection, earliest first."""

    async def acquire(self, origin: Hashable, timeout: float | None) -> Connection:
        """Return a connection, which the caller must pass to either `release` or `discard`.

        Raises:
            TimeoutError: All connections stayed in use for `timeout` seconds.
        """
        await self._acquire_slot(timeout)
        try:
            for connection in reversed(self._idle):
                if self._origins[connection] == origin:
                    del self._idle[connection]
                    return connection
            while len(self._origins) >= MAX_CONNECTIONS:
                await self._close(next(iter(self._idle)))
            connection = self._create()
        except BaseException:
            self._release_slot()
            raise
        self._origins[connection] = origin
        return connection

    async def release(self, connection: Connection) -> None:
        """Keep a connection for reuse, and close the expired and surplus ones."""
        now = time.monotonic()
        if connection in self._origins:  # unless `aclose` has closed it
            self._idle[connection] = now + self._keepalive
        self._release_slot()
        while self._idle:
            oldest, expires_at = next(iter(self._idle.items()))
            if expires_at > now and len(self._idle) <= MAX_IDLE_CONNECTIONS:
                break
            await self._close(oldest)

    async def discard(self, connection: Connection) -> None:
        """Close a connection whose request failed or was cancelled."""
        try:
            await self._close(connection)
        finally:
            self._release_slot()

    async def aclose(self) -> None:
        """Close all connections, including those in use. The pool remains usable."""
        async with AsyncExitStack() as stack:
            for connection in self._origins:
                stack.push_async_callback(connection.aclose)
            self._origins.clear()
            self._idle.clear()

    async def _close(self, connection: Connection) -> None:
        self._origins.pop(connection, None)
        self._idle.pop(connection, None)
        await connection.aclose()  # starts closing the socket before it can be cancelled

    async def _acquire_slot(self, timeout: float | None) -> None:
        if self.slots_in_use < MAX_CONNECTIONS:
            self.slots_in_use += 1
            return
        admitted = anyio.Event()
        self._waiters[admitted] = None
        try:
            with anyio.move_on_after(timeout):
                await admitted.wait()
                return
            raise TimeoutError(describe_pool_timeout(timeout))
        except BaseException:
            if admitted.is_set():
                self._release_slot()
            else:
                del self._waiters[admitted]
            raise

    def _release_slot(self) -> None:
        if self._waiters:
            admitted, _ = self._waiters.popitem(last=False)
            admitted.set()
        else:
            self.slots_in_use -= 1


def describe_pool_timeout(timeout: float | None) -> str:
    """Return the error message for a request that got no connection."""
    return f"timed out after {timeout} s waiting for one of {MAX_CONNECTIONS} HTTP connections"
