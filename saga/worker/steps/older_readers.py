"""Keep workers of older releases away from a step's result that they cannot read."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.runtime import asyncio_compat
from syncpoint.coordinator.values.stored import EXACT

from ...core.events import OldReaderGuardNeeded
from ...core.protocol import SagaStateMachine


class OldReaderGuardWriter:
    """Writes the `OldReaderGuard` of one saga. Create it on the coordinator's event loop.

    The guard keeps releases up to 0.2.0 away before a step commits a result that they cannot read.
    A barrier row or a commit record holds the result before the journal does. A 0.2.0 worker that
    took over at that moment would fail to decode the result and compensate the saga.
    """

    def __init__(
        self,
        machine: SagaStateMachine,
        post: Callable[[OldReaderGuardNeeded], None],
        timeout: float,
    ) -> None:
        self._core = machine
        self._post: Callable[[OldReaderGuardNeeded], None] | None = post
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()
        self._settled = asyncio.Event()

    def update(self, *, is_over: bool) -> None:
        """Wake the waiting steps; call this after the saga has changed or its driver has ended."""
        if is_over or self._core.journal_state.is_old_reader_guard_written:
            self._settled.set()
            self._post = None  # lets the driver be freed without the garbage collector

    async def protect(self, result: bytes | None) -> None:
        """Return once `result` may be committed. Raises `LogUnavailable` if it must not be."""
        if (written := self._request(result)) is not None:
            await asyncio.wrap_future(written)

    def protect_blocking(self, result: bytes | None) -> None:
        """Block until `result` may be committed. Raises `LogUnavailable` if it must not be."""
        written = self._request(result)
        # On the coordinator's own loop the write can only follow the commit.
        if written is not None and asyncio_compat.running_loop() is not self._loop:
            written.result()

    def _request(self, result: bytes | None) -> Future[None] | None:
        if result is None or not result.startswith(EXACT):
            return None
        return asyncio.run_coroutine_threadsafe(self._write(), self._loop)

    async def _write(self) -> None:
        if self._post is not None:
            self._post(OldReaderGuardNeeded())
        with suppress(TimeoutError):
            async with asyncio.timeout(self._timeout):
                await self._settled.wait()
        if not self._core.journal_state.is_old_reader_guard_written:
            raise LogUnavailable("the step was rolled back: the journal could not be written")
