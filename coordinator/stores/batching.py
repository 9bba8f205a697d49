"""Send concurrent reads as one request, which costs a server little more than one of them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from typing import cast

from ..runtime.scheduling import stop_tasks
from .operations import Get, GetResult, KVTransaction, KVTransactionResult

WAIT_ITERATIONS = 4
"""Jobs that wake together reach their reads within this many iterations of the event loop."""
MAX_SHARED_SECONDS = 0.5
"""How long a read waits for a shared request."""
PAUSE_SECONDS = 30.0
"""How long reads stay separate afterwards, so that a slow server does not get them all twice."""


class ReadBatcher:
    """Combines up to `size` reads that begin together.

    A read joins only a request that has not been sent, so it stays linearizable, and never waits
    for an earlier one. If a shared request is slow or fails, each read is repeated alone. The cause
    may be just one of them, since a limit does not bound the deleted or filtered keys in a range.
    """

    def __init__(
        self, perform: Callable[[KVTransaction], Awaitable[KVTransactionResult]], size: int
    ) -> None:
        self._perform = perform
        self._size = size
        self._latest = _Batch()
        self._paused_until = -inf

    async def get(self, get: Get) -> GetResult:
        """Return the result of a read, or raise the error of its own request."""
        if not self._latest.is_open or len(self._latest.gets) >= self._size:
            self._latest = _Batch()
        batch = self._latest
        batch.gets.append(get)
        try:
            results = await self._read_together(batch) or await self._read(get)
            return results[get]
        finally:
            batch.gets.remove(get)
            # Not earlier, because cancelling a request closes its connection.
            if batch.request is not None and not batch.gets:
                await stop_tasks([batch.request])

    async def _read_together(self, batch: _Batch) -> dict[Get, GetResult] | None:
        """Return the results of a batch, or None if the caller must read alone."""
        clock = asyncio.get_running_loop().time
        for _ in range(WAIT_ITERATIONS):
            if batch.is_open:
                await asyncio.sleep(0)
        if batch.is_open and len(batch.gets) > 1 and clock() >= self._paused_until:
            batch.request = asyncio.create_task(self._read(*batch.gets))
        batch.is_open = False
        if batch.request is None:
            return None
        await asyncio.wait([batch.request], timeout=MAX_SHARED_SECONDS)
        if batch.request.done() and batch.request.exception() is None:
            return batch.request.result()
        self._paused_until = clock() + PAUSE_SECONDS
        return None

    async def _read(self, *gets: Get) -> dict[Get, GetResult]:
        # A fixed order needs fewer prepared statements.
        ordered = sorted(gets, key=lambda get: (get.keys_only, get.values, get.limit))
        outcome = await self._perform(KVTransaction(then=tuple(ordered)))
        return dict(zip(ordered, cast("tuple[GetResult, ...]", outcome.results), strict=True))


class _Batch:
    def __init__(self) -> None:
        self.gets: list[Get] = []
        """The reads whose callers have not returned."""
        self.is_open = True
        self.request: asyncio.Task[dict[Get, GetResult]] | None = None
