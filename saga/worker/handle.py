"""The implementations of `Handle`, which turn a saga's outcome into a result or an exception.

A handle either refers to a run that this process started, or looks a saga up by its id. A lookup
moves a saga that still waits in the saga outbox, and never waits for a row to be committed.

A waiting caller gets `CompensationFailed` for a parked compensation although the saga has not
ended, because only an operator can change that. A saga that is parked, or cannot continue in this
process, raises an error too, except in a step: that would compensate the step's own saga. If
other processes run, they first get time to continue a saga that needs their code, as in a deploy.
The same holds for a parked descendant of the same service, while the saga waits for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from syncpoint.coordinator.errors import (
    CompensationFailed,
    LogUnavailable,
    NoSuchSaga,
    SagaCompensated,
    SagaPurged,
    SagaTerminated,
    StepFailed,
    TransactionError,
    invalid_data_error,
)
from syncpoint.coordinator.log.base import RecordUnreadable
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import Outcome, RunId, SagaStart
from syncpoint.coordinator.runtime.commands import format_command
from syncpoint.coordinator.runtime.retry import Backoff
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.coordinator.transaction.discarded import not_discardable
from syncpoint.coordinator.transaction.transaction import RunningTransaction
from syncpoint.coordinator.values.stored import to_plain

from ..core import interventions
from ..core.interventions import InterventionResult
from ..core.model import CompensationCause, SagaFinished, SagaState
from ..core.next_action import explain_parked_step
from ..core.park_advice import FUNCTION_FIXES, FUNCTION_RAISED, STEP_FAILED_FIX, STEP_FIXES
from ..core.state import SagaJournalState
from ..core.timeline import Timeline, read_timeline
from ..definition.remote import RemoteDefinition
from ..definition.saga import SagaDefinition
from ..journal import starts
from ..journal.codec import SagaStartRecord
from ..journal.retention import get_purged_outcome, read_start_record
from ..journal.store import catch_up, intervene, read_entries
from ..serialization.exceptions import format_declared_error
from . import event_sending
from .child_sagas.awaited_children import AwaitedChildren, may_await_parked_child
from .extension import list_runtimes
from .lookup import find_or_move_saga
from .on_demand import demand_sagas
from .steps.step_context import NULL_RESULT, current_step

if TYPE_CHECKING:
    from .runtime import SagaRuntime

INITIAL_POLL_INTERVAL = 0.05
MAX_POLL_INTERVAL = 1.0
SHARED_POLL_AFTER = 0.2
"""The interval at which a step that waits for another service joins the worker's shared poll."""
LOCAL_POLL_INTERVAL = 0.5
"""For a locally driven saga, whose end is reported directly; the poll only detects parking."""
HANDOVER_TIMEOUT = 60.0
"""Seconds that a caller waits for another process to continue a saga that this one cannot."""


def _is_in_step() -> bool:
    step = current_step()
    return step is not None and not step.has_returned


def _can_share_poll() -> bool:
    """Return False in a step with a timeout, which must notice an outage of the log itself."""
    step = current_step()
    return step is not None and not step.has_returned and step.timeout.seconds is None


async def _read_when_available[T](runtime: SagaRuntime, read: Callable[[], Awaitable[T]]) -> T:
    """Repeat a read until the log responds or the coordinator closes."""
    backoff = Backoff(INITIAL_POLL_INTERVAL, MAX_POLL_INTERVAL)
    engine = runtime.engine()
    while True:
        try:
            return await read()
        except LogUnavailable as error:
            # A step is called again after the outage, which then does not use up its timeout.
            if isinstance(error, RecordUnreadable) or _is_in_step():
                raise
        await asyncio.sleep(backoff.advance())
        engine.tasks.raise_if_stopped()


