"""Tell a polling job in another process that it has work, through a log that can notify.

A wake-up is only a hint: it follows the commit, may be lost, and at most starts a poll early. It is
never sent in an application's transaction, because PostgreSQL cannot prepare one that has notified,
and commits those one at a time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from contextvars import Context
from math import inf
from typing import Protocol, runtime_checkable

from ..members.cluster import LOG_ACCESS_ERRORS
from ..runtime.retry import Backoff
from ..runtime.scheduling import bind_clock, run_background_job

QUIET_SECONDS = 0.1
"""Work that follows other work within this time is not announced, since a busy job polls often.

Each notification wakes every listening backend of the database, so heavy traffic must send few.
"""
SEND_INTERVAL = 0.01
SEND_ATTEMPTS = 5
SEND_FAILURE_PAUSE = 5.0
MAX_UNSENT = 100
MAX_ANNOUNCED_CHANNELS = 1000
INITIAL_LISTEN_BACKOFF = 1.0
MAX_LISTEN_BACKOFF = 120.0

Listener = Callable[[str], None]


@runtime_checkable
class NotifyingLog(Protocol):
    """A log that passes messages, each a channel and a short text, to its current listeners."""

    async def try_notify(self, messages: Collection[tuple[str, str]]) -> bool:
        """Send the messages on an idle connection, or return False if there is none."""

    async def listen(self, channels: Collection[str], deliver: Callable[[str, str], None]) -> None:
        """Deliver messages on one more connection. Return if that is or becomes unsuitable."""


class Wakeups:
    """The listeners of one engine, and its unsent wake-ups. Use it on the engine's loop.

    Args:
        log: The decision log. Nothing is sent or received unless it is a `NotifyingLog`.
        spawn: Runs a coroutine until the engine stops.
    """

    def __init__(
        self, log: object, spawn: Callable[[Coroutine[object, None, None]], asyncio.Task[None]]
    ) -> None:
        self._log = log if isinstance(log, NotifyingLog) else None
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self._clock = bind_clock(self._loop)
        self._listeners: dict[str, set[Listener]] = {}
        self._listening: asyncio.Task[None] | None = None
        self._listen_at = -inf
        self._announced_at: dict[str, float] = {}
        self._unsent: set[tuple[str, str]] = set()
        self._is_sending = False

    def subscribe(self, channel: str, listener: Listener) -> None:
        """Call `listener` with the text of each wake-up. Idempotent."""
        if channel not in self._listeners:
            self._listeners[channel] = set()
            self._restart_listening()
        self._listeners[channel].add(listener)

    def unsubscribe(self, channel: str, listener: Listener) -> None:
        """Undo `subscribe`, if it was called. The connection closes with the last listener."""
        if listener in (listeners := self._listeners.get(channel, set())):
            listeners.remove(listener)
            if not listeners:
                del self._listeners[channel]
                self._restart_listening()

    def announce(self, channel: str, text: str = "") -> None:
        """Wake the listeners in all processes, after a quiet time. Any thread may call it."""
        if self._log is None:
            return
        now = self._clock()
        is_first = now >= self._announced_at.get(channel, -inf) + QUIET_SECONDS
        if is_first and len(self._announced_at) >= MAX_ANNOUNCED_CHANNELS:
            self._announced_at.clear()
        self._announced_at[channel] = now
        if is_first:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._send, channel, text, context=Context())

    def _send(self, channel: str, text: str) -> None:
        if self._log is not None and len(self._unsent) < MAX_UNSENT:
            self._unsent.add((channel, text))
            if not self._is_sending:
                self._is_sending = True
                Context().run(self._spawn, self._send_unsent(self._log))

    async def _send_unsent(self, log: NotifyingLog) -> None:
        try:
            while self._unsent:
                messages, self._unsent = self._unsent, set()
                for _ in range(SEND_ATTEMPTS):
                    is_sent = await log.try_notify(messages)
                    await asyncio.sleep(SEND_INTERVAL)
                    if is_sent:
                        break
        except LOG_ACCESS_ERRORS:  # heartbeats report an outage
            await asyncio.sleep(SEND_FAILURE_PAUSE)
            self._unsent.clear()
        finally:
            self._is_sending = False

    def _restart_listening(self) -> None:
        if self._listening is not None:
            self._listening.cancel()
            self._listening = None
        if self._log is not None and self._listeners:
            self._listening = Context().run(self._spawn, self._listen(self._log))

    async def _listen(self, log: NotifyingLog) -> None:
        backoff = Backoff(INITIAL_LISTEN_BACKOFF, MAX_LISTEN_BACKOFF)
        started_at = self._clock()

        async def listen() -> None:
            nonlocal started_at
            await asyncio.sleep(max(self._listen_at - self._clock(), 0))
            started_at = self._clock()
            with suppress(*LOG_ACCESS_ERRORS):  # the polls find the work
                await log.listen(list(self._listeners), self._deliver)

        async def postpone() -> None:
            if self._clock() - started_at > MAX_LISTEN_BACKOFF:
                backoff.reset()
            self._listen_at = self._clock() + backoff.advance()

        await run_background_job("wakeups", listen, postpone, immediately=True)

    def _deliver(self, channel: str, text: str) -> None:
        for listener in list(self._listeners.get(channel, ())):
            listener(text)
