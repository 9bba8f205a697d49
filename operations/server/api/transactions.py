"""Queries and actions on transactions, for the API and the dashboard.

Lists come from the cluster state that `monitor.poller` has last read; a single transaction is read
live.

A transaction's actions are retry, resolve and acknowledge, singly or in bulk. They call the same
functions as the CLI. Every action supports a dry run and requires a reason and the version that the
caller saw, so that it is never based on stale state.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from functools import partial
from typing import Annotated, Any
from uuid import UUID

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.recovery import FailedAttempts
from syncpoint.coordinator.engine.recovery.rules import RecoveryCase
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable, TransactionError
from syncpoint.coordinator.model import Phase, TransactionId, id_floor, id_time_ms
from syncpoint.coordinator.runtime.scheduling import now_ms

from ...admin.acknowledge import acknowledge, format_incident
from ...admin.bulk import BulkItemResult, BulkTarget, compute_digest, format_filter, report_changed
from ...admin.collect import take_snapshot
from ...admin.detail import TransactionDetail, describe_transaction, explain_missing, parse_id
from ...admin.next_action import LOST
from ...admin.resolve import (
    InvalidReason,
    ResolveRejected,
    parse_order,
    parse_reason,
    resolve,
)
from ...admin.transaction_views import (
    BranchViewState,
    ClusterSnapshot,
    StateFilter,
    TransactionView,
    TransactionViewState,
    bisect_views,
    find_view,
    iter_finished_records,
    view_from_record,
)
from ..errors import HTTPProblem, version_conflict
from ..monitor.poller import ClusterPoller, PollResult
from ..monitor.timelines import TimelineEvent, merge_timelines
from .schemas import (
    ActionResult,
    AvailableAction,
    BranchResponse,
    TransactionPage,
    TransactionResponse,
    TransactionSummary,
)

MAX_PAGE_SIZE = 500
MAX_RECORDS_SCANNED = 5_000
"""Maximum number of finished records scanned for one page when a filter matches few of them."""


class TransactionFilter(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Filter on a transaction's state, participant, owner and minimum age in seconds."""

    state: StateFilter | None = None
    participant: str = ""
    owner: str = ""
    older_than: float = 0.0

    def select(self, poll: PollResult) -> Sequence[TransactionView]:
        """Return all matching transactions, oldest first."""
        views = poll.views
        if self.participant:
            views = poll.by_participant.get(self.participant, ())
        if self.state is not None:
            views = [view for view in views if self.state.matches(view)]
        if self.owner:
            views = [view for view in views if view.owner == self.owner]
        if self.older_than > 0:
            now = now_ms()
            youngest = id_floor(now - int(min(self.older_than * 1000, now)) + 1)
            views = views[: bisect_views(views, youngest)]
        return views


class TransactionQuery(TransactionFilter, frozen=True, kw_only=True):
    """Query for up to `limit` transactions; `after` is the last id of the previous page."""

    after: UUID | None = None
    limit: Annotated[int, msgspec.Meta(description=f"Clamped to 1..{MAX_PAGE_SIZE}.")] = 50


def list_transactions(poll: PollResult, query: TransactionQuery) -> TransactionPage:
    """Return a page of transactions that are in flight, in doubt or need attention."""
    limit = min(max(query.limit, 1), MAX_PAGE_SIZE)
    matching = query.select(poll)
    first = bisect_views(matching, f"{query.after}~") if query.after else 0
    page = matching[first : first + limit]
    return TransactionPage(
        transactions=[summarize_transaction(view) for view in page],
        matching=len(matching),
        after=page[-1].transaction if len(matching) > first + limit else None,
        counts=poll.counts,
        unreachable={} if poll.snapshot is None else dict(poll.snapshot.unreachable),
        problem=poll.problem,
    )


async def list_finished(
    coordinator: Coordinator, poll: PollResult, query: TransactionQuery
) -> TransactionPage:
    """Return a page of the finished transactions that the log retains, newest first.

    With a selective filter, a page may be short or empty and still have a continuation.
    """
    engine = coordinator._require_engine()
    limit = min(max(query.limit, 1), MAX_PAGE_SIZE)
    configured = {item.name for item in coordinator.participants}
    alive = {} if poll.snapshot is None else poll.snapshot.members
    before = TransactionId(str(query.after)) if query.after else None
    page: list[TransactionView] = []
    scanned = 0
    after = None
    async for record in iter_finished_records(engine.log, before):
        if scanned == MAX_RECORDS_SCANNED or len(page) == limit:
            break
        scanned = scanned + 1
        after = record.transaction
        if find_view(poll.views, record.transaction):  # it is aborted, but still holds locks
            continue
        view = view_from_record(record, configured, alive, coordinator._payloads, engine.names)
        page += query.select(PollResult(views=[view]))
    else:
        after = None
    return TransactionPage(
        transactions=[summarize_transaction(item) for item in page],
        matching=None,
        after=after,
        counts=poll.counts,
        unreachable={},
        problem=poll.problem,
    )


