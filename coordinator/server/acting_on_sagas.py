"""Operator actions on sagas: cancel, resume, compensate, skip a compensation, send an event."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import (
    PayloadCodecError,
    ProtocolError,
    TransactionError,
    one_line,
)
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.lra.codec import is_action
from syncpoint.coordinator.lra.journal import select_journal
from syncpoint.coordinator.lra.skipping import skip_participant
from syncpoint.coordinator.operating.sagas import every_run, view_saga
from syncpoint.coordinator.server.acting import Ask, checked_reason
from syncpoint.coordinator.server.answers import Done
from syncpoint.coordinator.server.many import MANY_MOST, One, shown_filter
from syncpoint.coordinator.server.problems import Problem, changed
from syncpoint.coordinator.server.sagas import SagaFilter, opened
from syncpoint.saga import intervening, journals, sending
from syncpoint.saga.course import Course
from syncpoint.saga.intervening import Judgement

_VERBS: dict[str, Callable[[Course, str, str], Judgement]] = {
    "cancel": intervening.cancel,
    "resume": intervening.resume,
    "compensate": intervening.compensate,
}
_WOULD = {
    "cancel": "would be cancelled",
    "resume": "would be resumed",
    "compensate": "would be compensated",
    "skip": "would skip that compensation",
}


class AskSkip(Ask, frozen=True, kw_only=True):
    """Request to skip the compensation of `step`."""

    step: str

    @property
    def about(self) -> str:
        return self.step


class AskSend(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Request to send an event to a saga.

    The payload is `value`, or `text` to be parsed like command-line input. Of several events with
    the same `key`, only the first is delivered.
    """

    event: str
    value: Any = None
    text: str = ""
    key: str | None = None
    reason: str = ""
    dry_run: bool = False

    @property
    def about(self) -> str:
        """The event name for the audit log, which must not contain application data."""
        return self.event


class AskManySagas(SagaFilter, frozen=True, kw_only=True):
    """Request to act on all unfinished sagas that match a filter.

    `version` is the value that the dry run returned.
    """

    reason: str
    version: str = ""
    dry_run: bool = True

    @property
    def about(self) -> str:
        """The filter, for the audit log."""
        return shown_filter(self, SagaFilter.__struct_fields__)


async def intervene_in_many(
    coordinator: Coordinator, verb: str, request: AskManySagas, by: str
) -> list[One]:
    """Return one pending intervention for each unfinished saga that matches the filter.

    Sagas to which `verb` does not apply reject it when the intervention runs.
    """
    checked_reason(request.reason)
    request.check()
    sagas, targets = await opened(coordinator), []
    async for run in every_run(sagas, ended_too=False):
        if request.has(await view_saga(sagas, run)):
            item_request = Ask(
                reason=request.reason, version=str(run.entries), dry_run=request.dry_run
            )
            act = partial(_intervene, sagas.journal, run.start.saga, verb, item_request, by)
            targets.append(One(run.start.saga, item_request.version, act))
        if len(targets) > MANY_MOST:
            break
    return targets


async def intervene(coordinator: Coordinator, saga: str, verb: str, request: Ask, by: str) -> Done:
    """Append an operator action to the saga's journal, where the saga's owner picks it up."""
    checked_reason(request.reason)
    return await _intervene((await opened(coordinator)).journal, saga, verb, request, by)


async def _intervene(journal: Journal, saga: str, verb: str, request: Ask, by: str) -> Done:
    run = await journal.find_saga(saga)
    if run is None:
        raise Problem(404, f"there is no saga {saga}", "check the list of sagas")
    if str(run.entries) != request.version:
        raise changed(f"saga {saga}", str(run.entries))
    evaluate = partial(_judge, saga, verb, request, by)
    result: Judgement | None
    try:
        if isinstance(request, AskSkip) and is_action(run.start):
            result = await skip_participant(
                journal, run.start.run, request.step, by, checked_reason(request.reason),
                dry_run=request.dry_run,
            )  # fmt: skip
            if result is not None and result.contradicts:
                raise Problem(
                    409, f"saga {saga} {result.told}", "see its page for the available actions"
                )
        elif request.dry_run:
            result = evaluate(Course.read(await journals.read_entries(journal, run.start.run)))
        else:
            result = await journals.intervene(await select_journal(journal, saga), saga, evaluate)
    except (ValueError, ProtocolError) as error:
        raise _unreadable(saga, error) from error
    if result is None:
        raise Problem(404, f"there is no saga {saga}", "it has finished and was purged")
    needless = result.event is None
    message = _WOULD[verb] if request.dry_run and not needless else result.told
    return Done(dry_run=request.dry_run, said=f"saga {saga} {message}", needless=needless)


async def send_event(coordinator: Coordinator, saga: str, request: AskSend, by: str) -> Done:
    """Append an event to the saga's journal, where the saga's owner picks it up."""
    journal = await select_journal((await opened(coordinator)).journal, saga)
    try:
        value = sending.read_value(request.text) if request.text else request.value
        sent = sending.made(request.event, value, request.key or None, by)
    except TransactionError as error:
        raise Problem(400, one_line(error), "see /api/v1/openapi.json") from error

    def evaluate(state: Course) -> Judgement:
        result = intervening.send(state, sent)
        return Judgement(result.told, contradicts=result.contradicts) if request.dry_run else result

    try:
        result = await journals.intervene(journal, saga, evaluate)
    except (ValueError, ProtocolError) as error:
        raise _unreadable(saga, error) from error
    if result is None:
        raise Problem(404, f"there is no saga {saga}", "it was never started, or has ended")
    if result.contradicts:
        raise Problem(409, f"saga {saga} {result.told}", "see its page")
    needless = result.event is None and not request.dry_run
    return Done(dry_run=request.dry_run, said=f"saga {saga} {result.told}", needless=needless)


def _unreadable(saga: str, error: Exception) -> Problem:
    message = f"the journal of saga {saga} cannot be read: {one_line(error)}"
    if isinstance(error, PayloadCodecError):
        return Problem(409, message, "set payload_codec in the daemon's configuration")
    return Problem(409, message, "run a version of syncpoint that can")


def _judge(saga: str, verb: str, request: Ask, by: str, state: Course) -> Judgement:
    """Evaluate an action against the saga's state; raise `Problem` if it is not allowed."""
    reason = checked_reason(request.reason)
    if isinstance(request, AskSkip):
        result = intervening.skip(state, request.step, by, reason)
    else:
        result = _VERBS[verb](state, by, reason)
    if result.contradicts:
        raise Problem(409, f"saga {saga} {result.told}", "see its page for the available actions")
    return result
