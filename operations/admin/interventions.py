"""Apply an operator's action to a saga or a long running action (LRA), and list the choices.

The CLI, the API and the dashboard share this code. Only the decision log is needed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.errors import ConfigurationError, ProtocolError
from syncpoint.coordinator.log.base import Log
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.saga.core import interventions, marks
from syncpoint.saga.core.interventions import InterventionResult
from syncpoint.saga.core.marks import describe_consequences
from syncpoint.saga.core.model import LOCK_STEP, OperationKind, StepMarked
from syncpoint.saga.core.state import SagaJournalState
from syncpoint.saga.journal import store
from syncpoint.saga.journal.codec import is_lra
from syncpoint.saga.journal.envelopes import without_payload_codec
from syncpoint.saga.worker.locks import list_saga_locks

from ..lra import interventions as lra_interventions
from ..lra.journal import LRAJournalState, LRAStore
from ..lra.model import LongRunningAction
from .saga_children import find_remaining_children

_PROPOSALS = {
    "retry": "would be retried now",
    "succeed": "would have that operation marked as succeeded",
    "fail": "would have that operation marked as failed",
    "terminate": "would be terminated",
    "cancel": "would be cancelled",
    "compensate": "would be compensated",
    "resume": "would be resumed",
    "skip": "would skip that compensation",
}
VERBS = tuple(_PROPOSALS)

_SAGA_WIDE = {
    "retry": marks.retry,
    "resume": interventions.resume,
    "cancel": interventions.cancel,
    "compensate": interventions.compensate,
    "terminate": marks.terminate,
}
_LRA_CANCELLATION = "The action is cancelled, and all its participants are asked to compensate."
_LRA_CONSEQUENCES = {
    "cancel": _LRA_CANCELLATION,
    "compensate": _LRA_CANCELLATION,
    "resume": "The action's failure is acknowledged, which ends it. No participant is called.",
}
"""The verbs that reach an LRA through its saga events."""


class Intervention(msgspec.Struct, frozen=True):
    """An operator's request.

    Attributes:
        verb: One of `VERBS`.
        step: A step's id or unambiguous name, or an LRA participant's number or URL. Empty selects
            the only one that is failing or in progress.
        result: For `succeed`, the step's result as parsed JSON or as `msgspec.Raw`.
    """

    verb: str
    by: str
    reason: str
    step: str = ""
    result: Any = None


class SagaChoice(msgspec.Struct, frozen=True):
    """An action available for a saga.

    Attributes:
        step: The step of `skip`, `succeed` or `fail`.
        operation: "step" or "compensation", for `succeed` and `fail`.
        result_schema: The JSON schema of the result for `succeed`, if it is known.
    """

    verb: str
    step: str = ""
    operation: str = ""
    result_schema: str = ""


async def apply_intervention(
    journal: Journal,
    saga: str,
    request: Intervention,
    *,
    dry_run: bool = False,
    check: Callable[[InterventionResult], None] | None = None,
) -> InterventionResult | None:
    """Validate an operator's request, state its consequences and record it.

    Args:
        journal: The decision log, with the payload codec if there is one.
        saga: The id of a saga or an LRA.
        request: The request.
        dry_run: Record nothing.
        check: Sees each result before it is recorded, and may raise to prevent that. It is called
            again if another entry is appended concurrently.

    Returns:
        The result, or None if there is no such saga.

    Raises:
        LogUnavailable: The request may or may not be recorded.
        ValueError: The journal is damaged, too new or encoded. `terminate` works nonetheless.
        ProtocolError: The journal is inconsistent. `terminate` works nonetheless.
    """
    if request.verb not in VERBS:
        raise ConfigurationError(f"there is no action {request.verb!r}: use {', '.join(VERBS)}")

    def review(result: InterventionResult) -> InterventionResult:
        default = result.message if result.event is None else _PROPOSALS[request.verb]
        result = replace(result, proposal=result.proposal or default)
        if check is not None:
            check(result)
        return result

    def decide(lra: LongRunningAction) -> lra_interventions.Evaluation:
        result, events = lra_interventions.evaluate(
            lra, request.verb, request.step.strip(), request.by, request.reason
        )
        return review(result), [] if dry_run else events

    # If another entry is appended first, the request is evaluated again on the new state.
    while run := await journal.find_saga(saga):
        is_action = is_lra(run.start)
        if is_action and request.verb not in _LRA_CONSEQUENCES and await _read_lra(journal, run):
            return await lra_interventions.intervene(journal, run.start.run, decide)
        state: SagaJournalState | None
        try:
            state = await store.read_state(journal, run)
        except ValueError, ProtocolError:
            if request.verb != "terminate":
                raise
            state = None
        if state is None and run.ended_ms is not None:
            return review(InterventionResult("has ended"))
        result = review(await _evaluate(journal, run, state, request))
        if dry_run or result.event is None:
            return result
        if state is not None:  # after the review, so that a claim does not invalidate a preview
            result = await store.end_if_unstarted(journal, run, state, result)
        # Daemons read LRAs without the codec, and a codec that cannot decode may have a wrong key.
        target = without_payload_codec(journal) if is_action or state is None else journal
        number = run.entries if state is None else state.entries
        if await store.append_intervention(target, run, number, result):
            return result
    return None


async def _evaluate(
    journal: Journal, run: SagaRun, state: SagaJournalState | None, request: Intervention
) -> InterventionResult:
    by = request.by
    reason = request.reason
    step = request.step.strip()
    if state is None:
        result = marks.terminate(None, by, reason)
    elif request.verb == "succeed":
        value = msgspec.json.encode(request.result).strip()
        result = marks.succeed(state, step, value, by, reason)
    elif request.verb == "fail":
        result = marks.fail(state, step, by, reason)
    elif request.verb == "skip":
        result = interventions.skip(state, step, by, reason)
    else:
        result = _SAGA_WIDE[request.verb](state, by, reason)
    if state is not None and isinstance(result.event, StepMarked):
        result = marks.reject_repeated_mark(state, result.event, is_named=bool(step)) or result
    if result.event is None:
        return result
    if is_lra(run.start) and request.verb in _LRA_CONSEQUENCES:
        return replace(result, consequences=(_LRA_CONSEQUENCES[request.verb],))
    locks: list[str] = []
    if state is None or any(call.started.name == LOCK_STEP for call in state.steps.values()):
        locks = await list_saga_locks(cast(Log, without_payload_codec(journal)), run.start.run)
    consequences = describe_consequences(state, result.event, locks)
    if state is None:
        return replace(result, consequences=consequences)
    children = await find_remaining_children(journal, run.start.run, state, result.event)
    return replace(result, consequences=consequences, children=children)


def list_consequences(result: InterventionResult) -> tuple[str, ...]:
    """Return all consequences for display, beginning with the children that keep running."""
    return (*marks.describe_remaining_children(result.children), *result.consequences)


async def _read_lra(journal: Journal, run: SagaRun) -> LongRunningAction | None:
    """Return an LRA's state, or None if its journal is unreadable."""
    try:
        state = await LRAStore(journal).read(LRAJournalState(run.start.run))
    except ValueError:
        return None
    return None if state is None else state.lra