class RunHandle:
    """A `Handle` for one known run of a saga.

    Args:
        saga: The saga function, if this process defines it. Otherwise results are plain data.
        caller_id: The id that the caller specified, if any.
        saga_id: The id in the log.
        transaction: The transaction whose commit starts the saga, if any.
    """

    def __init__(
        self,
        runtime: SagaRuntime,
        saga: SagaDefinition | None,
        caller_id: str | None,
        saga_id: str,
        run: RunId,
        transaction: RunningTransaction | None = None,
    ) -> None:
        self._engine = runtime.engine
        self._runtime = runtime
        self._saga = saga
        self._caller_id = caller_id or saga_id
        self._id = saga_id
        self._run = run
        self._transaction = transaction

    def __repr__(self) -> str:
        return f"<saga {self._id}>"

    @property
    def id(self) -> str:
        return self._caller_id

    async def result(self) -> Any:
        self._check_outside_start_transaction()
        demand_sagas(self._runtime.coordinator)
        step = current_step()
        if step is None:
            return await self._wait_for_result()
        with ExitStack() as stack:
            for runtime in list_runtimes(step.coordinator):  # the parent may belong to any of them
                if (engine := runtime.current_engine) is not None:
                    stack.enter_context(engine.queue.waiting(step.run))
            async with nullcontext() if step.worker is None else step.worker.without_slot():
                return await self._wait_for_result()

    async def _wait_for_result(self) -> Any:
        backoff = Backoff(INITIAL_POLL_INTERVAL, MAX_POLL_INTERVAL)
        polled: SagaJournalState | None = None
        blocked_seconds = 0.0  # between polls only, since no process can act during an outage
        has_seen_peers = False
        children = AwaitedChildren(self._id)
        while True:
            engine = self._engine()
            members = engine.transactions.cluster.known_members
            has_seen_peers |= any(member != engine.transactions.member for member in members)
            is_local = self._run in engine.drivers
            done = await engine.outcomes.wait(
                self._run, LOCAL_POLL_INTERVAL if is_local else backoff.delay
            )
            if done is not None:
                return self._return_or_raise(done)
            driver = engine.drivers.get(self._run)
            # A driver may not yet have read that an operator has resumed its parked step.
            if driver is None or (driver.machine.journal_state.parked_steps and not _is_in_step()):
                state = await _read_when_available(self._runtime, partial(self._read_state, polled))
                polled = state
            else:
                state = driver.machine.journal_state
            if state.done is not None:
                return self._return_or_raise(state.done)
            is_durable = driver is None or driver.machine.is_written
            if is_durable and state.state is SagaState.FAILED_TO_COMPENSATE:
                remaining = [
                    f"{step.started.name} is parked: {step.current.park_reason}"
                    for step in state.steps_to_undo()
                    if step.is_parked
                ]
                raise self._compensation_error(
                    state.cause, (*remaining, *state.children.blocked.values())
                )
            if is_durable and state.parked_steps and not _is_in_step():
                raise TransactionError(f"saga {_describe_parked_step(self._id, state)}")
            is_slow = is_local or backoff.delay >= LOCAL_POLL_INTERVAL
            if is_slow and not _is_in_step() and may_await_parked_child(state, engine.drivers):
                await self._check_children(children)
            if driver is None and state.parked:  # the code of this process may continue it
                await engine.takeovers.load(self._id)
            reason = engine.blocked.explain(self._run, state.entries) if driver is None else ""
            is_blocked = reason or (driver is None and self._runs_elsewhere and state.parked)
            blocked_seconds = blocked_seconds + backoff.delay if is_blocked else 0.0
            awaits_peer = has_seen_peers and blocked_seconds < HANDOVER_TIMEOUT
            if is_blocked and (state.parked or not awaits_peer) and not _is_in_step():
                raise self._blocked_error(
                    f"it is parked, {_add_fixes(state.parked)}" if state.parked else reason
                )
            is_long = driver is None and backoff.delay >= SHARED_POLL_AFTER
            if is_long and self._runs_elsewhere and _can_share_poll():
                # Such steps take no slot, so thousands can wait for a service that is down.
                await engine.child_waits.wait_for_entry(self._run, state.entries)
            else:
                backoff.advance()

    async def _check_children(self, children: AwaitedChildren) -> None:
        """Raise if the saga waits for a descendant that needs an operator."""
        # The next poll repeats a failed read, and scans report an unreadable journal.
        with suppress(LogUnavailable, ValueError):
            for run, state in await children.read(self._engine().journal):
                if problem := await self._explain_parked_child(run.start, state):
                    raise TransactionError(f"saga {self._id} is waiting: its child {problem}")

    async def _explain_parked_child(self, child: SagaStart, state: SagaJournalState) -> str:
        engine = self._engine()
        if state.parked_steps:
            return _describe_parked_step(child.saga, state)
        command = format_command("sagas", "show", child.saga)
        options = f"`{command}` lists the options; then ask for the result again"
        if state.state is SagaState.FAILED_TO_COMPENSATE:
            return f"{child.saga} has failed to compensate. {options}"
        if not state.parked or child.run in engine.drivers:
            return ""
        await engine.takeovers.load(child.saga)  # the code of this process may continue it
        if self._runs_elsewhere or engine.blocked.explain(child.run, state.entries):
            return f"{child.saga} is parked, {_add_fixes(state.parked)}. {options}"
        return ""

    @property
    def _runs_elsewhere(self) -> bool:
        return self._saga is None or not self._runtime.registry.runs_sagas

    async def status(self) -> SagaState:
        self._check_outside_start_transaction()
        self._engine().tasks.raise_if_stopped()
        return (await self._read_state()).state

    async def doing(self) -> list[str]:
        timeline = await self._timeline()
        return [f"needs an operator: {timeline.parked}"] if timeline.parked else timeline.doing()

    async def progress(self) -> Any:
        return (await self._timeline()).progress

    async def _timeline(self) -> Timeline:
        self._check_outside_start_transaction()
        self._engine().tasks.raise_if_stopped()
        return read_timeline(await read_entries(self._engine().journal, self._run))

    async def send(self, event: str, value: object = None, *, key: str | None = None) -> None:
        await event_sending.send(self._runtime, self._id, event, value, key, exact=True)

    async def cancel(self, reason: str) -> None:
        if not isinstance(reason, str) or not reason.strip():
            raise invalid_data_error(f"cancel({reason!r:.80}): say why: the reason is recorded")
        self._check_outside_start_transaction()

        def validate(state: SagaJournalState) -> InterventionResult:
            action = interventions.compensate if state.parked else interventions.cancel
            return action(state, "its caller", reason)

        engine = self._engine()
        result = await intervene(engine.journal, self._id, validate, engine.clock.now_ms)
        if result is None:
            raise self._purged_error()
        if result.is_rejected:
            raise TransactionError(f"saga {self._id} {result.message}")
        await engine.takeovers.on_appended(self._id, self._run)

    def _check_outside_start_transaction(self) -> None:
        if self._transaction is not None and active_transaction() is self._transaction:
            raise TransactionError(
                f"saga {self._id} begins when this transaction has committed: ask for its result "
                "and its status outside"
            )

    async def _read_state(self, known: SagaJournalState | None = None) -> SagaJournalState:
        """Read the saga's state, continuing from `known` if given."""
        journal = self._engine().journal
        run: SagaRun | None = await journal.find_saga(self._id)
        if run is None or run.start.run != self._run:
            return await self._read_purged_state(journal)
        state = known or SagaJournalState()
        if run.entries > state.entries:
            await catch_up(journal, run, state)
        return state

    async def _read_purged_state(self, journal: Journal) -> SagaJournalState:
        """Return the final state of a saga whose journal has been purged."""
        run = await journal.forgotten_saga(self._id)
        if run is None or run.start.run != self._run:
            raise self._purged_error()
        state = SagaJournalState()
        state.done = get_purged_outcome(run)
        return state

    def _check_returns_none(self) -> None:
        """Raise `SagaPurged` for a purged result, unless the function returns None anyway."""
        if self._saga is None or self._saga.resolve_hints()["return"] not in (None, type(None)):
            raise SagaPurged(
                f"saga {self._id} has ended, COMPLETED, and does not run again under this id; its "
                "result was kept for saga_retention: keep it yourself, or raise that setting",
                saga=self._id,
            )

    def _blocked_error(self, reason: str) -> TransactionError:
        return TransactionError(
            f"saga {self._id} cannot continue in this process: {reason}. `syncpoint sagas show "
            f"{self._id}` lists the options; then ask for its result again"
        )

    def _purged_error(self) -> TransactionError:
        message = (
            f"the log has no saga {self._id} of this call any more: it ended longer ago than "
            "saga_retention, or the transaction that was to start it aborted"
        )
        has_started = self._transaction is None or self._transaction.outcome is Outcome.COMMITTED
        return SagaPurged(message, saga=self._id) if has_started else TransactionError(message)

    # Converting the outcome.

    def _return_or_raise(self, done: SagaFinished) -> Any:
        if done.terminated is not None:
            left = tuple(skipped.step for skipped in done.skipped)
            raise SagaTerminated(self._id, done.terminated.by, done.terminated.reason, left)
        if done.state is SagaState.COMPLETED:
            if not done.result:
                self._check_returns_none()
            return self._decode_result(done.result or NULL_RESULT)
        if done.state is SagaState.COMPENSATED:
            cause = self._rebuild_exception(done.cause)
            raise SagaCompensated(self._id, _format_cause(done.cause)) from cause
        remaining = [
            f"{skipped.step} was skipped by {skipped.by}: {skipped.reason}"
            for skipped in done.skipped
        ]
        raise self._compensation_error(done.cause, tuple(remaining))

    def _decode_result(self, result: bytes) -> Any:
        if self._saga is None:
            return to_plain(result)
        return self._saga.result_codec.decode(result, ignore_unknown=True)

    def _compensation_error(
        self, cause: CompensationCause | None, remaining: tuple[str, ...]
    ) -> CompensationFailed:
        error = CompensationFailed(self._id, _format_cause(cause), remaining)
        error.__cause__ = self._rebuild_exception(cause)
        return error

    def _rebuild_exception(self, cause: CompensationCause | None) -> Exception | None:
        """Return the exception that caused compensation, as its own class if it is declared."""
        if cause is None:
            return None
        step = self._runtime.registry.find_step(cause.step)
        if step is not None:
            return step.error_codec.decode(cause.value)
        if cause.value and not cause.step and self._saga is not None:
            return self._saga.error_codec.decode(cause.value)
        return _to_step_failed(cause)


