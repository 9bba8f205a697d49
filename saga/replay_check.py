"""Replay journals against the saga functions of this process, without side effects.

The check runs the state machine that a worker runs, but performs only the actions that run the saga
function. No append is ever confirmed, so the state machine never asks for a step to be called.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterable, Sequence
from contextlib import aclosing
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.model import MemberId, SagaStart
from syncpoint.coordinator.passwords import VALUE_MASK
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.url_masking import mask_urls

from .core.events import (
    ActivationCompleted,
    ActivationFailed,
    EventDelivered,
    FunctionRaised,
    JournalLoaded,
    ReleaseSaga,
    ResumeFunction,
    SagaInput,
    StartFunction,
)
from .core.model import CompensationCause, JournalEntry, WriterToken
from .core.park_advice import FUNCTION_RAISED
from .core.protocol import RAISED_BEFORE_TIMER, SagaPhase, SagaStateMachine
from .core.service import ServiceIdentity
from .core.state import SagaJournalState
from .core.timers import TimerTracker, to_timeout_ms
from .journal import codec, envelopes
from .journal.export import StoredJournal, read_export, read_log
from .journal.starts import get_arguments, get_started_ms
from .journal.workers import suggest_declarations
from .registry import SagaRegistry
from .replay.context_variables import SagaContext
from .replay.loop import verify_asyncio
from .serialization.values import RecordedByNewerCode
from .worker.concurrency.thread_pool import SagaThreadPool
from .worker.evictable_function import EvictableFunction
from .worker.extension import list_runtimes
from .worker.ownership import explain_newer_step

ProblemKind = Literal["parked", "unclaimed", "fails", "unreadable", "moved", "expired"]


class ReplayProblem(msgspec.Struct, frozen=True):
    """A saga that the checked code could not continue, or would continue at another time.

    Attributes:
        saga: The saga's id.
        function: The name of its saga function.
        kind: "parked" if a worker would park it, "unclaimed" if no worker would take it, "fails" if
            its function raises on replay, "unreadable" if its journal cannot be decoded, "moved" if
            a pending timer gets another due time, or "expired" if a new timeout would cancel it.
        reason: The explanation.
        already_parked: True if it is parked in the journal already.
    """

    saga: str
    function: str
    kind: ProblemKind
    reason: str
    already_parked: bool = False

    def __str__(self) -> str:
        already = ", already parked" if self.already_parked else ""
        return f"{self.saga} ({self.function}{already}): {self.kind}: {self.reason}"


class ReplayReport(msgspec.Struct):
    """Result of a replay check.

    Attributes:
        checked: The number of sagas that were checked, including those with a problem.
        problems: The sagas that the code could not continue as recorded.
        skipped: The number of unchecked sagas of every other named service.
    """

    checked: int = 0
    problems: list[ReplayProblem] = []
    skipped: dict[str, int] = {}


async def check_unfinished(coordinator: Coordinator, export_file: Path | None) -> ReplayReport:
    """Replay the sagas of an export, or else those of the coordinator's log."""
    journals = read_log(coordinator.log_url) if export_file is None else read_export(export_file)
    async with aclosing(journals):
        return await check_journals(coordinator, journals)


async def check_journals(
    coordinator: Coordinator, journals: AsyncIterable[StoredJournal]
) -> ReplayReport:
    """Replay journals against the sagas defined on a coordinator, which need not be open.

    Raises:
        ConfigurationError: No saga is defined, or a definition is invalid.
    """
    services = [runtime.registry for runtime in list_runtimes(coordinator)]
    if not services:
        raise ConfigurationError(
            "no saga is defined on this coordinator: import all sagas first, for example with "
            "--app shop.orders:coordinator"
        )
    verify_asyncio()
    for registry in services:
        registry.check()
    report = ReplayReport()
    async for journal in journals:
        try:
            _check_journal(services, _decode(coordinator, journal), report)
        except ValueError as error:
            report.checked += 1
            problem = ReplayProblem(journal.saga, journal.function, "unreadable", str(error))
            report.problems.append(problem)
    return report


def _start_record(journal: StoredJournal) -> SagaStart:
    return SagaStart(journal.saga, journal.run, journal.function, journal.start)


def _decode(coordinator: Coordinator, journal: StoredJournal) -> StoredJournal:
    """Apply the coordinator's payload codec to a journal that was exported in encoded form."""
    payloads = coordinator._payloads
    start = envelopes.decode_start(payloads, _start_record(journal))
    entries = [envelopes.decode_entry(payloads, entry) for entry in journal.entries]
    return msgspec.structs.replace(journal, start=start.body, entries=entries)


