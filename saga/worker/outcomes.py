"""Pass the outcomes of the sagas that end in this process to the callers that wait for them."""

from __future__ import annotations

import asyncio

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.locks.waiters import get_waiters
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.runtime.scheduling import wait_with_timeout

from ..core.model import SagaFinished
from .tasks import WorkerTasks


class OutcomeWaiters:
    """The callers in this process that wait for a saga to end."""

    def __init__(self, transactions: TransactionEngine, tasks: WorkerTasks) -> None:
        self._transactions = transactions
        self._tasks = tasks
        self.waiters: dict[RunId, list[asyncio.Future[SagaFinished | None]]] = {}

    async def wait(self, run: RunId, seconds: float) -> SagaFinished | None:
        """Wait up to `seconds` for a locally driven saga to end. Return None on timeout."""
        self._tasks.raise_if_stopped()
        waiter: asyncio.Future[SagaFinished | None] = asyncio.get_running_loop().create_future()
        waiters = self.waiters.setdefault(run, [])
        waiters.append(waiter)

        def give_up() -> None:
            if not waiter.done():
                waiter.set_result(None)

        try:
            return await wait_with_timeout(waiter, seconds, give_up)
        finally:
            waiters.remove(waiter)
            if not waiters and self.waiters.get(run) is waiters:
                del self.waiters[run]

    def on_saga_finished(self, run: RunId, done: SagaFinished) -> None:
        """Deliver a saga's durable outcome to the callers that wait for it."""
        get_waiters(self._transactions).on_saga_ended(run)
        for waiter in self.waiters.pop(run, ()):
            if not waiter.done():
                waiter.set_result(done)

    def abort(self, error: BaseException) -> None:
        """Raise `error` in every waiting caller."""
        for waiter in [future for waiters in self.waiters.values() for future in waiters]:
            if not waiter.done():
                waiter.set_exception(error)