class RemoteHandle(RunHandle):
    """A `Handle` that reads the outcome of another service's saga through its declaration."""

    @property
    def _runs_elsewhere(self) -> bool:
        return True

    def _return_or_raise(self, done: SagaFinished) -> Any:
        assert isinstance(self._saga, RemoteDefinition)
        if (refusal := self._saga.find_refusal(done)) is not None:
            raise refusal
        return super()._return_or_raise(done)

    def _decode_result(self, result: bytes) -> Any:
        assert isinstance(self._saga, RemoteDefinition)
        return super()._decode_result(self._saga.import_result(self._id, result))

    def _rebuild_exception(self, cause: CompensationCause | None) -> Exception | None:
        """Return the cause as text, since the step that it names is not one of this service."""
        return None if cause is None else _to_step_failed(cause)


def _describe_parked_step(saga: str, state: SagaJournalState) -> str:
    command = format_command("sagas", "resume", saga, "--reason", "TEXT")
    return (
        f"{saga} is parked, {explain_parked_step(state.parked_steps[0])}. {STEP_FIXES}. Then run "
        f"`{command}`, and ask for the result again. {STEP_FAILED_FIX}"
    )


def _add_fixes(reason: str) -> str:
    return f"{reason}. {FUNCTION_FIXES}" if reason.startswith(FUNCTION_RAISED) else reason


