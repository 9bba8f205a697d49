"""A bounded LIFO pool of server connections, opened on demand.

A waiter gets the next connection that is released or opened, or times out at its own deadline.
Connections that are not clean, or that stay idle too long, are closed.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, nullcontext
from math import inf
from time import monotonic
from typing import Any, cast

import psycopg

from syncpoint.coordinator.engine.limiter import WaitQueue
from syncpoint.coordinator.runtime.connecting import Connector
from syncpoint.coordinator.runtime.scheduling import SHORT_IDLE_TIMEOUT, get_deadline_timer

from ..sql.responses import DatabaseUnavailable, ServerUnresponsive, is_connection_limit
from ..sql.statements import LABEL
from .capacity import ConnectionCapacity
from .server_connection import ServerConnection

CLOSED = "the pool is closed"


class _DefaultTimeout(float):
    """The default of `idle_timeout`, which is distinguishable from an explicit 60."""


DEFAULT_IDLE_TIMEOUT: float = _DefaultTimeout(60.0)
"""Seconds after which an unused connection is closed."""

POOLER_IDLE_TIMEOUT = 1.0
FULL_POOLER_IDLE_TIMEOUT = 0.1
POOLER_MAX_LIFETIME = 2.0
"""A session-mode pooler dedicates a backend to each connection while other clients wait. Behind a
pooler, connections therefore have a short idle timeout and a short lifetime. A proxy that pools
nothing can look the same, so behind one of those a longer, explicit `idle_timeout` disables both.
"""

MIN_IDLE_CHECK_INTERVAL = 0.01

OpenConnection = Callable[[], Coroutine[Any, Any, ServerConnection]]


class PostgresPool:
    """Pool of at most `size` connections, plus overflow for nested transactions.

    Bound to one event loop. `min_idle` connections are exempt from the idle timeout. A connection
    that is older than `max_lifetime` seconds is closed instead of reused.
    """

    login_role = b"RESET ROLE"
    defers_begin = True

    def __init__(
        self,
        open_connection: OpenConnection,
        size: int,
        idle_seconds: float = DEFAULT_IDLE_TIMEOUT,
        *,
        min_idle: int = 0,
        max_lifetime: float | None = None,
    ) -> None:
        self.size = size
        self.capacity = ConnectionCapacity(size)
        self.is_behind_pooler = False
        """True if the connections go to a pooler that other processes share."""
        self.expects_traffic = True
        """False until the participant's first branch. Unused connections then close sooner."""
        self._open_connection = open_connection
        self._connector = Connector(open_connection, lambda connection: connection.close())
        self._configured_idle_seconds = idle_seconds
        self._releases_early = False
        self._min_idle = min_idle
        self._max_lifetime = inf if max_lifetime is None else max_lifetime
        self._max_age_at_release = self._max_lifetime
        self._idle: list[ServerConnection] = []
        self._has_idle_timer = False
        self._free_slots = size
        self._overflow: set[ServerConnection] = set()
        self._slot_queue: WaitQueue[str] = WaitQueue(undo=lambda _: self._release_slot())
        self._connection_waiters: dict[asyncio.Future[ServerConnection], None] = {}
        """Callers that have a slot but no connection, in order; includes those just failed."""
        self._openings: dict[asyncio.Task[None], None] = {}
        """Connection attempts that a waiter may still need; `_tasks` also has cancelled ones."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False

    def enable_pooler_mode(self, *, releases_early: bool = True) -> None:
        """Start slowly, because other processes share the pooler.

        With `releases_early`, also shorten the idle timeout and the lifetime of connections.
        """
        self.is_behind_pooler = True
        self._releases_early = releases_early
        if releases_early:
            self._max_age_at_release = min(self._max_lifetime, POOLER_MAX_LIFETIME)
        self.capacity.start_slowly()

    async def acquire(self, deadline: float, *, nested: bool = False) -> ServerConnection:
        """Return an idle connection, which may turn out to be dead, or a new one.

        A `nested` request never waits for other holders, who may be waiting for its caller. If the
        pool is full it gets an overflow connection, which is closed on release. Connection errors
        propagate.

        Raises:
            TimeoutError: No connection was free by the loop time `deadline`.
        """
        if nested and self._must_queue and not self._closed:
            async with asyncio.timeout_at(deadline):
                connection = await self._open_connection()
            self._overflow.add(connection)
            return connection
        await self._acquire_slot(deadline)
        self._close_outlived()
        if self._idle:
            return self._idle.pop()
        try:
            return await self._wait_for_connection(deadline)
        except BaseException:
            self._release_slot()
            raise

    @asynccontextmanager
    async def reserve_slot(self, deadline: float) -> AsyncIterator[None]:
        """Make room within the pool's size for a connection that the caller opens and closes."""
        await self._acquire_slot(deadline)
        try:
            async with asyncio.timeout_at(deadline):
                while self._count_unassigned() > self._free_slots:
                    if self._idle:
                        self._idle.pop().close()
                    else:
                        await asyncio.wait(self._openings, return_when=asyncio.FIRST_COMPLETED)
            yield
        finally:
            self._release_slot()

    @property
    def has_idle(self) -> bool:
        """True if `acquire_idle` would return a connection."""
        return bool(self._idle) and self._free_slots > 0 and not self._slot_queue.waiters

    @property
    def has_connection(self) -> bool:
        """True if a connection is idle or in use."""
        return self._count_connected() > 0

    @property
    def is_exhausted(self) -> bool:
        """True if `size` connections are in use. Those that are still being opened do not count."""
        return not self._free_slots and not self._connection_waiters

    def acquire_idle(self, *, check_age: bool = False) -> ServerConnection | None:
        """Return an idle connection or None, without waiting or connecting.

        Without `check_age`, the connection may have exceeded `max_lifetime` while it was idle.
        """
        if check_age and self._max_lifetime != inf:
            self._close_outlived()
        if not self._idle or not self._free_slots or self._slot_queue.waiters:
            return None
        self._free_slots -= 1
        return self._idle.pop()

    def adopt(self, connection: ServerConnection) -> None:
        """Pass a free connection to the first waiter, or add it to the idle list."""
        for waiter in self._connection_waiters:
            if not waiter.done():
                del self._connection_waiters[waiter]
                waiter.set_result(connection)
                return
        if self._closed:
            connection.close()
            return
        connection.idle_since = monotonic()
        self._idle.append(connection)
        if not self._has_idle_timer:
            self._schedule_idle_check(self._idle_seconds)

    async def replace(self, dead: ServerConnection) -> ServerConnection:
        """Replace a dead connection, and close the idle ones, which are probably dead too.

        If connecting fails, the caller must still release `dead`.
        """
        dead.close()
        self._close_idle()
        fresh = await self._open_connection()
        if dead in self._overflow:
            self._overflow.remove(dead)
            self._overflow.add(fresh)
        return fresh

    def release(self, connection: ServerConnection) -> None:
        """Return a connection to the pool, or close it if it is not clean.

        If it was found dead, the idle connections are closed too.
        """
        if connection.found_dead:
            self._close_idle()
        if connection in self._overflow:
            self._overflow.remove(connection)
            connection.close()
            return
        if connection.is_clean and monotonic() - connection.opened_at < self._max_age_at_release:
            self.adopt(connection)
        else:
            connection.close()
        self._release_slot()

    def close(self) -> None:
        """Close idle connections and fail all waiters; other connections close on release."""
        self._closed = True
        self._connector.reset()
        self._close_idle()
        self._slot_queue.reject_all(CLOSED)
        for waiter in self._pending_waiters():
            waiter.set_exception(TimeoutError(CLOSED))
        self._stop_openings()

    async def wait_closed(self) -> None:
        """Wait until the connection attempts cancelled by `close` have closed their sockets."""
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self._connector.wait_closed()

    @property
    def _must_queue(self) -> bool:
        return not self._free_slots or bool(self._slot_queue.waiters)

    @property
    def _idle_seconds(self) -> float:
        if not self._releases_early:
            limit = inf if self.expects_traffic else SHORT_IDLE_TIMEOUT
            return min(limit, self._configured_idle_seconds)
        pooler_timeout = (
            FULL_POOLER_IDLE_TIMEOUT if self.capacity.is_pooler_exhausted else POOLER_IDLE_TIMEOUT
        )
        return min(pooler_timeout, self._configured_idle_seconds)

    def _close_outlived(self) -> None:
        """Close idle connections until the next one to be used is younger than `max_lifetime`."""
        while self._idle and monotonic() - self._idle[-1].opened_at >= self._max_lifetime:
            self._idle.pop().close()

    # Waiting for a connection.

    async def _wait_for_connection(self, deadline: float) -> ServerConnection:
        """Return the next connection that is released or opened."""
        waiter: asyncio.Future[ServerConnection] = asyncio.get_running_loop().create_future()
        self._connection_waiters[waiter] = None
        self._start_openings()
        try:
            async with asyncio.timeout_at(deadline):
                return await waiter
        except BaseException:
            if waiter.done() and not waiter.cancelled() and waiter.exception() is None:
                self.adopt(waiter.result())  # it arrived just as the wait ended
            if not self.is_behind_pooler:
                self._stop_openings()
            raise
        finally:
            self._connection_waiters.pop(waiter, None)

    def _start_openings(self) -> None:
        """Start one connection attempt per waiter; each result goes to the first waiter."""
        while len(self._openings) < len(self._pending_waiters()):
            opening = asyncio.get_running_loop().create_task(self._open())
            self._openings[opening] = None
            self._tasks.add(opening)
            opening.add_done_callback(self._on_opening_done)

    def _on_opening_done(self, opening: asyncio.Task[None]) -> None:
        self._tasks.discard(opening)
        self._openings.pop(opening, None)

    def _stop_openings(self) -> None:
        """Cancel the connection attempts that no waiter needs, oldest first.

        Attempts started during an outage may hang for long, so the next waiter starts a new one.
        The connector lets one continue, in case the login is merely slow.
        """
        unneeded = max(len(self._openings) - len(self._pending_waiters()), 0)
        for opening in list(self._openings)[:unneeded]:
            del self._openings[opening]
            opening.cancel()

    async def _open(self) -> None:
        expecting = (
            self.capacity.detect_exhaustion(self._count_connected)
            if self.is_behind_pooler
            else nullcontext()
        )
        opened: ServerConnection | Exception
        try:
            with expecting:
                opened = await self._connector.connect()
        except Exception as error:
            opened = error
        self._openings.pop(cast("asyncio.Task[None]", asyncio.current_task()), None)
        if not isinstance(opened, Exception):
            self.adopt(opened)
        elif self.is_behind_pooler and isinstance(opened, ServerUnresponsive):
            self._start_openings()  # the pooler had no backend yet
        else:
            if isinstance(opened, psycopg.OperationalError) and is_connection_limit(str(opened)):
                self.capacity.record_rejection(self._count_connected())
            waiting = self._pending_waiters()
            if len(self._openings) < len(waiting):
                waiting[-1].set_exception(opened)

    def _pending_waiters(self) -> list[asyncio.Future[ServerConnection]]:
        return [waiter for waiter in self._connection_waiters if not waiter.done()]

    def _count_unassigned(self) -> int:
        """Count idle connections, and attempts whose waiter has received another connection."""
        return len(self._idle) + len(self._openings) - len(self._pending_waiters())

    def _count_connected(self) -> int:
        return self.size - self._free_slots - len(self._connection_waiters) + len(self._idle)

    # Idle connections.

    def _schedule_idle_check(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        get_deadline_timer(loop).set(self, loop.time() + seconds, self._close_expired_idle)
        self._has_idle_timer = True

    def _close_expired_idle(self) -> None:
        self._has_idle_timer = False
        now = monotonic()
        while self._has_spare and now - self._idle[0].idle_since >= self._idle_seconds:
            self._idle.pop(0).close()
        if self._has_spare:
            remaining = self._idle[0].idle_since + self._idle_seconds - now
            self._schedule_idle_check(max(remaining, MIN_IDLE_CHECK_INTERVAL))

    @property
    def _has_spare(self) -> bool:
        return len(self._idle) > self._min_idle

    def _close_idle(self) -> None:
        while self._idle:
            self._idle.pop().close()

    # Slots.

    async def _acquire_slot(self, deadline: float) -> None:
        if self._closed:
            raise TimeoutError(CLOSED)
        if self._must_queue:
            await self._slot_queue.wait("a slot", deadline, lambda: "no connection came free")
        else:
            self._free_slots -= 1

    def _release_slot(self) -> None:
        if not self._slot_queue.waiters or self._slot_queue.wake_next() is None:
            self._free_slots += 1


POLL_SECONDS = 0.05
POLLS = 10


class BackendLimit:
    """Opens the connections of one pool, unless abandoned backends have taken their place.

    A backend that waits for a lock, the disk or a synchronous standby does not notice that its
    client has closed the socket. Without this limit every timeout would occupy one more server
    connection.
    """

    def __init__(
        self, name: str, size: int, connect: Callable[[], Awaitable[ServerConnection]]
    ) -> None:
        self._name = name
        self._size = size
        self._connect = connect
        self._open: set[ServerConnection] = set()
        self._opening = 0
        self._abandoned: set[str] = set()
        """For each abandoned backend, an SQL condition on `pg_stat_activity`."""
        self._check_lock = asyncio.Lock()

    async def connect(self) -> ServerConnection:
        """Open a connection.

        Raises:
            DatabaseUnavailable: Open connections and abandoned backends already fill the pool.
        """
        if self._has_capacity(self._opening):
            return await self._connect_and_check()
        async with self._check_lock:  # the check needs a backend: exceed the size by one at most
            return await self._connect_and_check()

    def track(self, connection: ServerConnection) -> None:
        """Count a connection until it is closed, and its backend until that has stopped."""
        server_info = connection.server_info
        if connection.is_pooled:
            tag = f"/* syncpoint {secrets.token_hex(6)} */ "
            connection.tag = tag.encode()
            condition = f"starts_with(query, '{tag}')"
        else:
            backend_start = "(extract(epoch FROM backend_start) * 1000000)::bigint"
            condition = (
                f"pid = {server_info.process_id:d} AND {backend_start} = "
                f"{server_info.backend_start_us:d}"
            )

        def closed(may_be_running: bool) -> None:
            self._open.discard(connection)
            if may_be_running:
                self._abandoned.add(condition)

        self._open.add(connection)
        connection.on_close = closed

    def _has_capacity(self, opening: int = 0) -> bool:
        return not self._abandoned or len(self._abandoned) + len(self._open) + opening < self._size

    async def _connect_and_check(self) -> ServerConnection:
        self._opening += 1
        try:
            connection = await self._connect()
            try:
                await self._wait_for_capacity(connection)
            except BaseException:
                connection.close()
                raise
        finally:
            self._opening -= 1
        self.track(connection)
        return connection

    async def _wait_for_capacity(self, connection: ServerConnection) -> None:
        for _ in range(POLLS):
            if conditions := list(self._abandoned):
                reply = await connection.execute(_list_running(conditions))
                if not reply.connected:
                    raise DatabaseUnavailable(f"{self._name} was lost: {reply}")
                # An error means that the role may not look, and must not keep the pool empty.
                running = {conditions[int(row[0] or 0)] for row in reply.rows}
                self._abandoned -= set(conditions) - running
            if self._has_capacity():
                return
            await asyncio.sleep(POLL_SECONDS)
        raise DatabaseUnavailable(
            f"{self._name} is still running {len(self._abandoned)} statements that timed out, and "
            "they count against the connection limit: they may wait for its synchronous standby or "
            "its disk; see wait_event in pg_stat_activity"
        )


def _list_running(conditions: Sequence[str]) -> bytes:
    """Build a query for the indexes of the conditions whose backends are still active.

    It terminates those that wait for a lock or only confirm replication. Ending any other wait for
    a standby would make a commit visible before it is replicated.
    """
    index = " ".join(f"WHEN {condition} THEN {i}" for i, condition in enumerate(conditions))
    return (
        f"SELECT number, CASE WHEN wait_event_type = 'Lock' OR strpos(query, '{LABEL}') > 0 "
        f"THEN pg_terminate_backend(pid) END FROM (SELECT *, CASE {index} END AS number "
        "FROM pg_catalog.pg_stat_activity WHERE state = 'active' AND pid <> pg_backend_pid()) "
        "AS backends WHERE number IS NOT NULL"
    ).encode()