def _check_journal(
    services: Sequence[SagaRegistry], journal: StoredJournal, report: ReplayReport
) -> None:
    service = envelopes.outline_start(_start_record(journal)).service
    registry = next(
        (registry for registry in services if journal.function in registry.functions), None
    )
    if service and _is_foreign(service, services, journal.function):
        report.skipped[service.name] = report.skipped.get(service.name, 0) + 1
        return
    body = codec.decode_start(journal.start, run=journal.run)
    entries = tuple(
        codec.decode_entry(data, run=journal.run, number=number)
        for number, data in enumerate(journal.entries)
    )
    state = SagaJournalState.from_entries(entries)
    if state.done is not None:
        return  # it ended while the log was being read
    verdict: tuple[ProblemKind, str] | None
    if registry is None:
        fix = f"if it was renamed, use @sagas.saga(name={journal.function!r})"
        verdict = "unclaimed", f"no saga function is named {journal.function}; {fix}"
    elif reason := _explain_unclaimed(registry, journal.function, body.service, state):
        verdict = "unclaimed", reason
    else:
        verdict = _replay(registry, journal, body, entries, state)
    report.checked += 1
    if verdict is not None:
        problem = ReplayProblem(journal.saga, journal.function, *verdict, bool(state.parked))
        report.problems.append(problem)


def _is_foreign(recorded: ServiceIdentity, services: Sequence[SagaRegistry], function: str) -> bool:
    """Return True for a saga of another named service, unless this looks like a renamed one."""
    if not recorded.name:
        return False
    for registry in services:
        if registry.services.has_name(recorded.name):
            return False
        saga = registry.find_saga(function)
        if saga is not None:
            current = registry.services.identity_for(saga)
            if not current.name or current.program == recorded.program:
                return False
    return True


def _explain_unclaimed(
    registry: SagaRegistry, function: str, recorded: ServiceIdentity | None, state: SagaJournalState
) -> str:
    """Return why no worker of `registry` would take the saga, or an empty string."""
    saga = registry.get_saga(function)
    if recorded is not None:
        current = registry.services.identity_for(saga)
        if recorded.program == current.program:
            # The check runs on another machine and in another directory than the workers.
            recorded = msgspec.structs.replace(recorded, file=current.file, host=current.host)
        if reason := registry.services.explain_foreign(recorded, saga):
            return (
                f"it belongs to service {recorded.display_name} ({reason}); if that is "
                "this service, use "
                f"Sagas(formerly=[{recorded.short_name!r}])"
            )
    missing = {step.started.name for step in state.steps_to_undo()} - registry.steps.keys()
    if missing:
        return f"no step is named {', '.join(sorted(missing))}{suggest_declarations(missing)}"
    return explain_newer_step(state, registry.find_step)


def _replay(
    registry: SagaRegistry,
    journal: StoredJournal,
    body: codec.SagaStartRecord,
    entries: tuple[JournalEntry, ...],
    state: SagaJournalState,
) -> tuple[ProblemKind, str] | None:
    saga = registry.get_saga(journal.function)
    started_ms = get_started_ms(journal.run, body)
    read_ms = now_ms() if journal.exported_ms is None else journal.exported_ms
    time_ms = max([read_ms, *(entry.clock_ms for entry in entries)])
    machine = SagaStateMachine(WriterToken("0" * 16), MemberId("replay-check"), started_ms)
    context = SagaContext(registry.context_variables, saga.name, body.context)
    try:
        context.check(step.started for step in state.steps_to_undo())
    except TransactionError as error:
        return "unclaimed", str(error)
    function = EvictableFunction(
        saga, get_arguments(body, entries), journal.run, SagaThreadPool(1), context
    )
    events: deque[SagaInput] = deque([JournalLoaded(entries)])
    parked = ""
    received_new_event = False
    try:
        while events:
            for action in machine.step(events.popleft()):
                if isinstance(action, ReleaseSaga):
                    parked = action.parked
                elif isinstance(action, StartFunction | ResumeFunction):
                    if isinstance(action, ResumeFunction) and isinstance(
                        action.response, EventDelivered
                    ):
                        received_new_event |= action.response.sent in state.undelivered
                    events.append(_run_activation(function, action))
    except RecordedByNewerCode as error:
        return "unclaimed", str(error)
    finally:
        function.drop()
    if parked or machine.phase is SagaPhase.PARKED:
        parked = parked or machine.journal_state.parked
        has_raised = parked.startswith((RAISED_BEFORE_TIMER, FUNCTION_RAISED))
        return "fails" if has_raised else "parked", parked
    # After an event that no worker has delivered yet, an exception may be the intended result.
    if isinstance(function.outcome, FunctionRaised) and entries and not received_new_event:
        cause = function.outcome.cause
        recorded = machine.journal_state.cause
        if recorded is not None and _mask_cause(recorded) == _mask_cause(cause):
            return "fails", f"the function raises {cause.error or cause.step}: {cause.message}"
    verdict = _check_calls(registry, state)
    if verdict or machine.journal_state.cause is not None:
        return verdict
    fix = "; use `sagas.version` to keep the previous timers for running sagas"
    if reason := machine.timers.explain_expired(time_ms):
        return "expired", reason + fix
    if state.pivot is None:
        verdict = _check_deadline(machine.timers, state, saga.timeout, started_ms, time_ms)
    reason = _explain_moved(machine, state, received_new_event=received_new_event)
    return verdict or (("moved", reason + fix) if reason else None)


