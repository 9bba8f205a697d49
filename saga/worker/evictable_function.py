"""A saga function's execution that can be evicted from memory while it waits.

A synchronous saga function holds a thread while it waits, and eviction frees that thread for
another saga; see `thread_pool`. When the function has to continue, it is replayed from the start
with the same responses, as it would be in another process.
"""

from __future__ import annotations

import asyncio
import atexit
import os
from collections.abc import Callable
from contextvars import Context
from functools import cache

from msgspec.structs import replace

from syncpoint.coordinator.errors import ProtocolError, TransactionError
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.runtime import asyncio_compat
from syncpoint.coordinator.runtime.retry import ResourceExhausted

from ..core.events import (
    EventDelivered,
    FunctionOutcome,
    ResumeFunction,
    SagaCommand,
    StartFunction,
)
from ..core.next_action import with_outcome
from ..definition.saga import SagaDefinition
from ..replay.context_variables import SagaContext
from ..replay.runner import FunctionRunner, StepCall
from ..serialization.tracebacks import CapturedTraceback
from .concurrency.thread_pool import SagaThreadPool

_suspended: dict[EvictableFunction, tuple[int, asyncio.AbstractEventLoop]] = {}
"""The process id and the event loop that drive each function."""


MAX_SHORTAGE_RETRIES = 10
"""After this many consecutive shortages, the function itself is taken to be their cause."""


class EvictableFunction:
    """A saga function's execution and its past responses. `outcome` is set once it ends."""

    def __init__(
        self,
        saga: SagaDefinition,
        arguments: bytes,
        run: RunId,
        threads: SagaThreadPool,
        context: SagaContext | None = None,
        saga_id: str = "",
    ) -> None:
        self.outcome: FunctionOutcome | None = None
        self.traceback: CapturedTraceback | None = None
        self.configuration_error: BaseException | None = None
        self.failures = 0
        """The number of consecutive resource shortages."""
        self._saga = saga
        self._arguments = arguments
        self._run_id = run
        self._saga_id = saga_id or run
        self._threads = threads
        self._context = context
        self._runner: FunctionRunner | None = None
        self._skipped_steps: list[StepCall] = []
        self._history: list[StartFunction | ResumeFunction] = []

    @property
    def has_read_clock(self) -> bool:
        """True if the time may have influenced the latest activation."""
        return self._runner is None or self._runner.has_read_clock

    def activate(self, action: StartFunction | ResumeFunction) -> list[SagaCommand]:
        """Run the function until all its tasks wait, and return the commands that it issued.

        After a temporary resource shortage is raised, call again later with the same action.

        Raises:
            TransactionError: The function cannot run in this process.
        """
        try:
            commands = self._activate(action)
        except ResourceExhausted:
            self.evict()
            self._threads.evict_all()
            self.failures += 1
            raise
        except ProtocolError as error:
            raise TransactionError(
                f"{self._saga.display_name} took a different path when it was replayed "
                "with the same "
                f"results ({error}): read nondeterministic inputs, such as the time or random "
                "numbers, in a step"
            ) from error
        self.failures = 0
        if self.outcome is None:
            if isinstance(action, ResumeFunction) and isinstance(action.response, EventDelivered):
                action = replace(action, response=with_outcome(action.response, commands))
            self._history.append(action)
        else:
            self.drop()
        return commands

    def evict(self) -> None:
        """Release the function's thread and memory until its next activation."""
        runner = self._runner
        self._runner = None
        self._threads.release(self)
        _suspended.pop(self, None)
        if runner is not None and runner.outcome is None:
            Context().run(runner.drop)

    def cancel(self) -> list[str]:
        """End the execution of a saga that is compensated, and return the steps that this skips.

        Raises:
            ResourceExhausted: The function cannot be replayed now.
        """
        try:
            if self._history:
                runner = self._load()
                activation, interrupted = runner.find_newest_calls()
                Context().run(runner.cancel)
                self._skipped_steps = runner.skipped_steps
                if activation:
                    cleanup = self._find_cleanup_before(activation)
                    self._skipped_steps += [call for call in cleanup if call in interrupted]
        except TransactionError:
            pass  # compensation must also work if the function does not replay
        finally:
            self.drop()
        return [call.name for call in self._skipped_steps]

    def _find_cleanup_before(self, activation: int) -> list[StepCall]:
        """Return the calls that the function would make if cancelled just before `activation`.

        An interrupted call that is among them is cleanup. Nothing else tells it from an ordinary
        call, because `finally` usually runs without an exception.
        """
        self.evict()
        del self._history[activation:]
        runner = self._load()
        Context().run(runner.cancel)
        return runner.skipped_steps

    def drop(self) -> None:
        """Abandon the execution permanently."""
        self.evict()
        self._history.clear()

    def _activate(self, action: StartFunction | ResumeFunction) -> list[SagaCommand]:
        runner = self._load()
        commands = self._deliver(runner, action)
        self.outcome = runner.outcome
        self.traceback = runner.traceback
        self._skipped_steps = runner.skipped_steps
        self.configuration_error = runner.configuration_error
        return commands

    def _load(self) -> FunctionRunner:
        if not self._saga.is_async:
            self._threads.reserve(self)
        if self._runner is None:
            # The loop methods that mypy reports as missing are added dynamically.
            self._runner = FunctionRunner(  # type: ignore[abstract]
                self._saga, self._arguments, self._run_id, self._context
            )
            self._runner.saga_id = self._saga_id
            if (loop := asyncio_compat.running_loop()) is not None:
                _register_exit_handler()
                _suspended[self] = os.getpid(), loop
            self._runner.can_retry_on_shortage = self.failures < MAX_SHORTAGE_RETRIES
            for previous in self._history:
                self._deliver(self._runner, previous)
        return self._runner

    def _deliver(
        self, runner: FunctionRunner, action: StartFunction | ResumeFunction
    ) -> list[SagaCommand]:
        # An empty context, so that a missing `await` is not attributed to the saga's caller.
        if isinstance(action, StartFunction):
            return Context().run(runner.start, action.clock_ms)
        return Context().run(
            runner.resume, action.key, action.response, action.clock_ms, action.defers_cancellation
        )


def close_abandoned() -> None:
    """Close the saga functions whose event loop is closed.

    The garbage collector would close a coroutine in whatever context is current, where
    `ContextVar.reset` in its `finally` blocks fails. That affects programs that never close their
    coordinator. Their saga functions are kept in `_suspended` and closed from here instead: when
    sagas are next opened, or when the process exits.
    """
    _close_where(lambda loop: loop.is_closed())


def _close_where(is_abandoned: Callable[[asyncio.AbstractEventLoop], bool]) -> None:
    pid = os.getpid()  # a forked child lacks the threads of synchronous saga functions
    for function, (owner, loop) in _suspended.copy().items():
        if owner == pid and is_abandoned(loop) and _suspended.pop(function, None) is not None:
            function.evict()


@cache
def _register_exit_handler() -> None:
    atexit.register(_close_where, lambda loop: not loop.is_running())
