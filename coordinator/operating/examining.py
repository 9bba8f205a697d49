"""Full details of one transaction: its log record and the state of each branch at its resource.

Used by `syncpoint show` and the dashboard. Nothing is modified.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import Engine
from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.coordinator.log.base import Record, Word
from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    Status,
    TransactionId,
    parse_transaction_id,
)
from syncpoint.coordinator.operating.looking import look
from syncpoint.coordinator.operating.next_step import Next, next_step
from syncpoint.coordinator.operating.picture import BranchView, Picture, View
from syncpoint.coordinator.participant import Holding, ShowsHoldings, ShowsWaiters, Waiter
from syncpoint.coordinator.transaction.asked import split


class ShownBranch(msgspec.Struct, frozen=True):
    """One branch: `recorded` is its state in the log, and `holds` its state at the participant.

    `details` is further resource-specific information; see `Holding`.
    """

    participant: str
    branch: str
    recorded: str
    holds: str
    evidence: str
    details: dict[str, str]


class ShownWaiter(Waiter, frozen=True, kw_only=True):
    """A database session that is blocked by one of a transaction's branches."""

    participant: str


class Waiting(msgspec.Struct):
    """The sessions blocked by a transaction, as reported by the `asked` participants.

    `unknown` maps participants that could not report to the reason.
    """

    asked: set[str] = msgspec.field(default_factory=set)
    waiters: list[ShownWaiter] = msgspec.field(default_factory=list)
    unknown: dict[str, str] = msgspec.field(default_factory=dict)


class Told(msgspec.Struct):
    """Branch states as reported by the resources; `unknown` maps failed queries to the reason."""

    holdings: dict[BranchId, Holding] = msgspec.field(default_factory=dict)
    unknown: dict[str, str] = msgspec.field(default_factory=dict)


class Answers(msgspec.Struct, frozen=True):
    """The diagnostics collected from a transaction's participants."""

    waiting: Waiting = msgspec.field(default_factory=Waiting)
    told: Told = msgspec.field(default_factory=Told)


class Shown(msgspec.Struct, frozen=True):
    """Full details of a transaction. `decision` is the decision in the log, or "nothing"."""

    view: View
    decision: str
    attachment_bytes: int
    branches: list[ShownBranch]
    answers: Answers
    words: list[Word]
    next: Next


def parse_id(text: str) -> TransactionId:
    """Parse a transaction id given by an operator, or raise `ConfigurationError`."""
    try:
        return parse_transaction_id(text)
    except ValueError as error:
        raise ConfigurationError(f"{error}; `syncpoint list --all` shows the ids") from error


class Examined(msgspec.Struct, frozen=True):
    """Result of a lookup. If `detail` is None, the transaction is unknown and `status` says why."""

    picture: Picture
    shown: Shown | None
    status: Status | None = None


async def examine(coordinator: Coordinator, transaction: TransactionId) -> Examined:
    """Collect a transaction's details from an open coordinator, or raise `LogUnavailable`."""
    snapshot = await look(coordinator, only=transaction)
    view = snapshot.view(transaction)
    if view is None:
        return Examined(snapshot, None, await coordinator.status(transaction))
    held = snapshot.held.get(transaction, ())
    record = snapshot.records.get(transaction)
    named = () if record is None else record.decision.named
    # Prefer the record's branches, which carry their tokens.
    branches = {branch.id: branch for branch in (*held, *named)}
    engine = coordinator.engine()
    waiting = await _ask_who_waits(engine, held)
    reports = Answers(waiting, await _ask_what_is_held(engine, branches.values()))
    # Abort is not presumed for a prepared branch older than the log's horizon.
    forgotten = (
        record is None
        and not view.why_unreadable
        and await coordinator.status(transaction) is Status.FORGOTTEN
    )
    next_action = next_step(view, record, snapshot, coordinator.settings, forgotten=forgotten)
    return Examined(snapshot, _put_together(view, snapshot, reports, next_action))


def why_none(status: Status | None) -> str:
    """Explain why nothing is known about a transaction id."""
    if status is Status.FORGOTTEN:
        return "it is older than what the log keeps, and no participant holds a branch of it"
    return (
        "nothing is recorded and nothing prepared, so it has not begun, is younger than a second, "
        "or ended without needing a record"
    )


async def _ask_what_is_held(engine: Engine, branches: Collection[Branch]) -> Told:
    report = Told()
    names = {branch.participant for branch in branches} & engine.participants.keys()
    for name in sorted(names):
        participant = engine.participants[name]
        if not isinstance(participant, ShowsHoldings):
            continue
        try:
            holdings = await participant.holdings([b for b in branches if b.participant == name])
        except Exception as error:
            report.unknown[name] = one_line(error) or type(error).__name__
            continue
        report.holdings |= {holding.branch: holding for holding in holdings}
    return report


async def _ask_who_waits(engine: Engine, held: Sequence[Branch]) -> Waiting:
    waiting = Waiting()
    for name in sorted({branch.participant for branch in held}):
        participant = engine.participants[name]
        if not isinstance(participant, ShowsWaiters):
            if not isinstance(participant, ShowsHoldings):
                waiting.unknown[name] = "it cannot tell"
            continue
        waiting.asked.add(name)
        try:
            waiters = await participant.waiting([item for item in held if item.participant == name])
        except Exception as error:
            waiting.unknown[name] = one_line(error) or type(error).__name__
            continue
        waiting.waiters += [
            ShownWaiter(**msgspec.structs.asdict(item), participant=name) for item in waiters
        ]
    return waiting


def _put_together(view: View, snapshot: Picture, reports: Answers, next_action: Next) -> Shown:
    record = snapshot.records.get(view.transaction)
    acknowledged = snapshot.acknowledged(view.transaction)
    branches = []
    for branch in view.branches:
        holding = reports.told.holdings.get(BranchId(branch.branch))
        branches.append(
            ShownBranch(
                branch.participant,
                branch.branch,
                "unreadable" if view.why_unreadable else _recorded(branch, record, acknowledged),
                _holds(branch, snapshot, view, reports) if holding is None else holding.state,
                branch.evidence,
                {} if holding is None else dict(holding.details),
            )
        )
    fallback = "unreadable" if view.why_unreadable else "nothing"
    return Shown(
        view,
        fallback if record is None else _decision(record),
        0 if record is None else len(split(record.attachment)[0]),
        branches,
        reports,
        snapshot.words.get(view.transaction, []),
        next_action,
    )


def _decision(record: Record) -> str:
    verdict = str(record.decision.verdict)
    return f"{verdict}, answered {record.answer}" if record.answer else verdict


def _recorded(branch: BranchView, record: Record | None, acknowledged: Collection[str]) -> str:
    if record is None:
        return "nothing"
    if all(branch.branch != recorded.id for recorded in record.decision.named):
        return "not named"
    if branch.branch not in record.ended:
        return "to be ended"
    return "acknowledged" if branch.branch in acknowledged else "ended"


def _holds(branch: BranchView, snapshot: Picture, view: View, reports: Answers) -> str:
    """Describe a branch's state at a resource that did not report one itself."""
    held = snapshot.held.get(view.transaction, ())
    if any(branch.branch == held_branch.id for held_branch in held):
        return "open" if branch.participant in reports.told.unknown else "prepared"
    if branch.participant in snapshot.unreachable:
        return "unknown: unreachable"
    if branch.participant not in snapshot.configured:
        return "unknown: not configured"
    if branch.state in ("working", "undecided"):
        return f"unknown: {branch.state}"
    return "nothing prepared"
