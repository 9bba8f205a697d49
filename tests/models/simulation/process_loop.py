"""An asyncio event loop inside a simulated process, for product code that is written as coroutines.

Its timers and requests are events of the world, so they wait while the process is paused, and end
when it crashes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tests.models.simulation.processes import Process


class ProcessLoop(asyncio.AbstractEventLoop):
    """Has what tasks, futures, locks and timeouts need. It runs only in `enter`."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._ready: deque[tuple[Any, ...]] = deque()
        self._tasks: list[asyncio.Task[Any]] = []
        self._is_closing = False

    def time(self) -> float:
        return self._process.world.now

    def get_debug(self) -> bool:
        return False

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro, **options) -> asyncio.Task[Any]:
        self._tasks.append(asyncio.Task(coro, loop=self, **options))
        return self._tasks[-1]

    def call_soon(self, callback, *args, context=None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append((handle, callback, args, context))
        return handle

    def call_later(self, delay, callback, *args, context=None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._process.later(
            delay, self.enter, self._ready.append, (handle, callback, args, context)
        )
        return handle

    def call_at(self, when, callback, *args, context=None) -> asyncio.Handle:
        return self.call_later(max(when - self.time(), 0.0), callback, *args, context=context)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore exceptions that nobody retrieved. Those of callbacks propagate from `enter`."""

    def enter(self, function: Callable[..., object], *arguments: Any) -> None:
        """Call a function on the loop, and then everything that becomes ready."""
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            function(*arguments)
            while self._ready:
                handle, callback, args, context = self._ready.popleft()
                if handle.cancelled():
                    continue
                if context is None:
                    callback(*args)
                else:
                    context.run(callback, *args)
        finally:
            asyncio._set_running_loop(outer)

    async def request(
        self, server: Any, operation: Callable[[Any], Any], delay: float = 0.0
    ) -> Any:
        """Run an operation on a server, and return its response, or None if none arrives."""
        if self._is_closing:
            return None
        response, process = self.create_future(), self._process
        process.world.network.call(
            process, server, operation, None, self._respond, response, once=True, extra=delay
        )
        return await response

    def _respond(self, future: asyncio.Future[Any], response: Any) -> None:
        if not future.done():
            self.enter(future.set_result, response)

    def close(self) -> None:
        """Cancel all tasks until they have ended. They can reach no server any more."""
        self._is_closing = True
        while pending := [task for task in self._tasks if not task.done()]:
            self.enter(lambda: [task.cancel() for task in pending])