def _check_deadline(
    timers: TimerTracker, state: SagaJournalState, timeout: float | None, start_ms: int, at_ms: int
) -> tuple[ProblemKind, str] | None:
    """Compare the saga's timeout with that of its last owner, at the time `at_ms`."""
    old_ms = timers.recorded_timeout_ms
    new_ms = to_timeout_ms(timeout)
    old, new = ("none" if ms is None else f"{ms / 1000:.10g} s" for ms in (old_ms, new_ms))
    if state.idle is not None and not state.idle.events:  # nothing can end its sleep earlier
        at_ms = max(at_ms, timers.earliest_due_ms() or 0)
    if new_ms is not None and new_ms != old_ms and start_ms + new_ms < at_ms:
        return "expired", (
            f"the saga's timeout of {new} ends at {_format_time(start_ms + new_ms)}, so a "
            "worker would compensate it; raise the timeout, or wait until the saga has ended"
        )
    moved = f"the saga's timeout changes from {old} to {new}, counted from its start"
    return None if old_ms in (None, new_ms) else ("moved", moved)


def _explain_moved(
    machine: SagaStateMachine, state: SagaJournalState, *, received_new_event: bool
) -> str:
    """Compare the timers of a replayed function with those that the journal has as pending."""
    old_ms = state.idle.until_ms if state.idle else None
    new_ms = machine.timers.earliest_due_ms()
    if old_ms is not None and old_ms != new_ms and not received_new_event:
        new = "is not set at that point" if new_ms is None else f"is due at {_format_time(new_ms)}"
        return f"its next timer was due at {_format_time(old_ms)}, and now {new}"
    has_new_wait = machine.journal_state.event_schemas.keys() != state.event_schemas.keys()
    has_new_step = machine.journal_state.steps.keys() != state.steps.keys()
    return machine.timers.explain_moved(exceeds_journal=has_new_step or has_new_wait)


def _format_time(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms // 1000, UTC).isoformat()


def _mask_cause(cause: CompensationCause) -> CompensationCause:
    """Mask the URLs in a cause, which an old journal may contain whole."""
    return msgspec.structs.replace(cause, message=mask_urls(cause.message, VALUE_MASK))


def _check_calls(registry: SagaRegistry, state: SagaJournalState) -> tuple[ProblemKind, str] | None:
    """Bind the steps and compensations that a worker may still call, without calling them."""
    for step in state.steps_to_undo():
        started = step.started
        definition = registry.get_step(step.started.name)
        try:
            if not step.has_ended and state.cause is None:
                definition.bind_arguments(started.arguments)
            if started.kind.compensatable and not state.is_past_pivot:
                definition.bind_compensation(step.result, started.arguments)
        except TransactionError as error:
            return "unclaimed", str(error)
    return None


def _run_activation(
    function: EvictableFunction, action: StartFunction | ResumeFunction
) -> ActivationCompleted | ActivationFailed:
    try:
        commands = function.activate(action)
    except RecordedByNewerCode:
        raise
    except TransactionError as error:
        return ActivationFailed(str(error))
    return ActivationCompleted(tuple(commands), function.outcome)
