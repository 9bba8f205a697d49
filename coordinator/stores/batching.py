"""Send concurrent reads as one request, which costs a server little more than one of them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import cast

from .operations import Get, GetResult, KVTransaction, KVTransactionResult

WAIT_ITERATIONS = 4
"""Jobs that wake together reach their reads within this many iterations of the event loop."""


class ReadBatcher:
    """Combines up to `size` reads that begin together.

    A read joins only a request that has not been sent, so it stays linearizable, and never waits
    for an earlier one. The first caller sends the request. If that caller is cancelled, the others
    start again.
    """

    def __init__(
        self, perform: Callable[[KVTransaction], Awaitable[KVTransactionResult]], size: int
    ) -> None:
        self._perform = perform
        self._size = size
        self._open: _Batch | None = None

    async def get(self, get: Get) -> GetResult:
        """Return the result of a read, or raise the error of its request."""
        while True:
            batch = self._open
            if batch is None or len(batch.gets) >= self._size:
                batch = self._open = _Batch(get)
                await self._send(batch)
            else:
                batch.gets.append(get)
                await batch.is_done.wait()
            if batch.error is not None:
                raise batch.error
            if batch.results:
                return batch.results[get]

    async def _send(self, batch: _Batch) -> None:
        try:
            await self._collect(batch)
            # A fixed order needs fewer prepared statements.
            gets = sorted(batch.gets, key=lambda get: (get.keys_only, get.values, get.limit))
            outcome = await self._perform(KVTransaction(then=tuple(gets)))
            results = cast("tuple[GetResult, ...]", outcome.results)
            batch.results = dict(zip(gets, results, strict=True))
        except Exception as error:
            batch.error = error
        finally:
            batch.is_done.set()

    async def _collect(self, batch: _Batch) -> None:
        try:
            for _ in range(WAIT_ITERATIONS):
                await asyncio.sleep(0)
        finally:
            if self._open is batch:
                self._open = None


class _Batch:
    def __init__(self, first: Get) -> None:
        self.gets = [first]
        self.results: dict[Get, GetResult] = {}
        self.error: Exception | None = None
        self.is_done = asyncio.Event()