def summarize_transaction(view: TransactionView) -> TransactionSummary:
    """Convert a transaction view to a list item."""
    return TransactionSummary(**_common_fields(view), branches=view.branches)


def _common_fields(view: TransactionView) -> dict[str, Any]:
    return {
        "transaction": view.transaction,
        "version": view.version,
        "began_ms": id_time_ms(view.transaction),
        "age_seconds": view.age_seconds,
        "state": view.state,
        "phase": view.phase,
        "ended": view.ended,
        "owner": view.owner,
        "owner_alive": view.owner_alive,
        "seconds_left": view.seconds_left,
        "description": view.description,
        "began_by": view.began_by,
    }


def parse_path_id(text: str) -> TransactionId:
    """Parse a transaction id from a URL path; raise a 404 problem if it is malformed."""
    try:
        return parse_id(text)
    except ConfigurationError as error:
        raise HTTPProblem(404, str(error), "look for it in the list of transactions") from error


async def show_transaction(
    coordinator: Coordinator, poller: ClusterPoller, text: str
) -> TransactionResponse:
    """Return a transaction's log record and the current state of each of its branches."""
    transaction = parse_path_id(text)
    lookup = await describe_transaction(coordinator, transaction, poller.latest.snapshot)
    if lookup.detail is None:
        raise HTTPProblem(
            404,
            f"there is no transaction {transaction}: "
            + explain_missing(lookup.status, lookup.snapshot.unreachable),
            "look for it in the list of transactions, or in the log records of its service",
        )
    latest_round = coordinator.latest_round
    tries = (
        FailedAttempts()
        if latest_round is None
        else latest_round.tries.get(transaction, FailedAttempts())
    )
    return _build_response(lookup.detail, lookup.snapshot.unreachable, tries, poller)


def _build_response(
    detail: TransactionDetail,
    unreachable: Mapping[str, str],
    tries: FailedAttempts,
    poller: ClusterPoller,
) -> TransactionResponse:
    view = detail.view
    waiting = detail.answers.waiting
    branches = [
        BranchResponse(
            **msgspec.structs.asdict(item), last_error=_last_error(item.participant, tries)
        )
        for item in detail.branches
    ]
    decision_events = [
        TimelineEvent(item.given_ms, f"{item.verdict or 'acknowledged'}: {item.reason}", item.by)
        for item in detail.operator_decisions
    ]
    began = TimelineEvent(id_time_ms(view.transaction), "it began")
    return TransactionResponse(
        **_common_fields(view),
        decision=detail.decision,
        branches=branches,
        blocked=waiting.waiters,
        blocked_unknown=waiting.unknown,
        waits_for=waiting.blockers,
        waits_for_unknown=waiting.blockers_unknown,
        cycle=detail.answers.cycle,
        successors_wait_for=detail.successors_wait_for,
        words=detail.operator_decisions,
        next=detail.next,
        options=list(_available_actions(detail)),
        timeline=merge_timelines(
            [began], poller.timelines.get_events(view.transaction), decision_events
        ),
        tries=tries.count,
        unreachable=unreachable,
    )


def _last_error(participant: str, tries: FailedAttempts) -> str:
    """Extract a participant's error from the last failed recovery attempt."""
    _, matched, error = tries.why.partition(f"{participant}: ")
    return error.partition("; ")[0] if matched else ""


