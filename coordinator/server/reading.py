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
from syncpoint.coordinator.engine.sweep_log import Tries
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import TransactionId, id_floor, id_time_ms
from syncpoint.coordinator.operating.examining import Shown, examine, parse_id, why_none
from syncpoint.coordinator.operating.finished import Which, newest_first
from syncpoint.coordinator.operating.picture import State, View, position_of, view_of_record
from syncpoint.coordinator.server.answers import Branch, Listed, Option, Transaction, Transactions
from syncpoint.coordinator.server.chronicle import Moment, merged
from syncpoint.coordinator.server.problems import Problem
from syncpoint.coordinator.server.watcher import Sight, Watcher

LIMIT_MOST = 500
READ_MOST = 5_000
"""Maximum number of finished records scanned for one page when a filter matches few of them."""


class Filter(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Filter on a transaction's state, participant, owner and minimum age in seconds."""

    state: Which | None = None
    participant: str = ""
    owner: str = ""
    older_than: float = 0.0

    def select(self, poll: Sight) -> Sequence[View]:
        """Return all matching transactions, oldest first."""
        views = poll.views
        if self.participant:
            views = poll.by_participant.get(self.participant, ())
        if self.state is not None:
            views = [view for view in views if self.state.has(view)]
        if self.owner:
            views = [view for view in views if view.owner == self.owner]
        if self.older_than > 0:
            now = now_ms()
            youngest = id_floor(now - int(min(self.older_than * 1000, now)) + 1)
            views = views[: position_of(views, youngest)]
        return views


class Wanted(Filter, frozen=True, kw_only=True):
    """Query for up to `limit` transactions; `after` is the last id of the previous page."""

    after: UUID | None = None
    limit: int = 50


def list_transactions(poll: Sight, query: Wanted) -> Transactions:
    """Return a page of transactions that are in flight, in doubt or need attention."""
    limit = min(max(query.limit, 1), LIMIT_MOST)
    matching = query.select(poll)
    first = position_of(matching, f"{query.after}~") if query.after else 0
    page = matching[first : first + limit]
    return Transactions(
        transactions=[listed(view) for view in page],
        matching=len(matching),
        after=page[-1].transaction if len(matching) > first + limit else None,
        counts=poll.counts,
        unreachable={} if poll.picture is None else dict(poll.picture.unreachable),
        problem=poll.problem,
    )


async def list_finished(coordinator: Coordinator, poll: Sight, query: Wanted) -> Transactions:
    """Return a page of the finished transactions that the log retains, newest first.

    With a selective filter, a page may be short or empty and still have a continuation.
    """
    engine, limit = coordinator.engine(), min(max(query.limit, 1), LIMIT_MOST)
    configured = {item.name for item in coordinator.participants}
    alive = {} if poll.picture is None else poll.picture.members
    before = TransactionId(str(query.after)) if query.after else None
    page: list[View] = []
    scanned, after = 0, None
    async for record in newest_first(engine.log, before):
        if scanned == READ_MOST or len(page) == limit:
            break
        scanned, after = scanned + 1, record.transaction
        page += query.select(Sight(views=[view_of_record(record, configured, alive)]))
    else:
        after = None
    return Transactions(
        transactions=[listed(item) for item in page],
        matching=None,
        after=after,
        counts=poll.counts,
        unreachable={},
        problem=poll.problem,
    )


def listed(view: View) -> Listed:
    """Convert a transaction view to a list item."""
    return Listed(**_line(view), branches=view.branches)


def _line(view: View) -> dict[str, Any]:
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


def read_id(text: str) -> TransactionId:
    """Parse a transaction id from a URL path; raise a 404 problem if it is malformed."""
    try:
        return parse_id(text)
    except ConfigurationError as error:
        raise Problem(404, str(error), "look for it in the list of transactions") from error


async def show_transaction(coordinator: Coordinator, poller: Watcher, text: str) -> Transaction:
    """Return a transaction's log record and the current state of each of its branches."""
    transaction = read_id(text)
    lookup = await examine(coordinator, transaction)
    if lookup.shown is None:
        raise Problem(
            404,
            f"there is no transaction {transaction}: {why_none(lookup.status)}",
            "look for it in the list of transactions, or in the log records of its service",
        )
    latest_round = coordinator.latest_round
    tries = Tries() if latest_round is None else latest_round.tries.get(transaction, Tries())
    return _put_together(lookup.shown, lookup.picture.unreachable, tries, poller)


def _put_together(
    detail: Shown, unreachable: Mapping[str, str], tries: Tries, poller: Watcher
) -> Transaction:
    view, waiting = detail.view, detail.answers.waiting
    branches = [
        Branch(**msgspec.structs.asdict(item), last_error=_last_error(item.participant, tries))
        for item in detail.branches
    ]
    decision_events = [
        Moment(item.given_ms, f"{item.verdict or 'acknowledged'}: {item.reason}", item.by)
        for item in detail.words
    ]
    began = Moment(id_time_ms(view.transaction), "it began")
    return Transaction(
        **_line(view),
        decision=detail.decision,
        branches=branches,
        blocked=waiting.waiters,
        blocked_unknown=waiting.unknown,
        words=detail.words,
        next=detail.next,
        options=list(_options(detail)),
        timeline=merged([began], poller.chronicle.of(view.transaction), decision_events),
        tries=tries.count,
        unreachable=unreachable,
    )


def _last_error(participant: str, tries: Tries) -> str:
    """Extract a participant's error from the last failed recovery attempt."""
    _, matched, error = tries.why.partition(f"{participant}: ")
    return error.partition("; ")[0] if matched else ""


def _options(detail: Shown) -> Iterator[Option]:
    """Yield the actions that the CLI would offer, plus retry."""
    view = detail.view
    participants = {branch.branch: branch.participant for branch in view.branches}
    for choice in detail.next.choices:
        if choice.verb == "forget":
            yield Option(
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
        yield Option("resolve", label, explanation, params)
    if view.state is State.IN_FLIGHT and view.phase == "aborted":
        return  # its owner will learn of the abort, and there is nothing to resolve
    owner_decides = view.state is State.IN_FLIGHT and detail.decision == "nothing"
    if view.state is State.IN_DOUBT or (view.state is State.IN_FLIGHT and not owner_decides):
        explanation = "completes every branch according to the log, without waiting for the sweep"
        yield Option("retry", "Retry now", explanation)
    if owner_decides:
        explanation = (
            "proposes abort to the log and rolls back, although its owner is still running it"
        )
        yield Option("resolve", "Abort", explanation, {"verb": "abort"})
