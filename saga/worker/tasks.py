"""The background tasks of one saga engine, and whether it has stopped."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

from syncpoint.coordinator.runtime.scheduling import stop_tasks


class WorkerTasks:
    """The tasks that end when the engine stops. Each driver owns the tasks of its saga.

    Attributes:
        running: The periodic jobs and the spawned tasks. A process that runs no sagas has no jobs.
        stop_error: The error that was passed to `abort`.
    """

    def __init__(self) -> None:
        self.running: list[asyncio.Task[None]] = []
        self.is_closing = False
        self.stop_error: BaseException | None = None

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in a task that is cancelled when the engine stops."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self.running.append(task)
        task.add_done_callback(self.running.remove)
        return task

    async def close(self) -> None:
        """Cancel the tasks, and wait for their end."""
        self.is_closing = True
        await stop_tasks(self.running)

    def abort(self, error: BaseException) -> None:
        """Cancel the tasks, and make `raise_if_stopped` raise `error`."""
        self.stop_error = error
        self.is_closing = True
        for task in self.running:
            task.cancel()

    def raise_if_stopped(self) -> None:
        """Raise the error that was passed to `abort`, if any."""
        if self.stop_error is not None:
            raise self.stop_error
