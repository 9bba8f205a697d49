"""Connection attempts that outlast the request that started them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from .scheduling import RECANCEL_SECONDS, get_deadline_timer, stop_tasks

CONNECT_SECONDS = 15.0
"""The time for resolving a name, connecting and logging in, whatever a request's timeout is."""
UNCLAIMED_SECONDS = 30.0
"""How long a connection that came too late for its request is kept for the next one."""


class Connector[Connection]:
    """Opens connections for requests whose timeout may be shorter than a login.

    If each attempt ended with its request, a slow login would never finish. If requests only waited
    for one long attempt, a lost packet would delay them long after the server is back. So every
    request makes an attempt, one abandoned attempt continues, and the first connection wins.

    Args:
        connect: Opens a connection. It must have a timeout of its own.
        disconnect: Closes a connection that no request has taken.
    """

    def __init__(
        self,
        connect: Callable[[], Coroutine[Any, Any, Connection]],
        disconnect: Callable[[Connection], object],
    ) -> None:
        self._connect = connect
        self._disconnect = disconnect
        self._abandoned: asyncio.Task[Connection] | None = None
        self._attempts: set[asyncio.Task[Connection]] = set()
        self._resets = 0

    @property
    def has_connection(self) -> bool:
        """True if `connect` would return without waiting."""
        attempt = self._abandoned
        return attempt is not None and attempt.done() and _has_connected(attempt)

    async def connect(self, seconds: float | None = None) -> Connection:
        """Return a new connection. Raises an attempt's error, or `TimeoutError` after `seconds`."""
        if (connection := self._take_abandoned()) is not None:
            return connection
        resets = self._resets
        earlier = self._abandoned
        attempt = asyncio.create_task(self._connect())
        self._attempts.add(attempt)
        attempt.add_done_callback(self._attempts.discard)
        try:
            async with asyncio.timeout(seconds):
                if earlier is not None:
                    await asyncio.wait((attempt, earlier), return_when=asyncio.FIRST_COMPLETED)
                    if (connection := self._take_abandoned()) is not None:
                        self._discard(attempt)
                        return connection
                await asyncio.wait((attempt,))
        except (TimeoutError, asyncio.CancelledError) as error:
            if self._abandoned is None and resets == self._resets:
                self._abandoned = attempt
                attempt.add_done_callback(self._keep_result)
            else:
                self._discard(attempt)
            if isinstance(error, TimeoutError) and earlier and (cause := _get_error(earlier)):
                raise cause from cause.__cause__  # such as a password that was rejected slowly
            raise
        connection = attempt.result()
        self._discard_abandoned()
        return connection

    def reset(self) -> None:
        """End the abandoned attempt, and let the running ones end with their requests."""
        self._resets += 1
        self._discard_abandoned()

    async def wait_closed(self) -> None:
        """Wait, after `reset`, until the attempts have released their sockets."""
        await stop_tasks(self._attempts, grace=RECANCEL_SECONDS)

    def _take_abandoned(self) -> Connection | None:
        attempt = self._abandoned
        if attempt is None or not attempt.done():
            return None
        self._abandoned = None
        get_deadline_timer(attempt.get_loop()).clear(self)
        return attempt.result() if _has_connected(attempt) else None

    def _keep_result(self, attempt: asyncio.Task[Connection]) -> None:
        if attempt is not self._abandoned:
            return
        if _has_connected(attempt):
            loop = attempt.get_loop()
            expires_at = loop.time() + UNCLAIMED_SECONDS
            get_deadline_timer(loop).set(self, expires_at, self._discard_abandoned)
        else:
            self._abandoned = None

    def _discard_abandoned(self) -> None:
        attempt = self._abandoned
        self._abandoned = None
        if attempt is not None and not attempt.get_loop().is_closed():
            get_deadline_timer(attempt.get_loop()).clear(self)
            self._discard(attempt)

    def _discard(self, attempt: asyncio.Task[Connection]) -> None:
        if attempt.cancel():
            attempt.add_done_callback(self._discard)  # a driver can lose the cancellation
        elif _has_connected(attempt):
            self._disconnect(attempt.result())


def _get_error(attempt: asyncio.Task[Any]) -> BaseException | None:
    return attempt.exception() if attempt.done() and not attempt.cancelled() else None


def _has_connected(attempt: asyncio.Task[Any]) -> bool:
    return not attempt.cancelled() and attempt.exception() is None
