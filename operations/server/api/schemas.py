"""Response types shared by the HTTP API and the dashboard, and their redacted forms.

The OpenAPI document is generated from these types; `openapi` pins their published names.
Fields that end in `_ms` are milliseconds since the epoch, and those that end in `_seconds` are
durations.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from functools import singledispatch

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.description import UNNAMED, AbortCause, TransactionDescription
from syncpoint.coordinator.engine.statistics.stats import DueWork
from syncpoint.coordinator.log.base import OperatorDecision
from syncpoint.coordinator.members.base import DrainOrder
from syncpoint.coordinator.participant import Finding
from syncpoint.coordinator.saga_outbox_inspection import WaitingSagaRow
from syncpoint.saga.core.failing import FailingOperation, FailureKind
from syncpoint.saga.core.interventions import RemainingChild
from syncpoint.saga.core.timeline import StepLine, Timeline, Work
from syncpoint.saga.journal.relatives import Relative

from ...admin.detail import BlockedSessionDetail, BranchDetail, WaitDetail
from ...admin.locks import LockView
from ...admin.next_action import NextTransactionAction
from ...admin.saga_blockers import Blocker
from ...admin.saga_summary import SagaSummary
from ...admin.sagas import SagaView
from ...admin.transaction_views import BranchView, TransactionViewState
from ..access.tokens import Role
from ..monitor.history import TimeBucket
from ..monitor.sources import Source
from ..monitor.timelines import TimelineEvent
from ..monitor.undone import UndoneSagas
from .saga_overview import FailingSaga, SagaOverview


class TransactionBase(msgspec.Struct, frozen=True, kw_only=True):
    """Fields common to all representations of a transaction.

    `version` changes with the transaction's state, and actions must send the version that the
    caller saw. `ended` is the number of completed branches. `began_by` is the service that began
    it, or empty if unknown.
    """

    transaction: str
    version: str
    began_ms: int
    age_seconds: float
    state: TransactionViewState
    phase: str
    ended: int
    owner: str
    owner_alive: bool
    seconds_left: float | None
    description: TransactionDescription = UNNAMED
    began_by: str = ""


class TransactionSummary(TransactionBase, frozen=True, kw_only=True):
    """A transaction in a list."""

    branches: Sequence[BranchView]


class TransactionPage(msgspec.Struct, frozen=True, kw_only=True):
    """A page of transactions. `after` is the cursor for the next page, or null on the last one.

    Unfinished transactions are listed oldest first, finished ones newest first. `matching` is the
    total over all pages; it is null for finished transactions, which are not counted. `unreachable`
    maps participants that could not be scanned to the reason.
    """

    transactions: Sequence[TransactionSummary]
    matching: int | None
    after: str | None
    counts: Mapping[TransactionViewState, int]
    unreachable: Mapping[str, str]
    problem: str = ""


class BranchResponse(BranchDetail, frozen=True, kw_only=True):
    """A transaction branch. `last_error` is from this daemon's last attempt to complete it."""

    last_error: str = ""


class AvailableAction(msgspec.Struct, frozen=True):
    """An action that an operator can take now; `explains` describes its effect.

    `action` is the last segment of its path. `asks` holds the parameters to send in addition to the
    reason and the version. For a saga, `role` is the required role and `subject` the step or
    compensation concerned; `takes_result` asks for a result that matches `result_schema`, if any.
    """

    action: str
    label: str
    explains: str
    asks: Mapping[str, str] = msgspec.field(default_factory=dict)
    role: Role | None = None
    subject: str = ""
    takes_result: bool = False
    result_schema: str = ""


