"""A bounded LIFO pool of server connections, opened on demand.

A waiter gets the next connection that is released or opened, or times out at its own deadline.
Connections that are not clean, or that stay idle too long, are closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from time import monotonic
from typing import cast

import psycopg

from syncpoint.coordinator.engine.gate import Line
from syncpoint.coordinator.runtime.alarm import alarm_of
from syncpoint.participants.postgres.connection import ServerConnection
from syncpoint.participants.postgres.replies import Silence, is_full
from syncpoint.participants.postgres.room import Room

CLOSED = "the pool is closed"
IDLE_SECONDS = 60.0
"""Seconds after which an unused connection is closed."""

IDLE_SECONDS_OF_POOLER = 1.0
IDLE_SECONDS_OF_FULL_POOLER = 0.1
LIFE_SECONDS_OF_POOLER = 2.0
"""A session-mode pooler dedicates a backend to each connection while other clients wait. Behind a
pooler, connections therefore have a short idle timeout and a short lifetime.
"""

LOOK_SECONDS_LEAST = 0.01

Open = Callable[[], Awaitable[ServerConnection]]


class Pool:
    """Pool of at most `size` connections, plus overflow for nested transactions.

    Bound to one event loop. `min_idle` connections are exempt from the idle timeout.
    """

    login_role = b"RESET ROLE"

    def __init__(
        self,
        open_connection: Open,
        size: int,
        idle_seconds: float = IDLE_SECONDS,
        *,
        kept: int = 0,
    ) -> None:
        self.size = size
        self.room = Room(size)
        self.is_lent = False
        """True if the connections go to a pooler that other processes share."""
        self._open_connection = open_connection
        self._given_idle_seconds = idle_seconds
        self._kept = kept
        self._idle: list[ServerConnection] = []
        self._is_watched = False
        self._slots = size
        self._beyond: set[ServerConnection] = set()
        self._line: Line[str] = Line(undo=lambda _: self._give_slot())
        self._hungry: dict[asyncio.Future[ServerConnection], None] = {}
        """Callers that have a slot but no connection, in order; includes those just failed."""
        self._openings: dict[asyncio.Task[None], None] = {}
        """Connection attempts that a waiter may still need; `_tasks` also has cancelled ones."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False

    def lend(self) -> None:
        """Use short timeouts and a slow start, because other processes share the pooler."""
        self.is_lent = True
        self.room.begin_slowly()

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
            self._beyond.add(connection)
            return connection
        await self._take_slot(deadline)
        if self._idle:
            return self._idle.pop()
        try:
            return await self._next(deadline)
        except BaseException:
            self._give_slot()
            raise

    @property
    def has_idle(self) -> bool:
        """True if `acquire_idle` would return a connection."""
        return bool(self._idle) and self._slots > 0 and not self._line.turns

    def acquire_idle(self) -> ServerConnection | None:
        """Return an idle connection or None, without waiting or connecting."""
        if not self.has_idle:
            return None
        self._slots -= 1
        return self._idle.pop()

    def adopt(self, connection: ServerConnection) -> None:
        """Pass a free connection to the first waiter, or add it to the idle list."""
        for waiter in self._waiting():
            del self._hungry[waiter]
            waiter.set_result(connection)
            return
        if self._closed:
            connection.close()
            return
        connection.idle_since = monotonic()
        self._idle.append(connection)
        if not self._is_watched:
            self._watch(self._idle_seconds)

    async def replace(self, dead: ServerConnection) -> ServerConnection:
        """Replace a dead connection, and close the idle ones, which are probably dead too.

        If connecting fails, the caller must still release `dead`.
        """
        dead.close()
        self._close_idle()
        fresh = await self._open_connection()
        if dead in self._beyond:
            self._beyond.remove(dead)
            self._beyond.add(fresh)
        return fresh

    def release(self, connection: ServerConnection) -> None:
        """Return a connection to the pool, or close it if it is not clean.

        If it was found dead, the idle connections are closed too.
        """
        if connection.found_dead:
            self._close_idle()
        if connection in self._beyond:
            self._beyond.remove(connection)
            connection.close()
            return
        if connection.is_clean and not self._is_due(connection):
            self.adopt(connection)
        else:
            connection.close()
        self._give_slot()

    def close(self) -> None:
        """Close idle connections and fail all waiters; other connections close on release."""
        self._closed = True
        self._close_idle()
        self._line.refuse_all(CLOSED)
        for waiter in self._waiting():
            waiter.set_exception(TimeoutError(CLOSED))
        self._stop_openings()

    async def wait_closed(self) -> None:
        """Wait until the connection attempts cancelled by `close` have closed their sockets."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    @property
    def _must_queue(self) -> bool:
        return not self._slots or bool(self._line.turns)

    @property
    def _idle_seconds(self) -> float:
        if not self.is_lent:
            return self._given_idle_seconds
        pooler_timeout = (
            IDLE_SECONDS_OF_FULL_POOLER if self.room.is_silent else IDLE_SECONDS_OF_POOLER
        )
        return min(pooler_timeout, self._given_idle_seconds)

    def _is_due(self, connection: ServerConnection) -> bool:
        return self.is_lent and monotonic() - connection.born > LIFE_SECONDS_OF_POOLER

    # Waiting for a connection.

    async def _next(self, deadline: float) -> ServerConnection:
        """Return the next connection that is released or opened."""
        waiter: asyncio.Future[ServerConnection] = asyncio.get_running_loop().create_future()
        self._hungry[waiter] = None
        self._open_enough()
        try:
            async with asyncio.timeout_at(deadline):
                return await waiter
        except BaseException:
            if waiter.done() and not waiter.cancelled() and waiter.exception() is None:
                self.adopt(waiter.result())  # it arrived just as the wait ended
            if not self.is_lent:
                self._stop_openings()
            raise
        finally:
            self._hungry.pop(waiter, None)

    def _open_enough(self) -> None:
        """Start one connection attempt per waiter; each result goes to the first waiter."""
        while len(self._openings) < len(self._waiting()):
            opening = asyncio.get_running_loop().create_task(self._open())
            self._openings[opening] = None
            self._tasks.add(opening)
            opening.add_done_callback(self._ended)

    def _ended(self, opening: asyncio.Task[None]) -> None:
        self._tasks.discard(opening)
        self._openings.pop(opening, None)

    def _stop_openings(self) -> None:
        """Cancel the connection attempts that no waiter needs, oldest first.

        Attempts started during an outage may hang for long, so the next waiter starts a new one.
        """
        unneeded = max(len(self._openings) - len(self._waiting()), 0)
        for opening in list(self._openings)[:unneeded]:
            del self._openings[opening]
            opening.cancel()

    async def _open(self) -> None:
        expecting = self.room.expecting(self._connected) if self.is_lent else nullcontext()
        opened: ServerConnection | Exception
        try:
            with expecting:
                opened = await self._open_connection()
        except Exception as error:
            opened = error
        self._openings.pop(cast("asyncio.Task[None]", asyncio.current_task()), None)
        if not isinstance(opened, Exception):
            self.adopt(opened)
        elif self.is_lent and isinstance(opened, Silence):
            self._open_enough()  # the pooler had no backend yet
        else:
            if isinstance(opened, psycopg.OperationalError) and is_full(str(opened)):
                self.room.refused(self._connected())
            waiting = self._waiting()
            if len(self._openings) < len(waiting):
                waiting[-1].set_exception(opened)

    def _waiting(self) -> list[asyncio.Future[ServerConnection]]:
        return [waiter for waiter in self._hungry if not waiter.done()]

    def _connected(self) -> int:
        return self.size - self._slots - len(self._hungry) + len(self._idle)

    # Idle connections.

    def _watch(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        alarm_of(loop).set(self, loop.time() + seconds, self._close_unneeded)
        self._is_watched = True

    def _close_unneeded(self) -> None:
        self._is_watched = False
        now = monotonic()
        while self._has_spare and now - self._idle[0].idle_since >= self._idle_seconds:
            self._idle.pop(0).close()
        if self._has_spare:
            remaining = self._idle[0].idle_since + self._idle_seconds - now
            self._watch(max(remaining, LOOK_SECONDS_LEAST))

    @property
    def _has_spare(self) -> bool:
        return len(self._idle) > self._kept

    def _close_idle(self) -> None:
        while self._idle:
            self._idle.pop().close()

    # Slots.

    async def _take_slot(self, deadline: float) -> None:
        if self._closed:
            raise TimeoutError(CLOSED)
        if self._must_queue:
            await self._line.wait("a slot", deadline, lambda: "no connection came free")
        else:
            self._slots -= 1

    def _give_slot(self) -> None:
        if not self._line.turns or self._line.serve() is None:
            self._slots += 1