async def list_choices(journal: Journal, run: SagaRun) -> list[SagaChoice]:
    """Return the actions that apply to a saga or an LRA. Raises `LogUnavailable`."""
    if run.ended_ms is not None:
        return []
    try:
        state = await store.read_state(journal, run)
    except ValueError, ProtocolError:
        return [SagaChoice("terminate")]
    choices = [
        SagaChoice(verb)
        for verb in ("resume", "cancel", "compensate")
        if _SAGA_WIDE[verb](state, "", "").event is not None
    ]
    if not is_lra(run.start):
        choices += _list_step_choices(state)
    elif lra := await _read_lra(journal, run):
        choices += _list_participant_choices(lra)
    return [*choices, SagaChoice("terminate")]


def _list_step_choices(state: SagaJournalState) -> Iterator[SagaChoice]:
    active = marks.list_active_steps(state)
    for step in state.steps_to_undo():
        is_blocked = state.cause is not None and state.children.is_blocked(step.id)
        if is_blocked or (step.is_parked and step.compensation is not None):
            yield SagaChoice("skip", step.id)
    if any(not step.keeps_mark for step in active):
        yield SagaChoice("retry")
    for step in active:
        if step.compensation is not None:
            yield SagaChoice("succeed", step.id, OperationKind.COMPENSATION)
            yield SagaChoice("fail", step.id, OperationKind.COMPENSATION)
        elif step.forward.mark is None or step.forward.awaits_result:
            if not marks.explain_success_impossible(state, step):
                schema = state.result_schemas.get(step.started.name, b"").decode()
                yield SagaChoice("succeed", step.id, OperationKind.STEP, schema)
            yield SagaChoice("fail", step.id, OperationKind.STEP)


def _list_participant_choices(lra: LongRunningAction) -> Iterator[SagaChoice]:
    if lra.has_pending_callbacks:
        yield SagaChoice("retry")
    is_cancelled = lra.outcome == "cancel"
    operation = OperationKind.COMPENSATION if is_cancelled else OperationKind.STEP
    for number, participant in enumerate(lra.participants):
        if participant.why and lra.next_callback(number):
            yield SagaChoice("skip", str(number))
            if not participant.nested and not participant.has_failed:
                yield SagaChoice("succeed", str(number), operation, '{"type":"null"}')
