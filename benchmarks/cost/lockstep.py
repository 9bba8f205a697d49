"""Event loops that share one virtual clock, which stands still while a server works.

Each loop represents a process. One runs at a time, and it receives the responses to concurrent
requests together. What the loops do therefore does not depend on the machine's speed.
"""

from __future__ import annotations

import asyncio
import math
import select
import selectors
from collections.abc import Callable, Sequence
from typing import Any

from syncpoint.participants.postgres.connection.channel import SocketChannel
from tests.support.virtual_time import VirtualClockLoop
from tests.support.waiting import PATIENCE


class LockstepLoop(asyncio.SelectorEventLoop):
    """A loop that stops when it would sleep until its next timer."""

    def __init__(self, clock: VirtualClockLoop) -> None:
        self._clock = clock
        self.wakes_at = clock.now
        self.wakeups = 0
        super().__init__(_LockstepSelector(self))

    def time(self) -> float:
        return self._clock.now

    def wake(self) -> None:
        """Advance the clock to this loop's next timer, and run until the loop would sleep."""
        self._clock.now = max(self._clock.now, self.wakes_at)
        self.wakeups += 1
        self.run_forever()

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:
        """Run the job in this thread, so that no time passes meanwhile."""

        async def run() -> Any:
            return func(*args)

        return self.create_task(run())


def run_until(loops: Sequence[LockstepLoop], is_done: Callable[[], bool]) -> None:
    """Wake the loops in the order of their timers."""
    while not is_done():
        min(loops, key=lambda loop: loop.wakes_at).wake()


class _LockstepSelector(selectors.SelectSelector):
    def __init__(self, loop: LockstepLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> Any:
        if timeout == 0:
            return []
        for key in filter(self._awaits_server, self.get_map().values()):
            readers = [key.fd] if key.events & selectors.EVENT_READ else []
            writers = [key.fd] if key.events & selectors.EVENT_WRITE else []
            if not any(select.select(readers, writers, [], PATIENCE)):
                raise TimeoutError(f"no response for {key.data} within {PATIENCE:g} s")
        if not (events := super().select(0)):
            self._loop.wakes_at = math.inf if timeout is None else self._loop.time() + timeout
            self._loop.stop()
        return events

    def _awaits_server(self, key: selectors.SelectorKey) -> bool:
        """Only a channel's socket and the loop's own stay registered between requests."""
        reader, writer = key.data
        owner = getattr((reader or writer)._callback, "__self__", None)
        if isinstance(owner, SocketChannel):
            return owner._exchange is not None
        return owner is not self._loop
