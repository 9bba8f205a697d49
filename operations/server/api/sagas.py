"""Queries and actions on sagas and long running actions (LRAs), for the API and the dashboard."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import aclosing
from hashlib import blake2s
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import (
    ConfigurationError,
    PayloadCodecError,
    ProtocolError,
    TransactionError,
    one_line,
)
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.core import interventions
from syncpoint.saga.core.failing import FailureThreshold
from syncpoint.saga.core.interventions import InterventionResult
from syncpoint.saga.core.model import AttemptFailed, AttemptRetried, JournalEntry, StepFailure
from syncpoint.saga.core.state import SagaJournalState
from syncpoint.saga.core.timeline import Timeline
from syncpoint.saga.journal import store
from syncpoint.saga.journal.codec import is_lra
from syncpoint.saga.journal.envelopes import with_payload_codec
from syncpoint.saga.journal.listing import PARKED, SagaSelection, count_matching, select_sagas
from syncpoint.saga.journal.text_search import SearchCoverage

from ...admin.bulk import BulkTarget, SearchGap, format_filter, iter_run_targets, iter_saga_targets
from ...admin.codec_check import require_codec_to_append
from ...admin.interventions import (
    Intervention,
    SagaChoice,
    apply_intervention,
    list_choices,
    list_consequences,
)
from ...admin.roles import SAGA_RULES
from ...admin.saga_labels import label_intervention
from ...admin.saga_outbox import find_waiting
from ...admin.saga_summary import list_held_events
from ...admin.saga_values import InvalidResult, parse_step_result
from ...admin.sagas import (
    SagaDetail,
    SagaReader,
    SagaView,
    UnreadableSaga,
    describe_saga,
    explain_views,
    iter_selected_sagas,
)
from ...lra.journal import select_journal
from ..errors import HTTPProblem, version_conflict
from ..monitor.poller import PollResult
from .saga_outbox import add_rows, describe_unlisted, show_waiting
from .schemas import ActionResult, AvailableAction, SagaListResponse, SagaResponse
from .transactions import ActionRequest, validate_reason

MAX_PAGE_SIZE = 200

_STEP_TEXTS = {
    "retry": ("Retry now", "starts the next attempt without waiting; use it after a fix"),
    "succeed": (
        "Mark as succeeded",
        "the step did take effect, or you did it manually: the saga continues with your result",
    ),
    "fail": (
        "Mark as failed",
        "the step must not be tried again: the saga function gets an exception",
    ),
    "terminate": (
        "Terminate",
        "ends the saga now and releases its locks; nothing more is run or compensated",
    ),
    "resume": ("Resume", "retries the saga once you have fixed the cause"),
    "cancel": ("Cancel", "compensates all of its steps, unless the pivot has started"),
    "compensate": (
        "Compensate",
        "compensates from the journal alone, without running the saga function",
    ),
    "skip": (
        "Skip a compensation",
        "the saga no longer waits for it: undo the step's effects manually",
    ),
}
_COMPENSATION_TEXTS = _STEP_TEXTS | {
    "succeed": ("Mark as succeeded", "you have undone the step manually: the saga continues"),
    "fail": (
        "Mark as failed",
        "the step cannot be undone: the saga continues without it, and ends as failed to "
        "compensate",
    ),
}


def describe_choice(choice: SagaChoice, timeline: Timeline) -> AvailableAction:
    """Return the API's description of an action that is available for a saga."""
    is_compensation = choice.operation == "compensation" or choice.verb == "skip"
    label, explanation = (_COMPENSATION_TEXTS if is_compensation else _STEP_TEXTS)[choice.verb]
    role = SAGA_RULES[choice.verb].role
    if not choice.step:
        return AvailableAction(choice.verb, label, explanation, role=role)
    name = next((step.name for step in timeline.steps if step.step == choice.step), choice.step)
    returns_value = choice.result_schema != '{"type":"null"}'
    return AvailableAction(
        choice.verb,
        label,
        f"{name}: {explanation}" if choice.verb == "skip" else explanation,
        {"step": choice.step},
        role=role,
        subject=f"{'compensation of' if is_compensation else 'step'} {name}",
        takes_result=choice.verb == "succeed" and not is_compensation and returns_value,
        result_schema=choice.result_schema,
    )


async def get_saga_reader(coordinator: Coordinator) -> SagaReader:
    """Return a reader for the daemon's saga journals."""
    engine = coordinator._require_engine()
    return SagaReader(
        with_payload_codec(engine.log, engine.payloads),
        await engine.members.alive(),
        FailureThreshold.from_settings(coordinator.settings),
    )