def _to_step_failed(cause: CompensationCause) -> StepFailed:
    if not cause.error:  # a declared error, of a step that this process does not have
        name, _, text = format_declared_error(cause.value).partition(": ")
        return StepFailed(name, text)
    return StepFailed(cause.error, cause.message)


def _format_cause(cause: CompensationCause | None) -> str:
    if cause is None:
        return "its reason is not known"
    if not cause.error:
        return format_declared_error(cause.value)
    return f"{cause.error}: {cause.message}" if cause.message else cause.error


class LookupHandle:
    """A `Handle` for a saga known only by its id. Each call looks the run up in the log."""

    def __init__(self, runtime: SagaRuntime, saga_id: str) -> None:
        self._runtime = runtime
        self._id = saga_id

    def __repr__(self) -> str:
        return f"<saga {self._id}>"

    @property
    def id(self) -> str:
        return self._id

    async def result(self) -> Any:
        return await (await _read_when_available(self._runtime, self._resolve)).result()

    async def status(self) -> SagaState:
        return await (await self._resolve()).status()

    async def doing(self) -> list[str]:
        return await (await self._resolve()).doing()

    async def progress(self) -> Any:
        return await (await self._resolve()).progress()

    @not_discardable("sagas.blocking.handle(id).send(...)")
    async def send(self, event: str, value: object = None, *, key: str | None = None) -> None:
        await event_sending.send(self._runtime, self._id, event, value, key)

    @not_discardable("sagas.blocking.handle(id).cancel(...)")
    async def cancel(self, reason: str) -> None:
        await (await self._resolve()).cancel(reason)

    async def _resolve(self) -> RunHandle:
        """Return the handle of the run that has this id. Raises `NoSuchSaga`."""
        services = self._runtime.registry.services
        start = (await find_or_move_saga(self._runtime.engine(), self._id, services.name)).start
        saga = self._runtime.registry.find_saga(start.definition)
        if saga is not None and services.explain_foreign(read_start_record(start).service, saga):
            saga = None  # another service's function with the same name
        return RunHandle(self._runtime, saga, self._id, start.saga, start.run)