class TransactionResponse(TransactionBase, frozen=True, kw_only=True):
    """Full details of a transaction.

    `decision` is the decision in the log, or "nothing". For each branch, `recorded` is its state in
    the log and `holds` its current state at the resource. `blocked` lists the sessions that wait
    for the transaction, and `blocked_unknown` the participants that could not report them.
    `waits_for` and `waits_for_unknown` are the same for its own waits. `cycle` is the deadlock that
    aborted it. `tries` counts this daemon's failed attempts to complete it. `successors_wait_for`
    names the databases that must commit before the work that follows this commit can start.
    """

    decision: str
    branches: Sequence[BranchResponse]
    blocked: Sequence[BlockedSessionDetail]
    blocked_unknown: Mapping[str, str]
    words: Sequence[OperatorDecision]
    next: NextTransactionAction
    options: Sequence[AvailableAction]
    timeline: Sequence[TimelineEvent]
    tries: int
    unreachable: Mapping[str, str]
    waits_for: Sequence[WaitDetail] = ()
    waits_for_unknown: Mapping[str, str] = {}
    cycle: Sequence[WaitDetail] = ()
    successors_wait_for: Sequence[str] = ()


class AlertDetail(msgspec.Struct, frozen=True):
    """The part of an alert that concerns these `services`, which `text` names."""

    services: Sequence[str]
    text: str
    page: str


class Alert(msgspec.Struct, frozen=True):
    """A problem of the cluster; `page` links to the evidence.

    `details` describes it by service. If there are any, the dashboard shows them instead of `text`.
    """

    name: str
    text: str
    page: str
    grave: bool = False
    details: Sequence[AlertDetail] = ()


class ServiceSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A service that has live processes, had some in the last hour, or has unfinished work.

    `releases` counts its `processes` by Syncpoint release, and `seen_ms` is when this daemon last
    saw one. `due` counts its sagas and scheduled runs that wait for a worker or a limit. `waiting`
    counts the root sagas of any service that it holds up.
    """

    service: str
    processes: int
    drained: int
    seen_ms: int | None
    releases: Mapping[str, int]
    due: int
    oldest_due_seconds: float | None
    waiting: int
    problems: Sequence[Alert]


class ParticipantSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The last known status of a participant. `why_away` is why it is unreachable.

    `reachable` is null while that is unknown, because the log cannot be read.
    `in_doubt` counts in-doubt transactions with an unresolved branch there, and `oldest_seconds` is
    the age of the oldest.
    """

    participant: str
    kind: str
    why_away: str
    in_doubt: int
    oldest_seconds: float | None
    slots_used: int | None
    slots: int | None
    reachable: bool | None = None


class MemberWorkState(StrEnum):
    """Whether a member accepts new transactions. A draining member finishes its running ones."""

    SERVING = "serving"
    DRAINING = "draining"
    DRAINED = "drained"
    DAEMON = "daemon"


class MemberSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A live coordinator process.

    `working` counts its unfinished transactions, `in_flight` those older than a second, and `sagas`
    the sagas that it runs. `order` is the latest drain or resume order, and `version` changes with
    it. `clock_seconds` is how far its last heartbeat is ahead of this daemon's clock; a large
    negative value means a hung member, missed heartbeats or clock skew. `release` is its Syncpoint
    release, or `0.3.0 or earlier` if its heartbeat names none.

    `saga_slots` is its `saga_concurrency`, or 0 if it runs no sagas.
    `saga_slots_used` can be higher, because sagas that are started directly do not wait for a slot.
    """

    member: str
    version: str
    host: str
    process: int
    work: MemberWorkState
    working: int
    sagas: int
    order: DrainOrder | None
    is_this: bool
    sweeps: Sequence[str]
    in_flight: int
    committed: int
    aborted: int
    recovered: int
    clock_seconds: float
    service: str = ""
    release: str = ""
    saga_slots: int = 0
    saga_slots_used: int = 0
    problems: Sequence[str] = ()


class MemberResponse(MemberSummary, frozen=True, kw_only=True):
    """A member with its oldest transactions and the available actions."""

    transactions: Sequence[TransactionSummary]
    options: Sequence[AvailableAction]


class LogStatus(msgspec.Struct, frozen=True):
    """Decision log health as seen by this daemon, with p50 and p99 read latency."""

    kind: str
    median_seconds: float | None
    p99_seconds: float | None
    failures: int
    unreadable: int
    horizon_ms: int


class Overview(msgspec.Struct, frozen=True, kw_only=True):
    """Cluster status. `healthy` is true only if there are no alerts and everything responded.

    `needs` counts the items that need attention. `longest` lists the longest-waiting transactions:
    first those that need attention, then in-doubt ones, then in-flight ones. `stale` is why the
    data is not current, or empty. `unreachable` names the participants whose branches it lacks.
    `due` has an entry for each schedule and outbox, and for each function that has sagas due.
    A consumer group has two, for its lag and its dead letters. `sources` has the age of all this.
    """

    cluster: str
    at_ms: int
    healthy: bool
    alerts: Sequence[Alert]
    counts: Mapping[TransactionViewState, int]
    needs: int
    oldest_in_doubt: TransactionSummary | None
    longest: Sequence[TransactionSummary]
    participants: Sequence[ParticipantSummary]
    members: Sequence[MemberSummary]
    log: LogStatus
    spans: Sequence[TimeBucket]
    sagas: SagaOverview = SagaOverview()
    undone_sagas: list[UndoneSagas] = []
    failing_sagas: Sequence[FailingSaga] = ()
    stale: str = ""
    unreachable: Sequence[str] = ()
    groups: Sequence[AttentionGroup] = ()
    due: Sequence[DueWork] = ()
    services: Sequence[ServiceSummary] = ()
    sources: Sequence[Source] = ()


class CheckResponse(msgspec.Struct, frozen=True, kw_only=True):
    """Configuration findings for one participant or the decision log."""

    name: str
    findings: Sequence[Finding]
    participant: ParticipantSummary | None = None


class CheckReportResponse(msgspec.Struct, frozen=True, kw_only=True):
    """Configuration findings for the log, then the participants, as of `checked_ms`.

    If `is_pending`, the checks wait for a server that does not respond, and nothing is known.
    """

    checked_ms: int
    must_change: int
    notes: int
    checked: Sequence[CheckResponse]
    is_pending: bool = False


class LockList(msgspec.Struct, frozen=True):
    """All held locks, ordered by name."""

    locks: Sequence[LockView]


class LockResponse(msgspec.Struct, frozen=True):
    """A held lock and the available actions."""

    lock: LockView
    options: Sequence[AvailableAction]


class MemberList(msgspec.Struct, frozen=True):
    """All live members, this daemon first."""

    members: Sequence[MemberSummary]


class AttentionItem(msgspec.Struct, frozen=True, kw_only=True):
    """An item that only an operator can resolve, with its `evidence` and the `next` step."""

    kind: str
    subject: str
    where: str
    since_ms: int
    evidence: str
    next: str
    page: str
    description: TransactionDescription | None = None
    failing: Sequence[FailingOperation] = ()
    """The operations of a saga that keep failing."""
    locks: Sequence[str] = ()
    """The names of the locks that a saga holds."""
    service: str = ""
    root: str = ""
    """For a child saga, the id of the topmost saga that waits for it."""
    root_page: str = ""


class AttentionGroup(msgspec.Struct, frozen=True):
    """All items of one kind that have the same function and failure, with the oldest as `example`.

    `/needs?group=ID` lists them. `filter` selects their sagas in `/sagas` and its bulk actions; it
    is empty for other items, and for sagas that only lack a process. One item stands for all dead
    letters of a consumer group, which `count` counts. `function` is then the group's name, and
    `failure` has the error class of the oldest.
    """

    id: str
    kind: str
    function: str
    count: int
    first_ms: int
    last_ms: int
    example: AttentionItem
    participant: str = ""
    failure: FailureKind = FailureKind()
    filter: Mapping[str, str] = {}
    services: Sequence[str] = ()


class AttentionList(msgspec.Struct, frozen=True):
    """Items that need attention, oldest first, and the groups of all such items."""

    needs: Sequence[AttentionItem]
    groups: Sequence[AttentionGroup] = ()


class SagaListResponse(msgspec.Struct, frozen=True):
    """A page of sagas ordered by start time; `after` is the cursor for the next page.

    `matching` is the total over all pages, as of the daemon's latest poll. It is null if that poll
    cannot tell, for example for several pages that may include finished sagas.

    `incomplete` says why matches may be missing. If a search stopped early, `after` continues it,
    even from an empty page.
    """

    sagas: Sequence[SagaView]
    after: str | None
    matching: int | None = None
    incomplete: Sequence[str] = ()


class SagaResponse(msgspec.Struct, frozen=True, kw_only=True):
    """Full details of a saga. `version` changes with every journal entry.

    `service` is the owning service. `waits_for` names that service while none of its processes is
    running the saga, and `missing_steps` then has the steps that a live one lacks. `activity`,
    `label`, `labels` and `held_events` are as in the list of sagas.

    `explanation` is `summary` as the dashboard shows it, which also covers `blocker` and
    `held_events`. `blocker_options` are the actions on the blocker that can help this saga.

    `outbox_rows` are its start and events in the saga outbox. While the log lacks the saga, `run`
    is empty and `explanation` describes those rows.
    """

    saga: str
    run: str
    function: str
    version: str
    began_ms: int
    owner_alive: bool
    line: Timeline
    options: Sequence[AvailableAction]
    service: str = ""
    waits_for: str = ""
    parent: Relative | None = None
    children: Sequence[Relative] = ()
    omitted_children: int = 0
    summary: SagaSummary = SagaSummary()
    is_lra: bool = False
    locks: Sequence[str] = ()
    failing: Sequence[FailingOperation] = ()
    activity: str = ""
    label: str = ""
    labels: Mapping[str, str] = {}
    held_events: Sequence[str] = ()
    explanation: SagaSummary = SagaSummary()
    blocker: Blocker | None = None
    blocker_options: Sequence[AvailableAction] = ()
    missing_steps: Sequence[str] = ()
    outbox_rows: Sequence[WaitingSagaRow] = ()


class ActionResult(msgspec.Struct, frozen=True, kw_only=True):
    """Result of an action or its dry run.

    `said` describes what was done, and `left` what remains and who will do it. `needless` is true
    if there was nothing to do. An action on a saga states its `consequences`. Send `version` back
    to confirm a dry run. `labels` has readable names for the ids of child sagas in these texts.
    `children` are the child sagas that the action leaves running.
    """

    dry_run: bool
    said: str
    left: str = ""
    needless: bool = False
    consequences: Sequence[str] = ()
    version: str = ""
    labels: Mapping[str, str] = {}
    children: Sequence[RemainingChild] = ()

    @property
    def audit_text(self) -> str:
        """The outcome text for the audit log."""
        return "; ".join(filter(None, (self.said, self.left)))

    @property
    def audit_targets(self) -> Sequence[str]:
        """The affected targets for the audit log, if the request does not name them."""
        return ()


# Redaction

REDACTED = "shown to operators"
_CAUSES_WITHOUT_DATA = AbortCause.RECOVERY, AbortCause.OPERATOR, AbortCause.CLOSING


@singledispatch
def redact(response: object) -> object:
    """Return a copy of a response without application data, for roles below operator.

    Statements, arguments, results and exception messages may contain such data. Operators still see
    them, since they are needed for diagnosis.
    """
    return response


@redact.register
def _(response: TransactionResponse) -> TransactionResponse:
    return replace(
        response,
        blocked=[replace(x, query="", note=REDACTED) for x in response.blocked],
        waits_for=[replace(x, statement=x.statement and REDACTED) for x in response.waits_for],
        cycle=[replace(x, statement=x.statement and REDACTED) for x in response.cycle],
        description=redact_description(response.description),
    )


@redact.register
def _(response: TransactionPage | MemberResponse) -> TransactionPage | MemberResponse:
    return replace(response, transactions=list(map(_redact_summary, response.transactions)))


@redact.register
def _(response: Overview) -> Overview:
    return replace(
        response,
        longest=list(map(_redact_summary, response.longest)),
        groups=list(map(_redact_group, response.groups)),
        oldest_in_doubt=response.oldest_in_doubt and _redact_summary(response.oldest_in_doubt),
    )


def redact_description(description: TransactionDescription) -> TransactionDescription:
    """Hide an abort message that may quote data, and labels that a payload codec protects."""
    if description.encoded:
        description = replace(description, labels=dict.fromkeys(description.labels, REDACTED))
    abort = description.abort
    if abort is None or not abort.message or abort.cause in _CAUSES_WITHOUT_DATA:
        return description
    cycle = tuple(replace(wait, statement=wait.statement and REDACTED) for wait in abort.cycle)
    return description.with_abort(replace(abort, message=REDACTED, cycle=cycle))


def _redact_summary(summary: TransactionSummary) -> TransactionSummary:
    return replace(summary, description=redact_description(summary.description))


@redact.register
def _(response: SagaResponse) -> SagaResponse:
    line = replace(
        response.line,
        steps=[_redact_step(item) for item in response.line.steps],
        arguments=REDACTED if response.line.arguments else response.line.arguments,
        traceback="",
        said=[replace(item, outcome=_strip_message(item.outcome)) for item in response.line.said],
        result=None if response.line.result is None else REDACTED,
        cause=_strip_message(response.line.cause),
        parked=_strip_message(response.line.parked),
        failing_operations=response.line.failing_operations
        and _redact_failing(response.line.failing_operations),
        progress=None if response.line.progress is None else REDACTED,
        events=[replace(item, value=REDACTED, error="") for item in response.line.events],
    )
    blocker = response.blocker
    blocker = blocker and replace(blocker, error=_strip_message(blocker.error), traceback="")
    return replace(response, failing=_redact_failing(response.failing), line=line, blocker=blocker)


@redact.register
def _(response: SagaListResponse) -> SagaListResponse:
    return replace(response, sagas=[_redact_saga_view(item) for item in response.sagas])


@redact.register
def _(response: AttentionList) -> AttentionList:
    needs = list(map(_redact_attention_item, response.needs))
    return AttentionList(needs, list(map(_redact_group, response.groups)))


def _redact_group(group: AttentionGroup) -> AttentionGroup:
    return replace(group, example=_redact_attention_item(group.example))


def _strip_message(text: str) -> str:
    """Return the kind of failure or the exception class, without the exception's message."""
    return text.partition(": ")[0].removesuffix(", last")


