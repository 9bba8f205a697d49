"""Execute steps and compensations according to their mode, and fence attempts in progress.

Any exception from a function becomes an outcome. An outage of the log or of a participant says
nothing about the step, and does not use up an attempt.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from syncpoint.coordinator.barrier import BarrierRow, Barriers, HasBarriers, OperationOver
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import (
    ConfigurationError,
    LogUnavailable,
    OutcomeUnknown,
    PayloadCodecError,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.log.journal import step_claim
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.runtime.logs import log_event, raised_at, retry_level
from syncpoint.coordinator.runtime.shortage import is_short
from syncpoint.coordinator.transaction.decorator import another_attempt_may_help
from syncpoint.saga.attempt_time import AttemptTime
from syncpoint.saga.clock import Clock
from syncpoint.saga.definition import Definitions
from syncpoint.saga.events import Call, Close, NotNow, StepAnswered
from syncpoint.saga.format_marker import MarkerWriter
from syncpoint.saga.model import DeclaredError, Manner, Operation, Result
from syncpoint.saga.network import is_of_the_network
from syncpoint.saga.operation import Operation as TransactionalOperation
from syncpoint.saga.options import NETWORK_ATTEMPTS
from syncpoint.saga.raised import failure_of
from syncpoint.saga.signature import Function
from syncpoint.saga.step import StepFunction
from syncpoint.saga.threads import Threads, Worker
from syncpoint.saga.working import NOTHING, NeverAwaited, Working

logger = logging.getLogger("syncpoint.sagas")

PAUSE_SECONDS_MOST = 30.0
"""Maximum seconds between two attempts of a step or of a compensation."""

DOUBLINGS_MOST = 100
"""Bounds the backoff exponent, since a step that fails for days does so thousands of times."""

SHORT_MOST = 10
"""After this many failures, which take minutes, a resource shortage is an ordinary failure."""


class CannotCall(Exception):
    """This process lacks a definition that matches the recorded step. Another one may have it."""


class ResultNotRecorded(TransactionError):
    """A step's result does not match its annotation, or is too large."""


_FINAL = (ResultNotRecorded, NeverAwaited)
"""Errors that would recur at every retry."""