def _available_actions(detail: TransactionDetail) -> Iterator[AvailableAction]:
    """Yield the actions that the CLI would offer, plus retry."""
    view = detail.view
    participants = {branch.branch: branch.participant for branch in view.branches}
    for choice in detail.next.choices:
        if choice.verb == "forget":
            yield AvailableAction(
                "forget", "Acknowledge", "confirms that you have compared and repaired the data"
            )
            continue
        participant = participants[choice.branch]
        label = f"{'Commit' if choice.verb == 'commit' else 'Roll back'} in {participant}"
        explanation = (
            f"resolves this branch on {participant} manually and irreversibly: compare the "
            "databases first"
        )
        params = {"verb": choice.verb, "branch": choice.branch}
        yield AvailableAction("resolve", label, explanation, params)
    if view.keeps_locks:
        explanation = "tries again to end its sessions and to free its locks"
        yield AvailableAction("resolve", "Abort again", explanation, {"verb": "abort"})
        return
    owner_decides = view.state is TransactionViewState.IN_FLIGHT and detail.decision == "nothing"
    if view.state is TransactionViewState.IN_DOUBT or (
        view.state is TransactionViewState.IN_FLIGHT and not owner_decides
    ):
        explanation = "completes every branch according to the log, without waiting for the sweep"
        yield AvailableAction("retry", "Retry now", explanation)
    if owner_decides:
        explanation = (
            "proposes abort to the log, rolls back and frees its locks, although it still runs"
        )
        yield AvailableAction("resolve", "Abort", explanation, {"verb": "abort"})
    for branch in detail.awaited:
        if branch.state == BranchViewState.UNREACHABLE:
            explanation = (
                f"only if {branch.participant} will not return: the work that follows this commit "
                "then runs without its rows"
            )
            params = {"verb": LOST, "branch": branch.branch}
            yield AvailableAction(
                "resolve", f"Declare lost in {branch.participant}", explanation, params
            )


class ActionRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Request to run an action. Nothing changes unless `dry_run` is false.

    `reason` is recorded in the audit log. `version` is the version that the caller saw, and may be
    omitted in a dry run, which returns it.
    """

    reason: str
    version: str = ""
    dry_run: bool = True

    @property
    def about(self) -> str:
        """Text that the audit log records after the target."""
        return ""

    def check_version(self, subject: str, current: str) -> str:
        """Return `current`, unless the request is for another version or needs one and has none."""
        if not (self.version or self.dry_run):
            raise HTTPProblem(
                400, "the version is missing", "send the one that the dry run returned"
            )
        if self.version not in ("", current):
            raise version_conflict(subject, current)
        return current


class ResolveRequest(ActionRequest, frozen=True, kw_only=True):
    """Request to resolve a transaction or a branch.

    `verb` is `abort` for a whole transaction, or `commit` or `rollback` for one quarantined branch.
    It is `lost` for a branch of a commit whose database will not return.
    """

    verb: str
    branch: str = ""

    @property
    def about(self) -> str:
        return f"{self.verb} {self.branch}".strip()


class BulkTransactionRequest(TransactionFilter, frozen=True, kw_only=True):
    """Request to act on all matching transactions; `version` comes from the dry run."""

    reason: str
    version: str = ""
    dry_run: bool = True

    @property
    def about(self) -> str:
        """The filter, for the audit log."""
        return format_filter({x: getattr(self, x) for x in TransactionFilter.__struct_fields__})


class TransactionActions:
    """Runs operator actions on transactions. The `by` parameters name the operator."""

    def __init__(self, coordinator: Coordinator, poller: ClusterPoller) -> None:
        self._coordinator = coordinator
        self._poller = poller

    async def act(self, verb: str, text: str, request: ActionRequest, by: str) -> ActionResult:
        """Retry, resolve or forget a transaction, provided that it has the requested version."""
        transaction = parse_path_id(text)
        validate_reason(request.reason)
        snapshot = await take_snapshot(self._coordinator, only=transaction)
        view = snapshot.view(transaction)
        if view is None:
            raise HTTPProblem(
                404, f"there is no transaction {transaction}", "check the list: it has finished"
            )
        version = request.check_version(f"transaction {transaction}", view.version)
        result = await self._act(verb, snapshot, view, request, by)
        return msgspec.structs.replace(result, version=version) if request.dry_run else result

    async def iter_targets(
        self, verb: str, request: BulkTransactionRequest, by: str, previewed: Sequence[str] | None
    ) -> AsyncIterator[BulkTarget]:
        """Yield the previewed transactions or, for a dry run, those that match the filter."""
        snapshot = await take_snapshot(self._coordinator)  # another daemon's poll may be ahead
        single = ActionRequest(reason=request.reason, dry_run=request.dry_run)

        async def act(name: str, expected: bytes | None) -> tuple[BulkItemResult, bytes]:
            view = snapshot.view(TransactionId(name))
            digest = compute_digest(view and view.version)
            if view is None:
                needless = verb == "retry"  # an abort may have come too late
                said = f"transaction {name} has finished"
                return BulkItemResult(name, said, not needless, needless), digest
            if expected not in (None, digest):
                return report_changed(name), digest
            try:
                done = await self._act(verb, snapshot, view, single, by, is_bulk=True)
            except HTTPProblem as problem:
                if isinstance(problem.__cause__, LogUnavailable):  # not a rejection
                    raise problem.__cause__ from None
                return BulkItemResult(name, problem.detail, refused=True), digest
            return BulkItemResult(name, done.left or done.said, bool(done.left)), digest

        if previewed is None:
            previewed = [view.transaction for view in request.select(self._poller.latest)]
        for name in previewed:
            yield BulkTarget(name, name, partial(act, name))

    async def _act(
        self,
        verb: str,
        snapshot: ClusterSnapshot,
        view: TransactionView,
        request: ActionRequest,
        by: str,
        *,
        is_bulk: bool = False,
    ) -> ActionResult:
        if verb == "retry":
            return await self._retry(snapshot, view, request.dry_run)
        if verb == "forget":
            return await self._forget(snapshot, view.transaction, request, by)
        branch = None
        if isinstance(request, ResolveRequest):
            verb = request.verb
            branch = request.branch or None
        return await self._resolve(snapshot, view.transaction, verb, branch, request, by, is_bulk)

    async def _retry(
        self, snapshot: ClusterSnapshot, view: TransactionView, dry_run: bool
    ) -> ActionResult:
        """Run recovery for a transaction now. Rejected while its owner may still decide."""
        transaction = view.transaction
        engine = self._coordinator._require_engine()
        record = snapshot.records.get(transaction)
        if (
            view.state is TransactionViewState.NEEDS_PERSON
            or view.state is TransactionViewState.FINISHED
        ):
            raise HTTPProblem(
                409, f"{transaction} is {view.state}", "see its page for the available actions"
            )
        if record is None and view.state is TransactionViewState.IN_FLIGHT:
            raise HTTPProblem(
                409,
                f"the owner of {transaction} is alive and may still commit it",
                "wait for its deadline, or abort it",
            )
        if dry_run:
            verdict = "nothing" if record is None else record.decision.verdict
            message = f"transaction {transaction}: the log says {verdict}; every branch would be"
            return ActionResult(dry_run=True, said=f"{message} completed accordingly")
        driver = engine.drivers.get(transaction)
        if driver is None:
            branches = tuple(snapshot.held.get(transaction, ()))
            driver = await engine.recover(RecoveryCase(transaction, branches, record))
        await driver.wait_done(engine.settings.max_timeout)
        self._poller.wake()
        if driver.core.phase is Phase.ENDED:
            return ActionResult(dry_run=False, said=f"transaction {transaction}: {driver.outcome}")
        cause = (
            "; ".join(driver.abandoned_reasons)
            or driver.fatal_error
            or f"left while {driver.core.phase}"
        )
        return ActionResult(dry_run=False, said="", left=f"{cause}; the sweep tries again")

    async def _resolve(
        self,
        snapshot: ClusterSnapshot,
        transaction: TransactionId,
        verb: str,
        branch: str | None,
        request: ActionRequest,
        by: str,
        is_bulk: bool,
    ) -> ActionResult:
        try:
            order = parse_order(
                transaction, verb, branch, request.reason, by=by, dry_run=request.dry_run
            )
            resolution = await resolve(
                self._coordinator, order, snapshot, waits_for_locks=not is_bulk
            )
        except ResolveRejected as rejection:
            raise HTTPProblem(
                409, str(rejection), "check the recorded decision, and request that outcome"
            ) from rejection
        except ConfigurationError as error:
            raise HTTPProblem(400, str(error), "correct it and send it again") from error
        except TransactionError as error:
            raise HTTPProblem(503, str(error), "try again once it responds") from error
        self._poller.wake()
        return ActionResult(dry_run=request.dry_run, said=resolution.summary, left=resolution.left)

    async def _forget(
        self, snapshot: ClusterSnapshot, transaction: TransactionId, request: ActionRequest, by: str
    ) -> ActionResult:
        dry_run = request.dry_run
        result = await acknowledge(
            self._coordinator, transaction, request.reason, by, dry_run=dry_run, snapshot=snapshot
        )
        left = "; ".join(result.left.values())
        if not result.forgotten:
            raise HTTPProblem(
                409,
                left or f"transaction {transaction} has nothing to acknowledge",
                "resolve the branches that are still prepared first" if left else "see its page",
            )
        self._poller.wake()
        verb = "would be acknowledged" if dry_run else "acknowledged"
        message = ", ".join(format_incident(incident) for incident in result.forgotten)
        return ActionResult(dry_run=dry_run, said=f"{verb}: {message}", left=left)


def validate_reason(text: str) -> str:
    """Normalize an operator's reason to one line; raise a 400 problem if it is invalid."""
    try:
        return parse_reason(text)
    except InvalidReason as error:
        raise HTTPProblem(400, f"the reason {error.problem}", error.fix) from error