async def show_saga(coordinator: Coordinator, poll: PollResult, saga: str) -> SagaResponse:
    """Return the full details of a saga. The page of one in the log waits for no database."""
    if response := await _show_logged(coordinator, saga):
        return add_rows(response, [row for row in poll.survey.outbox.rows if row.saga == saga])
    waiting = await find_waiting(coordinator, [saga])
    return await _show_logged(coordinator, saga) or show_waiting(saga, waiting)


async def _show_logged(coordinator: Coordinator, saga: str) -> SagaResponse | None:
    reader = await get_saga_reader(coordinator)
    try:
        detail = await describe_saga(reader, saga)
    except UnreadableSaga as error:  # it still needs a page from which to terminate it
        timeline = Timeline(parked=f"its journal cannot be read: {error.__cause__}")
        choices = await list_choices(reader.journal, error.run)
        activity = "" if error.run.ended_ms else PARKED
        detail = SagaDetail(error.run, False, timeline, choices, None, "", activity=activity)
    if detail is None:
        return None
    return SagaResponse(
        saga=detail.run.start.saga,
        run=detail.run.start.run,
        function=detail.run.start.definition,
        version=str(detail.run.entries),
        began_ms=detail.began_ms,
        owner_alive=detail.owner_alive,
        line=detail.line,
        options=[describe_choice(choice, detail.line) for choice in detail.choices],
        service=detail.service.display_name if detail.service else "",
        waits_for=detail.waits_for,
        missing_steps=detail.missing_steps,
        parent=detail.parent,
        children=detail.children,
        omitted_children=detail.omitted_children,
        summary=detail.summarize(),
        is_lra=is_lra(detail.run.start),
        locks=detail.locks,
        activity=detail.activity,
        label=detail.label,
        labels=detail.labels,
        held_events=list_held_events(detail.line),
        explanation=detail.explain(),
        blocker=detail.blocker,
        blocker_options=[describe_choice(choice, detail.line) for choice in detail.blocker_choices],
        failing=FailureThreshold.from_settings(coordinator.settings).select(
            detail.line.retrying, now_ms()
        ),
    )


