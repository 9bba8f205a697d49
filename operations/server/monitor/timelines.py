"""The timelines of the transactions that this daemon has observed, kept in memory.

A timeline shows an operator how a transaction reached its present state. It combines the changes
between the periodic readings of `poller` with the daemon's own log messages.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Iterable, Iterator

import msgspec

from syncpoint.coordinator.model import Outcome, TransactionId
from syncpoint.coordinator.runtime.log_setup import get_raw_message

from ...admin.transaction_views import BranchView, TransactionView, TransactionViewState

MAX_TRANSACTIONS = 2_000
MAX_EVENTS = 60
"""Limit per transaction. The earliest events are kept because they show how it started."""

_RECORDED_LOG_EVENTS = frozenset({"recovered", "complaint", "heuristic", "retry", "broken", "left"})


class TimelineRecorder(logging.Handler):
    """Collects timelines, also as a handler on the `syncpoint` logger; evicts the oldest first.

    The decision log stores no timestamps, and other members' attempts are not visible here. A
    timeline therefore consists of changes between polls and the daemon's own log records. It is
    lost on restart and never affects a decision.
    """

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self._events: OrderedDict[str, list[TimelineEvent]] = OrderedDict()

    def get_events(self, transaction: TransactionId) -> list[TimelineEvent]:
        """Return a transaction's events in order."""
        return list(self._events.get(transaction, ()))

    def emit(self, record: logging.LogRecord) -> None:
        """Record a log message that concerns a transaction."""
        transaction = getattr(record, "transaction", None)
        if transaction is None or getattr(record, "what", None) not in _RECORDED_LOG_EVENTS:
            return
        text = get_raw_message(record).removeprefix(f"transaction {transaction}: ")
        by = getattr(record, "participant", "")
        text = text.removeprefix(f"{by} ")  # the name is displayed separately
        grave = record.levelno >= logging.WARNING
        self._append(transaction, TimelineEvent(int(record.created * 1000), text, by, grave))

    def record_changes(
        self, previous: TransactionView | None, view: TransactionView, at_ms: int
    ) -> None:
        """Record how a transaction has changed since the previous poll."""
        for text, by in _describe_changes(previous, view):
            self._append(
                view.transaction,
                TimelineEvent(at_ms, text, by, view.state is TransactionViewState.NEEDS_PERSON),
            )

    def record_finished(
        self, transaction: TransactionId, at_ms: int, outcome: Outcome | None
    ) -> None:
        """Record that a transaction is no longer in flight or in doubt."""
        if transaction in self._events:
            text = "every branch has ended" + (f": {outcome}" if outcome else "")
            self._append(transaction, TimelineEvent(at_ms, text))

    def _append(self, transaction: str, event: TimelineEvent) -> None:
        events = self._events.setdefault(transaction, [])
        if events and (events[-1].text, events[-1].by) == (event.text, event.by):
            return
        if len(events) >= MAX_EVENTS:
            del events[MAX_EVENTS // 2]
        events.append(event)
        if len(self._events) > MAX_TRANSACTIONS:
            self._events.popitem(last=False)


class TimelineEvent(msgspec.Struct, frozen=True):
    """An event in a transaction's timeline; `by` is a participant, an operator, or empty."""

    at_ms: int
    text: str
    by: str = ""
    grave: bool = False


def _describe_changes(
    previous: TransactionView | None, view: TransactionView
) -> Iterator[tuple[str, str]]:
    before = (
        {}
        if previous is None
        else {_key(old_branch): old_branch.state for old_branch in previous.branches}
    )
    for branch in view.branches:
        old_state = before.get(_key(branch))
        if old_state != branch.state:
            yield (
                f"{branch.state}" if old_state is None else f"{old_state}, now {branch.state}",
                branch.participant,
            )
    if previous is not None and previous.phase != view.phase:
        yield f"{previous.phase}, now {view.phase}", ""
    if previous is not None and previous.owner_alive and not view.owner_alive:
        yield f"its owner {view.owner} is dead", ""


def _key(branch: BranchView) -> tuple[str, str]:
    return branch.participant, branch.branch


def merge_timelines(*timelines: Iterable[TimelineEvent]) -> list[TimelineEvent]:
    """Merge timelines in chronological order."""
    return sorted(
        (event for timeline in timelines for event in timeline), key=lambda event: event.at_ms
    )
