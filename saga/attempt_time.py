"""The timeout of a step's attempt, with a diagnosis of what the attempt was waiting for."""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import TYPE_CHECKING

from syncpoint.coordinator.transaction.lateness import seen_in

if TYPE_CHECKING:
    from syncpoint.coordinator.transaction.transaction import GlobalTransaction


class AttemptTime:
    """Like `asyncio.timeout`, but the `TimeoutError` names what the attempt was waiting for.

    `seconds` is None for no timeout.
    """

    def __init__(self, seconds: float | None) -> None:
        self.transaction: GlobalTransaction | None = None
        """The step's transaction, once it has started."""
        self._seconds = seconds
        self._timer: asyncio.Timeout | None = None
        self._alarm: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> AttemptTime:
        self._timer = timeout = asyncio.Timeout(None)
        await timeout.__aenter__()
        if self._seconds is not None:
            loop = asyncio.get_running_loop()
            self._alarm = loop.call_later(self._seconds, self._look_then_cut)
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        timeout, self._timer = self._timer, None
        assert timeout is not None
        if self._alarm is not None:
            self._alarm.cancel()
        try:
            await timeout.__aexit__(kind, error, traceback)
        except TimeoutError:
            waits = self.transaction.waits if self.transaction is not None else ()
            waits = waits or (seen_in(error) if error is not None else ())
            message = ": ".join(filter(None, (f"it took longer than {self._seconds:g} s", *waits)))
            raise TimeoutError(message) from error

    def _look_then_cut(self) -> None:
        if self.transaction is None:
            self._cut()
        else:
            self.transaction.look_for_waits().add_done_callback(self._cut)

    def _cut(self, _: object = None) -> None:
        if self._timer is not None:
            self._timer.reschedule(asyncio.get_running_loop().time())