class SagaFilter(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Filter on a saga's state (or `parked`, or `failing`), function, service and id prefix.

    `activity` is queued, sleeping or running, and selects only unfinished sagas.
    `since` and `until` limit its start time. Each is an age such as `2h`, or an ISO 8601 time.
    `step`, `error` (a class) and `operation` (step or compensation) select a current failure.
    """

    state: str = ""
    activity: str = ""
    function: str = ""
    service: str = ""
    prefix: str = ""
    step: str = ""
    error: str = ""
    operation: str = ""
    since: str = ""
    until: str = ""

    def select(self, *, include_ended: bool = False, containing: str = "") -> SagaSelection:
        """Return the validated filter, or raise a 400 problem."""
        fields = {name: getattr(self, name) for name in SagaFilter.__struct_fields__}
        try:
            return select_sagas(**fields, include_ended=include_ended, containing=containing)
        except ConfigurationError as error:
            problem, _, fix = str(error).rpartition(": ")
            raise HTTPProblem(400, problem, fix) from error


class SagaQuery(SagaFilter, frozen=True, kw_only=True):
    """Query for up to `limit` sagas; `after` is the last run of the previous page.

    `ended` includes the finished sagas that the log retains. `order` is by start time.
    With it, `step` and `error` also select the sagas that such an error has undone.
    `containing` is a part of the id or of a value in the arguments, and needs the role operator.
    """

    containing: str = ""
    ended: bool = False
    order: Literal["oldest", "newest"] = "oldest"
    after: UUID | None = None
    limit: Annotated[int, msgspec.Meta(description=f"Clamped to 1..{MAX_PAGE_SIZE}.")] = 50


async def list_sagas(
    coordinator: Coordinator, poll: PollResult, query: SagaQuery
) -> SagaListResponse:
    """Return a page of matching sagas."""
    selection = msgspec.structs.replace(
        query.select(include_ended=query.ended, containing=query.containing),
        newest_first=query.order == "newest",
        after=RunId(str(query.after)) if query.after else None,
    )
    limit = min(max(query.limit, 1), MAX_PAGE_SIZE)
    views: list[SagaView] = []
    after = None
    reader = await get_saga_reader(coordinator)
    coverage = SearchCoverage.for_request()
    async with aclosing(iter_selected_sagas(reader, selection, coverage)) as selected:
        async for _, view in selected:
            if len(views) == limit:
                after = views[-1].run
                break
            views.append(view)
    views = await explain_views(reader, views)
    after = after or coverage.stopped_after
    gaps = [*coverage.describe_gaps(), *describe_unlisted(poll.survey)]
    if not (after or query.after):
        return SagaListResponse(views, None, len(views), gaps)
    logged = [status for status in poll.survey.statuses if not status.outbox]
    total = count_matching(logged, selection, reader.threshold, reader.alive, now_ms())
    is_outdated = poll.problem or (total or 0) <= len(views)
    return SagaListResponse(views, after, None if is_outdated else total, gaps)


# Actions on one saga, which must still do what their dry run stated


class SagaActionRequest(ActionRequest, frozen=True, kw_only=True):
    """Request to act on a saga. Nothing changes unless `dry_run` is false.

    `version` is that of the dry run or of the saga. It stays valid while the saga only repeats a
    failure.
    """


class StepActionRequest(SagaActionRequest, frozen=True, kw_only=True):
    """Request to act on `step`, given by id or name. By default that is the one in progress."""

    step: str = ""

    @property
    def about(self) -> str:
        return self.step


class SucceedRequest(StepActionRequest, frozen=True, kw_only=True):
    """Request to mark a step as succeeded, with `result` or the JSON text `result_json`."""

    result: Any = None
    result_json: str | None = None

    def parse_result(self) -> Any:
        """Return the step's result; raise a 400 problem if it is invalid."""
        if self.result_json is None:
            return self.result
        if self.result is not None:
            raise HTTPProblem(400, "both result and result_json are given", "send one of them")
        try:
            return parse_step_result(self.result_json)
        except InvalidResult as error:
            detail = f"the result is not valid JSON: {error.problem}"
            raise HTTPProblem(400, detail, error.fix) from error


class SkipRequest(ActionRequest, frozen=True, kw_only=True):
    """Request to skip the compensation of `step`."""

    step: str

    @property
    def about(self) -> str:
        return self.step


async def intervene(
    reader: SagaReader, saga: str, verb: str, request: ActionRequest, by: str
) -> ActionResult:
    """Preview an operator action, or record it if its consequences are still those of `version`."""
    intervention = Intervention(
        verb,
        by,
        validate_reason(request.reason),
        request.step if isinstance(request, StepActionRequest | SkipRequest) else "",
        request.parse_result() if isinstance(request, SucceedRequest) else None,
    )
    journal = reader.journal
    run = await journal.find_saga(saga)
    if run is None:
        raise HTTPProblem(404, f"there is no saga {saga}", "check the list of sagas")
    if verb == "succeed":
        await _require_codec(reader, saga)
    result = await _apply(journal, run, intervention, confirmed=None)
    version = _compute_version(run, result)
    labels = await label_intervention(journal, run, result)
    if request.version in ("", version):
        request.check_version(f"saga {saga}", version)
    else:
        await _check_journal_version(journal, run, request.version)
    if not request.dry_run and not result.is_rejected:
        result = await _apply(journal, run, intervention, confirmed=version)
    if result.is_rejected:
        next_step = result.detail or "see its page for the available actions"
        raise HTTPProblem(409, f"saga {saga} {result.summary}", next_step)
    needless = result.event is None
    message = result.proposal if request.dry_run and not needless else result.message
    return ActionResult(
        dry_run=request.dry_run,
        said=f"saga {saga} {message}",
        needless=needless,
        consequences=list_consequences(result),
        children=result.children,
        labels=labels,
        version=version,
    )


async def _require_codec(reader: SagaReader, saga: str) -> None:
    try:
        await require_codec_to_append(reader, saga)
    except PayloadCodecError as error:
        problem, _, fix = str(error).rpartition(": ")
        raise HTTPProblem(409, problem, fix) from error


async def _apply(
    journal: Journal, run: SagaRun, intervention: Intervention, *, confirmed: str | None
) -> InterventionResult:
    """Record the action if its version is `confirmed`. With None, only evaluate it."""
    saga = run.start.saga

    def check(result: InterventionResult) -> None:
        if confirmed is not None and _compute_version(run, result) != confirmed:
            raise version_conflict(f"saga {saga}", str(run.entries))

    try:
        result = await apply_intervention(
            journal, saga, intervention, dry_run=confirmed is None, check=check
        )
    except (ValueError, ProtocolError) as error:
        raise unreadable_journal_error(saga, error) from error
    if result is None:
        raise HTTPProblem(404, f"there is no saga {saga}", "it has finished and was purged")
    return result


def _compute_version(run: SagaRun, result: InterventionResult) -> str:
    """Return a digest of what an action would do, which is the same on every daemon."""
    step = getattr(result.event, "step", "")
    stated = (run.start.run, step, result.proposal or result.message, result.consequences)
    return f"c-{blake2s(msgspec.json.encode(stated), digest_size=8).hexdigest()}"


async def _check_journal_version(journal: Journal, run: SagaRun, version: str) -> None:
    """Raise a problem unless `version` is a journal length since which only failures repeated."""
    if version == str(run.entries):
        return
    if version.isascii() and version.isdecimal() and len(version) < 20 and not is_lra(run.start):
        try:
            entries = await store.read_entries(journal, run.start.run)
        except ValueError:  # an unreadable journal cannot be compared
            entries = []
        seen = int(version)
        if seen < len(entries) and _only_repeats_failures(entries[:seen], entries[seen:]):
            return
    raise version_conflict(f"saga {run.start.saga}", str(run.entries))


def _only_repeats_failures(earlier: Iterable[JournalEntry], later: Iterable[JournalEntry]) -> bool:
    known = {_identify_failure(event) for entry in earlier for event in entry.events} - {None}
    return all(
        isinstance(event, AttemptRetried) or _identify_failure(event) in known
        for entry in later
        for event in entry.events
    )


def _identify_failure(event: object) -> tuple[str, str, str] | None:
    """Return a failure's step, operation and class. Its message may differ by a request id."""
    if isinstance(event, AttemptFailed) and isinstance(event.failure, StepFailure):
        return event.step, event.operation, event.failure.error
    return None


def unreadable_journal_error(saga: str, error: Exception) -> HTTPProblem:
    """Return the 409 error for an action on a saga whose journal cannot be read."""
    message = f"the journal of saga {saga} cannot be read: {one_line(error)}"
    if isinstance(error, PayloadCodecError):
        return HTTPProblem(409, message, "set payload_codec in the daemon's configuration")
    return HTTPProblem(409, message, "run a version of syncpoint that can")


# Bulk actions and events


class SendEventRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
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


class BulkSagaRequest(SagaFilter, frozen=True, kw_only=True):
    """Request to act on all unfinished sagas that match a filter, or on those with these `runs`.

    `version` is the value that the dry run returned.
    """

    reason: str
    runs: list[UUID] | None = None
    version: str = ""
    dry_run: bool = True

    @property
    def about(self) -> str:
        """The filter, for the audit log."""
        if self.runs is not None:
            return "selected sagas"
        return format_filter({name: getattr(self, name) for name in SagaFilter.__struct_fields__})


async def iter_bulk_targets(
    coordinator: Coordinator,
    verb: str,
    request: BulkSagaRequest,
    by: str,
    runs: Sequence[str] | None,
) -> AsyncIterator[BulkTarget | SearchGap]:
    """Yield the previewed `runs` or, for a dry run, the sagas that the request selects."""
    selection = request.select()
    reader = await get_saga_reader(coordinator)
    intervention = Intervention(verb, by, request.reason)
    if request.runs is not None and selection != SagaSelection():
        raise HTTPProblem(400, "both runs and a filter are given", "send one of them")
    if runs is None and request.runs is not None:
        runs = list(dict.fromkeys(map(str, request.runs)))
    async for target in (
        iter_saga_targets(reader, intervention, selection)
        if runs is None
        else iter_run_targets(reader, intervention, runs)
    ):
        yield target


async def send_event(
    coordinator: Coordinator, saga: str, request: SendEventRequest, by: str
) -> ActionResult:
    """Append an event to the saga's journal, where the saga's owner picks it up."""
    reader = await get_saga_reader(coordinator)
    await _require_codec(reader, saga)
    journal = await select_journal(reader.journal, saga)
    try:
        value = store.parse_event_value(request.text) if request.text else request.value
        sent = store.create_event(request.event, value, request.key or None, by)
    except TransactionError as error:
        raise HTTPProblem(400, one_line(error), "see /api/v1/openapi.json") from error

    def evaluate(state: SagaJournalState) -> InterventionResult:
        result = interventions.send(state, sent)
        return (
            InterventionResult(result.message, is_rejected=result.is_rejected)
            if request.dry_run
            else result
        )

    try:
        result = await store.intervene(journal, saga, evaluate)
    except (ValueError, ProtocolError) as error:
        raise unreadable_journal_error(saga, error) from error
    if result is None:
        raise HTTPProblem(404, f"there is no saga {saga}", "it was never started, or has ended")
    if result.is_rejected:
        raise HTTPProblem(409, f"saga {saga} {result.message}", "see its page")
    needless = result.event is None and not request.dry_run
    return ActionResult(
        dry_run=request.dry_run, said=f"saga {saga} {result.message}", needless=needless
    )
