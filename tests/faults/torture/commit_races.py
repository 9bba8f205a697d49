"""Make an abort and a commit overlap in the log: by aiming the abort, and by slowing the flush."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import random
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from concurrent.futures import Future
from contextlib import asynccontextmanager
from typing import Any

import psycopg

from syncpoint import ConfigurationError, Coordinator, LogUnavailable
from tests.faults.timing import pace

MAX_OFFSET = 0.25
MIN_STEP = 0.004
STEP_SHARE = 0.3
FLUSH_SECONDS = (0.01, 0.05)
"""The range of the time that is added to a slow flush."""


class CommitAborter:
    """Calls `abort()` for transactions at about the time at which their commit is recorded.

    The timing follows the responses, so that each side wins about half of the races on any log and
    machine. The calls run on a separate thread, so `aim` suits synchronous callers too.

    Args:
        peer: An unopened coordinator on the same log. The transaction's own coordinator would
            queue the abort behind its other writes.
        report: Receives the start time of each call, the transaction and the returned status.
    """

    def __init__(self, peer: Coordinator, report: Callable[[float, str, str], None]) -> None:
        self._peer = peer
        self._report = report
        self._offset = 0.0
        """The seconds from the end of a body to its abort. If negative, the abort starts first."""
        self._opening = asyncio.Lock()
        self._requests: list[Future[None]] = []
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def aim(self, transaction: str) -> float:
        """Schedule the abort, and return the seconds for which the body must still wait."""
        offset = self._offset + random.uniform(-self._step, self._step)
        self._requests.append(self._submit(self._abort(transaction, max(offset, 0))))
        return max(-offset, 0)

    def close(self) -> None:
        """Block until all scheduled aborts have ended, and raise any unexpected exception."""
        for request in self._requests:
            request.result()
        self._submit(self._peer.close()).result()
        self._loop.call_soon_threadsafe(self._loop.stop)

    def _submit(self, call: Coroutine[Any, Any, None]) -> Future[None]:
        outside_transaction = contextvars.Context()
        return outside_transaction.run(asyncio.run_coroutine_threadsafe, call, self._loop)

    @property
    def _step(self) -> float:
        return max(MIN_STEP, STEP_SHARE * abs(self._offset))

    async def _abort(self, transaction: str, delay: float) -> None:
        await pace(delay)
        try:
            async with self._opening:
                if self._peer.is_closed:
                    await self._peer.open(sweep=False)
            since = time.monotonic()
            status = await self._peer.abort(transaction)
        except (ConfigurationError, LogUnavailable) as error:
            logging.warning("aimed abort of %s: %s", transaction, error)
            return
        self._report(since, transaction, status)
        offset = self._offset + (-self._step if status == "committed" else self._step)
        self._offset = min(max(offset, -MAX_OFFSET), MAX_OFFSET)


def describe_aimed_aborts(statuses: Mapping[str, int]) -> str:
    """Return a line for a run's summary, given how often `abort()` returned each status."""
    counts = ", ".join(f"{count} {status}" for status, count in sorted(statuses.items()))
    return f"{sum(statuses.values())} aborts aimed at a commit returned: {counts or 'nothing'}"


@asynccontextmanager
async def slow_flushes(url: str, draw: random.Random) -> AsyncIterator[float]:
    """Delay every WAL flush of a PostgreSQL server, and yield the delay in seconds.

    A written row stays invisible for that long. The server ignores the delay if `fsync` is off.
    """
    seconds = draw.uniform(*FLUSH_SECONDS)
    await _set_commit_delay(url, seconds)
    try:
        yield seconds
    finally:
        await _set_commit_delay(url, 0)


async def _set_commit_delay(url: str, seconds: float) -> None:
    async with await psycopg.AsyncConnection.connect(url, autocommit=True) as session:
        await session.execute("ALTER SYSTEM SET commit_siblings = 0")
        await session.execute(f"ALTER SYSTEM SET commit_delay = {seconds * 1e6:.0f}")
        await session.execute("SELECT pg_reload_conf()")
