"""Transaction queries for the HTTP API and the dashboard.

Lists come from the latest poll; a single transaction is read live.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from uuid import UUID

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.engine.sweep_log import FailedAttempts
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import TransactionId, id_floor, id_time_ms
from syncpoint.coordinator.operating.examining import (
    TransactionDetail,
    describe_transaction,
    explain_missing,
    parse_id,
)
from syncpoint.coordinator.operating.finished import StateFilter, iter_finished_records
from syncpoint.coordinator.operating.picture import (
    TransactionView,
    TransactionViewState,
    bisect_views,
    view_from_record,
)
from syncpoint.coordinator.server.answers import (
    AvailableAction,
    BranchResponse,
    TransactionPage,
    TransactionResponse,
    TransactionSummary,
)
from syncpoint.coordinator.server.chronicle import TimelineEvent, merge_timelines
from syncpoint.coordinator.server.problems import HTTPProblem
from syncpoint.coordinator.server.watcher import ClusterPoller, PollResult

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
    limit: int = 50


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
    engine, limit = coordinator.engine(), min(max(query.limit, 1), MAX_PAGE_SIZE)
    configured = {item.name for item in coordinator.participants}
    alive = {} if poll.snapshot is None else poll.snapshot.members
    before = TransactionId(str(query.after)) if query.after else None
    page: list[TransactionView] = []
    scanned, after = 0, None
    async for record in iter_finished_records(engine.log, before):
        if scanned == MAX_RECORDS_SCANNED or len(page) == limit:
            break
        scanned, after = scanned + 1, record.transaction
        page += query.select(PollResult(views=[view_from_record(record, configured, alive)]))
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
    lookup = await describe_transaction(coordinator, transaction)
    if lookup.detail is None:
        raise HTTPProblem(
            404,
            f"there is no transaction {transaction}: {explain_missing(lookup.status)}",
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
    view, waiting = detail.view, detail.answers.waiting
    branches = [
        BranchResponse(
            **msgspec.structs.asdict(item), last_error=_last_error(item.participant, tries)
        )
        for item in detail.branches
    ]
    decision_events = [
        TimelineEvent(item.given_ms, f"{item.verdict or 'acknowledged'}: {item.reason}", item.by)
        for item in detail.words
    ]
    began = TimelineEvent(id_time_ms(view.transaction), "it began")
    return TransactionResponse(
        **_common_fields(view),
        decision=detail.decision,
        branches=branches,
        blocked=waiting.waiters,
        blocked_unknown=waiting.unknown,
        words=detail.words,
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
            "databases "
            "first"
        )
        params = {"verb": choice.verb, "branch": choice.branch}
        yield AvailableAction("resolve", label, explanation, params)
    if view.state is TransactionViewState.IN_FLIGHT and view.phase == "aborted":
        return  # its owner will learn of the abort, and there is nothing to resolve
    owner_decides = view.state is TransactionViewState.IN_FLIGHT and detail.decision == "nothing"
    if view.state is TransactionViewState.IN_DOUBT or (
        view.state is TransactionViewState.IN_FLIGHT and not owner_decides
    ):
        explanation = "completes every branch according to the log, without waiting for the sweep"
        yield AvailableAction("retry", "Retry now", explanation)
    if owner_decides:
        explanation = (
            "proposes abort to the log and rolls back, although its owner is still running it"
        )
        yield AvailableAction("resolve", "Abort", explanation, {"verb": "abort"})