def _redact_step(line: StepLine) -> StepLine:
    return replace(
        _redact_work(line),
        arguments=REDACTED,
        result=None if line.result is None else REDACTED,
        error=_strip_message(line.error),
        compensation=line.compensation and _redact_work(line.compensation),
    )


def _redact_work[W: Work](work: W) -> W:
    groups = [replace(item, error=_strip_message(item.error)) for item in work.failure_groups]
    failures = [replace(item, error=_strip_message(item.error)) for item in work.failures]
    return replace(work, failures=failures, failure_groups=groups, traceback="")


def _redact_failing(operations: Iterable[FailingOperation]) -> list[FailingOperation]:
    return [replace(item, error=_strip_message(item.error)) for item in operations]


def _redact_saga_view(view: SagaView) -> SagaView:
    progress = None if view.progress is None else REDACTED
    return replace(
        view,
        # A label with a line break is a child's error message.
        labels={name: label for name, label in view.labels.items() if "\n" not in label},
        parked=_strip_message(view.parked),
        cause=_strip_message(view.cause),
        error=_strip_message(view.error),
        failing=_redact_failing(view.failing),
        progress=progress,
    )


def _redact_attention_item(item: AttentionItem) -> AttentionItem:
    item = replace(item, description=item.description and redact_description(item.description))
    return (
        replace(item, evidence=_strip_message(item.evidence), failing=_redact_failing(item.failing))
        if item.page.startswith("/sagas/")
        else item
    )
