"""A bounded pool of server sessions, for both synchronous and asynchronous drivers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from contextvars import Context
from functools import partial
from typing import Any

from syncpoint.adapter import _Connector

from .drivers import BlockingServerSession, ServerSession
from .errors import DatabaseUnavailable, ReadOnlyServer

IDLE_SECONDS = 60.0


class SessionPool:
    """Keeps at most `size` sessions, which `connect(blocking)` opens. Unused ones expire."""

    def __init__(
        self,
        size: int,
        connect: Callable[[bool], Coroutine[Any, Any, ServerSession]],
        on_read_only: Callable[[], None],
    ) -> None:
        self.size = size
        self.in_use = 0
        self._connectors = {
            blocking: _Connector(partial(connect, blocking), lambda session: session.close())
            for blocking in (False, True)
        }
        self._on_read_only = on_read_only
        self._slots = asyncio.Semaphore(size)
        self._idle: list[ServerSession] = []
        self.idle_seconds = IDLE_SECONDS
        self._loop = asyncio.get_running_loop()
        self._released_at: dict[ServerSession, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    async def acquire[T](
        self, first_use: Callable[[ServerSession], Awaitable[T]], *, blocking: bool = False
    ) -> tuple[ServerSession, T]:
        """Wait for a session, and return it with the result of `first_use`.

        An idle session may be dead or on a demoted server. `first_use` is then repeated on another.
        """
        while True:
            await self._slots.acquire()
            self.in_use += 1
            session = idle = self._take_idle(blocking)
            try:
                session = session or await self._connectors[blocking].connect()
                return session, await first_use(session)
            except BaseException as error:
                self.release(session)
                if isinstance(error, ReadOnlyServer):
                    self._on_read_only()
                if idle is None or not isinstance(error, DatabaseUnavailable):
                    raise

    @asynccontextmanager
    async def reserve_slot(self) -> AsyncIterator[None]:
        """Make room within the pool's size for a session that the caller opens and closes."""
        await self._slots.acquire()
        self.in_use += 1
        try:
            self._make_room()
            yield
        finally:
            self.release(None)

    @property
    def has_idle(self) -> bool:
        """True if an unused session is open."""
        return bool(self._idle)

    def _take_idle(self, blocking: bool) -> ServerSession | None:
        for session in reversed(self._idle):
            if isinstance(session, BlockingServerSession) == blocking:
                self._idle.remove(session)
                return session
        self._make_room()  # the idle sessions are all of the other kind
        return None

    def _make_room(self) -> None:
        if self.in_use + len(self._idle) > self.size:
            self._idle.pop(0).close()

    def release(self, session: ServerSession | None) -> None:
        """Free a slot, and keep its session unless it is closed."""
        self.in_use -= 1
        self._slots.release()
        if session is None:
            return
        if self._is_closed:
            session.close()
        elif not session.is_closed:
            self._idle.append(session)
            self._released_at[session] = self._loop.time()
            if self._timer is None:
                self._close_expired()

    def _close_expired(self) -> None:
        expired_at = self._loop.time() - self.idle_seconds
        self._timer = None
        while self._idle and self._released_at[self._idle[0]] <= expired_at:
            self._idle.pop(0).close()
        self._released_at = {session: self._released_at[session] for session in self._idle}
        if self._idle:
            delay = self._released_at[self._idle[0]] - expired_at
            self._timer = self._loop.call_later(delay, self._close_expired, context=Context())

    def close(self) -> None:
        """Close the idle sessions now, and the others when they are released."""
        self._is_closed = True
        self.clear()

    def clear(self) -> None:
        """Close the idle sessions."""
        for connector in self._connectors.values():
            connector.reset()
        while self._idle:
            self._idle.pop().close()