class Calls:
    """Executes the steps and compensations of all sagas of one open coordinator."""

    def __init__(
        self, coordinator: Coordinator, definitions: Definitions, threads: Threads, clock: Clock
    ) -> None:
        self._coordinator = coordinator
        self._definitions = definitions
        self._threads = threads
        self.clock = clock
        self._in_threads: set[asyncio.Task[Any] | None] = set()

    async def call(self, run: RunId, call: Call, marker: MarkerWriter) -> StepAnswered | NotNow:
        """Run one attempt, after the backoff and once a thread is free if one is needed.

        The caller must provide a dedicated task and context. Raises `StepUnavailable`.
        """
        step = self._step(call)
        if call.failures:
            delay = pause_before(step.options.backoff, call.failures)
            await self.clock.pause(random.uniform(delay / 2, delay))
        if _called(call, step).is_coroutine:
            return await self._attempt(run, call, step, None, marker)
        worker = await self._threads.one()
        try:
            return await self._attempt(run, call, step, worker, marker)
        finally:
            worker.dismiss()

    async def _attempt(
        self,
        run: RunId,
        call: Call,
        step: StepFunction[..., Any, Any],
        worker: Worker | None,
        marker: MarkerWriter,
    ) -> StepAnswered | NotNow:
        completed = partial(StepAnswered, call.started.step, call.operation)
        context = _working(run, call, step)
        context.coordinator, context.worker = self._coordinator, worker
        context.marker = marker
        try:
            async with AttemptTime(self._seconds(call, step)) as context.time:
                return completed(
                    Result(await self._perform(call, step, context, worker)), self.clock.now_ms()
                )
        except (CannotCall, asyncio.CancelledError, KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:  # sys.exit() would otherwise kill each worker in turn
            if call.operation is Operation.STEP and isinstance(error, step.errors.classes):
                return completed(DeclaredError(step.errors.encode(error)), self.clock.now_ms())
            say_failed(run, call, error)
            if is_short(error) and (
                call.failures < SHORT_MOST or call.operation is Operation.COMPENSATION
            ):
                return NotNow(call.started.step, call.operation)
            counts = not (self._is_outage(error) or _is_passing(call, step, error))
            is_final = isinstance(error, _FINAL)
            return completed(failure_of(error), self.clock.now_ms(), counts, is_final)

    def stop(self, task: asyncio.Task[None]) -> None:
        """Cancel the task of a call, unless it is a plain step running in a thread.

        A thread cannot be stopped, so it is awaited: work that it did after its compensation would
        remain.
        """
        if task not in self._in_threads:
            task.cancel()

    async def close(self, run: RunId, action: Close) -> bytes | None:
        """Fence an operation; return the result of the call that took effect, or None if none will.

        Raises:
            TransactionError: The log or the database did not respond. Retrying is safe.
        """
        step = action.started.step
        if action.attempt is not None:
            claim = step_claim(run, step, action.operation)
            operation = TransactionalOperation(self._coordinator, claim)
            committed = await operation.decide(action.attempt)
            if committed is None:
                return None
            await operation.until_ended(committed)
            return committed.result
        barriers = self._barriers(action.started.kind.resource)
        result = await barriers.close(BarrierRow(run, step, action.operation))
        return None if result is None else self._decode_barrier_result(result)

    def _decode_barrier_result(self, stored: bytes) -> bytes:
        return self._coordinator.payloads.decode(stored, "the result in a barrier row") or NOTHING

    def _step(self, call: Call) -> StepFunction[..., Any, Any]:
        step = self._definitions.steps.get(call.started.name)
        if step is None:
            raise CannotCall(f"this process has no step {call.started.name}")
        return step

    def _seconds(self, call: Call, step: StepFunction[..., Any, Any]) -> float | None:
        """Return the timeout of an attempt. Only a plain step can be without one."""
        if step.options.timeout is None and call.started.kind.manner is not Manner.PLAIN:
            return self._coordinator.settings.timeout
        return step.options.timeout

    def _perform(
        self,
        call: Call,
        step: StepFunction[..., Any, Any],
        context: Working,
        worker: Worker | None,
    ) -> Coroutine[Any, Any, bytes]:
        """Return a coroutine that runs the operation and returns its encoded result."""
        try:
            if call.operation is Operation.STEP:
                function = step.bind(call.started.arguments)
            else:
                function = step.bind_compensation(call.result, call.started.arguments)
        except TransactionError as error:
            raise CannotCall(str(error)) from error
        body = _Body(function, worker, context)
        context.begin()
        match call.started.kind.manner:
            case Manner.PLAIN if worker is None:
                return body.run()
            case Manner.PLAIN:
                return self._in_a_thread(body)
            case Manner.BARRIER:
                return self._behind_barrier(call, context, body)
            case Manner.TRANSACTIONAL:
                return self._in_transaction(call, context, body)

    async def _in_a_thread(self, body: _Body) -> bytes:
        task = asyncio.current_task()
        self._in_threads.add(task)
        try:
            return await body.run()
        finally:
            self._in_threads.remove(task)

    async def _behind_barrier(self, call: Call, context: Working, body: _Body) -> bytes:
        timeout = self._seconds(call, self._step(call))
        assert timeout is not None
        barriers = self._barriers(call.started.kind.resource)
        row = BarrierRow(context.run, context.step, context.operation)
        context.enter = await barriers.barrier(row, timeout=timeout)
        try:
            await body.run()
        except OperationOver as repeat:
            if repeat.result is None:
                raise TransactionError(
                    f"{context.name} has been fenced: it can no longer take effect"
                ) from None
            return self._decode_barrier_result(repeat.result)
        if context.kept is None:
            raise ConfigurationError(
                f"{context.name} opened no barrier, so it is not known whether it happened: do "
                "its work in `async with sagas.barrier(connection) as row:`"
            )
        return context.kept

    async def _in_transaction(self, call: Call, context: Working, body: _Body) -> bytes:
        marker = context.marker
        assert call.attempt is not None and marker is not None
        claim = step_claim(context.run, context.step, context.operation)
        operation, attempt = TransactionalOperation(self._coordinator, claim), call.attempt
        timeout = self._coordinator.settings.timeout_max  # the call's own deadline is earlier
        if body.worker is None:
            async with operation.attempt(attempt, timeout=timeout) as transaction:
                context.time.transaction = transaction
                result = await body.run()
                await marker.protect(result)
                transaction.attach(result)
            return result

        def in_transaction() -> bytes:
            with operation.attempt_blocking(attempt, timeout=timeout) as transaction:
                context.time.transaction = transaction
                result = body.call()
                marker.protect_blocking(result)
                transaction.attach(result)
            return result

        return await body.worker.call(in_transaction)

    def _barriers(self, name: str) -> Barriers:
        """Return a participant's barriers. Raises a retryable error if it is not yet reachable."""
        participant: object = self._coordinator.engine().participants.get(name)
        if isinstance(participant, HasBarriers):
            return participant.barriers
        if participant is None and name in (
            configured.name for configured in self._coordinator.participants
        ):
            raise TransactionAborted(f"{name} cannot be reached yet", retryable=True)
        raise no_barriers(name)

    def _is_outage(self, error: BaseException) -> bool:
        outages = LogUnavailable, OutcomeUnknown, PayloadCodecError
        if isinstance(error, outages) or another_attempt_may_help(error):
            return True
        participants = self._coordinator.engine().participants.values()
        return any(
            participant.barriers.is_outage(error)
            for participant in participants
            if isinstance(participant, HasBarriers)
        )


def _is_passing(call: Call, step: StepFunction[..., Any, Any], error: BaseException) -> bool:
    """Return whether this is a network error to retry for free, as for steps without `attempts`."""
    uses_default_retries = call.operation is Operation.STEP and step.options.attempts is None
    return (
        uses_default_retries and call.failures + 1 < NETWORK_ATTEMPTS and is_of_the_network(error)
    )


def pause_before(backoff: float, failures: int) -> float:
    """Return the maximum delay in seconds before the next attempt."""
    return min(backoff * 2.0 ** min(failures - 1, DOUBLINGS_MOST), PAUSE_SECONDS_MOST)


def say_failed(run: RunId, call: Call, error: BaseException) -> None:
    """Log a failed attempt without the exception's message, which may contain user data."""
    message = "saga run %s: the %s of %s raised %s, failure number %d, at %s"
    fields = {
        "run": run,
        "operation": str(call.operation),
        "step": call.started.name,
        "error": type(error).__name__,
        "failures": call.failures + 1,
        "place": raised_at(error),
    }
    log_event(logger, retry_level(call.failures + 1), "failed", message, *fields.values(), **fields)


def no_barriers(name: str) -> ConfigurationError:
    """Create the error for a step whose `barrier` is not a participant with barriers."""
    return ConfigurationError(
        f"{name} is not a database with barriers in this coordinator: list it in "
        "Coordinator(participants=[...])"
    )


def _called(call: Call, step: StepFunction[..., Any, Any]) -> Function:
    """Return the function to call: the step or its compensation."""
    return step if call.operation is Operation.STEP or step.undo is None else step.undo


def _working(run: RunId, call: Call, step: StepFunction[..., Any, Any]) -> Working:
    if call.operation is Operation.STEP:
        return Working(run, call.started.step, call.operation, step.shown, step.result)
    name = f"the compensation of {step.shown}"
    return Working(run, call.started.step, call.operation, name, None)


class _Body:
    """A step or compensation bound to its arguments. A synchronous one has a `worker`."""

    def __init__(
        self, function: Callable[[], Any], worker: Worker | None, context: Working
    ) -> None:
        self.worker = worker
        self._function = function
        self._working = context

    async def run(self) -> bytes:
        """Call the function on the event loop or in its thread, and return the encoded result."""
        if self.worker is None:
            return self._encoded(await self._function())
        return await self.worker.call(self.call)

    def call(self) -> bytes:
        """Call a synchronous function in the current thread, and return the encoded result."""
        return self._encoded(self._function())

    def _encoded(self, value: Any) -> bytes:
        self._working.refuse_unfinished(value)
        self._working.has_returned = True
        result = self._working.result
        if result is None:
            return NOTHING
        try:
            return result.encode(value)
        except TransactionError as error:
            raise ResultNotRecorded(str(error)) from error
