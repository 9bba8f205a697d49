"""The timeout of a step's attempt, with a diagnosis of what the attempt was waiting for."""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import TYPE_CHECKING

from syncpoint.coordinator.transaction.lateness import describe_traceback

if TYPE_CHECKING:
    from syncpoint.coordinator.transaction.transaction import GlobalTransaction


class AttemptTimeout:
    """Like `asyncio.timeout`, but the `TimeoutError` names what the attempt was waiting for.

    `seconds` is None for no timeout.
    """

    def __init__(self, seconds: float | None) -> None:
        self.transaction: GlobalTransaction | None = None
        """The step's transaction, once it has started."""
        self._seconds = seconds
        self._timeout: asyncio.Timeout | None = None
        self._timer_handle: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> AttemptTimeout:
        self._timeout = timeout = asyncio.Timeout(None)
        await timeout.__aenter__()
        if self._seconds is not None:
            loop = asyncio.get_running_loop()
            self._timer_handle = loop.call_later(self._seconds, self._diagnose_and_expire)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        timeout, self._timeout = self._timeout, None
        assert timeout is not None
        if self._timer_handle is not None:
            self._timer_handle.cancel()
        try:
            await timeout.__aexit__(kind, error, traceback)
        except TimeoutError:
            waits = self.transaction.waits if self.transaction is not None else ()
            waits = waits or (describe_traceback(error) if error is not None else ())
            message = ": ".join(filter(None, (f"it took longer than {self._seconds:g} s", *waits)))
            raise TimeoutError(message) from error

    def _diagnose_and_expire(self) -> None:
        if self.transaction is None:
            self._expire()
        else:
            self.transaction.look_for_waits().add_done_callback(self._expire)

    def _expire(self, _: object = None) -> None:
        if self._timeout is not None:
            self._timeout.reschedule(asyncio.get_running_loop().time())
