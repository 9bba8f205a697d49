"""A saga function's execution that can be evicted from memory while it waits.

When it has to continue, it is replayed from the start with the same responses, as it would be in
another process.
"""

from __future__ import annotations

from contextvars import Context
from typing import Any

from msgspec.structs import replace

from syncpoint.coordinator.errors import ProtocolError, TransactionError
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.runtime.shortage import RunsShort
from syncpoint.saga import suspended
from syncpoint.saga.arrivals import with_outcome
from syncpoint.saga.context import SagaContext
from syncpoint.saga.dialogue import Arrived, Asked, Outcome
from syncpoint.saga.events import Begin, Reply
from syncpoint.saga.function import SagaFunction
from syncpoint.saga.replay import Run
from syncpoint.saga.threads import Threads

SHORT_MOST = 10
"""After this many consecutive shortages, the function itself is taken to be their cause."""


class RunningFunction:
    """A saga function's execution and its past responses. `outcome` is set once it ends."""

    def __init__(
        self,
        saga: SagaFunction[..., Any, Any],
        arguments: bytes,
        run: RunId,
        threads: Threads,
        context: SagaContext | None = None,
    ) -> None:
        self.outcome: Outcome | None = None
        self.failures = 0
        """The number of consecutive resource shortages."""
        self._saga = saga
        self._arguments = arguments
        self._id = run
        self._threads = threads
        self._context = context
        self._run: Run | None = None
        self._told: list[Begin | Reply] = []

    def tell(self, action: Begin | Reply) -> list[Asked]:
        """Run the function until all its tasks wait, and return the commands that it issued.

        After a temporary resource shortage is raised, call again later with the same action.

        Raises:
            TransactionError: The function cannot run in this process.
        """
        try:
            commands = self._tell(action)
        except RunsShort:
            self.put_aside()
            self._threads.put_all_aside()
            self.failures += 1
            raise
        except ProtocolError as error:
            raise TransactionError(
                f"{self._saga.shown} took a different path when it was replayed with the same "
                f"results ({error}): read nondeterministic inputs, such as the time or random "
                "numbers, in a step"
            ) from error
        self.failures = 0
        if self.outcome is None:
            if isinstance(action, Reply) and isinstance(action.answer, Arrived):
                action = replace(action, answer=with_outcome(action.answer, commands))
            self._told.append(action)
        else:
            self.drop()
        return commands

    def put_aside(self) -> None:
        """Release the function's thread and memory until its next activation."""
        runner, self._run = self._run, None
        self._threads.release(self)
        suspended.unregister(self)
        if runner is not None and runner.outcome is None:
            Context().run(runner.drop)

    def drop(self) -> None:
        """Abandon the execution permanently."""
        self.put_aside()
        self._told.clear()

    def _tell(self, action: Begin | Reply) -> list[Asked]:
        if not self._saga.is_coroutine:
            self._threads.hold(self)
        if self._run is None:
            # The loop methods that mypy reports as missing are added dynamically.
            self._run = Run(  # type: ignore[abstract]
                self._saga, self._arguments, self._id, self._context
            )
            suspended.register(self)
            self._run.may_run_short = self.failures < SHORT_MOST
            for previous in self._told:
                self._hear(self._run, previous)
        commands = self._hear(self._run, action)
        self.outcome = self._run.outcome
        return commands

    def _hear(self, runner: Run, action: Begin | Reply) -> list[Asked]:
        # An empty context, so that a missing `await` is not attributed to the saga's caller.
        if isinstance(action, Begin):
            return Context().run(runner.begin, action.clock_ms)
        return Context().run(runner.answer, action.key, action.answer, action.clock_ms)