class OutboxHandle(LookupHandle):
    """A `Handle` for a saga that was stored in the saga outbox, and so has no run yet.

    Args:
        saga: The saga function or remote saga, if this process has one.
        name: The name of the saga function in the log.
        body: The start record, which a saga that is found under the id must match.
    """

    def __init__(
        self,
        runtime: SagaRuntime,
        saga: SagaDefinition | None,
        name: str,
        saga_id: str,
        body: SagaStartRecord,
    ) -> None:
        super().__init__(runtime, saga_id)
        self._saga = saga
        self._name = name
        self._body = body

    async def send(self, event: str, value: object = None, *, key: str | None = None) -> None:
        await (await self._resolve()).send(event, value, key=key)

    async def _resolve(self) -> RunHandle:
        service = self._body.service.name if self._body.service else ""
        try:
            start = (await find_or_move_saga(self._runtime.engine(), self._id, service)).start
        except NoSuchSaga:
            raise NoSuchSaga(
                self._id,
                "the transaction that enqueued it is still open or was rolled back, or its row is "
                "held in the saga outbox. Use its handle after the commit",
            ) from None
        requested = starts.build_start(self._name, start.saga, start.run, self._body)
        starts.check_same_saga(start, requested, "")
        kind = RemoteHandle if isinstance(self._saga, RemoteDefinition) else RunHandle
        return kind(self._runtime, self._saga, self._id, start.saga, start.run)
