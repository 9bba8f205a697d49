"""Full details of one transaction: its log record and the state of each branch at its resource.

Used by `syncpoint show` and the dashboard. Nothing is modified.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from ..coordinator import Coordinator
from ..description import label_transaction
from ..engine.engine import TransactionEngine
from ..errors import ConfigurationError, one_line
from ..log.base import DecisionRecord, Word
from ..model import (
    Branch,
    BranchId,
    Status,
    TransactionId,
    id_floor,
    id_time_ms,
    parse_transaction_id,
)
from ..participant import (
    BranchStateReporter,
    ResourceBranchState,
)
from ..transaction.fingerprint_codec import split_attachment
from .blocked import WaitDetail, WaiterReport, find_waiters
from .collect import take_snapshot
from .next_action import NextTransactionAction, predict_next_action
from .snapshot import BranchView, ClusterSnapshot, TransactionView

MAX_IDS_PER_MILLISECOND = 100


class BranchDetail(msgspec.Struct, frozen=True):
    """One branch: `recorded` is its state in the log, and `holds` its state at the participant.

    `details` is further resource-specific information; see `ResourceBranchState`.
    """

    participant: str
    branch: str
    recorded: str
    holds: str
    evidence: str
    details: dict[str, str]


class HoldingsReport(msgspec.Struct):
    """Branch states as reported by the resources; `unknown` maps failed queries to the reason."""

    holdings: dict[BranchId, ResourceBranchState] = msgspec.field(default_factory=dict)
    unknown: dict[str, str] = msgspec.field(default_factory=dict)


class ParticipantReports(msgspec.Struct, frozen=True):
    """The diagnostics collected from a transaction's participants, and a victim's `cycle`."""

    waiting: WaiterReport = msgspec.field(default_factory=WaiterReport)
    told: HoldingsReport = msgspec.field(default_factory=HoldingsReport)
    cycle: list[WaitDetail] = msgspec.field(default_factory=list)


class TransactionDetail(msgspec.Struct, frozen=True):
    """Full details of a transaction. `decision` is the decision in the log, or "nothing"."""

    view: TransactionView
    decision: str
    attachment_bytes: int
    branches: list[BranchDetail]
    answers: ParticipantReports
    words: list[Word]
    next: NextTransactionAction


def parse_id(text: str) -> TransactionId:
    """Parse a transaction id given by an operator, or raise `ConfigurationError`."""
    try:
        return parse_transaction_id(text)
    except ValueError as error:
        raise ConfigurationError(f"{error}; `syncpoint list --all` shows the ids") from error


class TransactionLookup(msgspec.Struct, frozen=True):
    """Result of a lookup. If `detail` is None, the transaction is unknown and `status` says why."""

    snapshot: ClusterSnapshot
    detail: TransactionDetail | None
    status: Status | None = None


async def describe_transaction(
    coordinator: Coordinator, transaction: TransactionId
) -> TransactionLookup:
    """Collect a transaction's details from an open coordinator, or raise `LogUnavailable`."""
    snapshot = await take_snapshot(coordinator, only=transaction)
    view = snapshot.view(transaction)
    if view is None:
        return TransactionLookup(snapshot, None, await coordinator.status(transaction))
    held = snapshot.held.get(transaction, ())
    record = snapshot.records.get(transaction)
    named = () if record is None else record.decision.named
    # Prefer the record's branches, which carry their tokens.
    branches = {branch.id: branch for branch in (*held, *named)}
    engine = coordinator.engine()
    waiting = await find_waiters(engine, view, snapshot)
    holdings = await _query_holdings(engine, branches.values())
    reports = ParticipantReports(waiting, holdings, await _describe_cycle(engine, view, snapshot))
    # Abort is not presumed for a prepared branch older than the log's horizon.
    forgotten = (
        record is None
        and not view.why_unreadable
        and await coordinator.status(transaction) is Status.FORGOTTEN
    )
    next_action = predict_next_action(
        view, record, snapshot, coordinator.settings, forgotten=forgotten
    )
    return TransactionLookup(snapshot, _build_detail(view, snapshot, reports, next_action))


def explain_missing(status: Status | None, unreachable: Collection[str] = ()) -> str:
    """Explain why nothing is known about a transaction id."""
    if unreachable:
        names = ", ".join(sorted(unreachable))
        return f"the log has no record of it, and {names} could not be checked for a branch"
    if status is Status.FORGOTTEN:
        return "it is older than what the log keeps, and no participant holds a branch of it"
    return (
        "nothing is recorded and nothing prepared, so it has not begun, is younger than a second, "
        "runs unlisted on a database that cannot prepare, or ended without needing a record"
    )


async def _describe_cycle(
    engine: TransactionEngine, view: TransactionView, snapshot: ClusterSnapshot
) -> list[WaitDetail]:
    """Return a victim's cycle, with the ids that a record or a heartbeat has published."""
    cycle = []
    for item in view.description.abort.cycle if view.description.abort else ():
        ids = [*snapshot.in_flight]
        if item.label:
            after = id_floor(id_time_ms(TransactionId(item.label)))
            page = await engine.log.scan(after, MAX_IDS_PER_MILLISECOND, unfinished_only=False)
            ids += [record.transaction for record in page.records]
        found = next((id for id in ids if label_transaction(id) == item.label), "")
        name = item.function or ("a transaction" if item.label else "a session outside Syncpoint")
        cycle.append(WaitDetail(name, item.participant or "requires_new", item.statement, found))
    return cycle


async def _query_holdings(
    engine: TransactionEngine, branches: Collection[Branch]
) -> HoldingsReport:
    report = HoldingsReport()
    names = {branch.participant for branch in branches} & engine.participants.keys()
    for name in sorted(names):
        participant = engine.participants[name]
        if not isinstance(participant, BranchStateReporter):
            continue
        try:
            holdings = await participant.holdings([b for b in branches if b.participant == name])
        except Exception as error:
            report.unknown[name] = one_line(error) or type(error).__name__
            continue
        report.holdings |= {holding.branch: holding for holding in holdings}
    return report


def _build_detail(
    view: TransactionView,
    snapshot: ClusterSnapshot,
    reports: ParticipantReports,
    next_action: NextTransactionAction,
) -> TransactionDetail:
    record = snapshot.records.get(view.transaction)
    acknowledged = snapshot.acknowledged(view.transaction)
    branches = []
    for branch in view.branches:
        holding = reports.told.holdings.get(BranchId(branch.branch))
        branches.append(
            BranchDetail(
                branch.participant,
                branch.branch,
                "unreadable"
                if view.why_unreadable
                else _recorded_state(branch, record, acknowledged),
                _resource_state(branch, snapshot, view, reports)
                if holding is None
                else holding.state,
                branch.evidence,
                {} if holding is None else dict(holding.details),
            )
        )
    fallback = "unreadable" if view.why_unreadable else "nothing"
    return TransactionDetail(
        view,
        fallback if record is None else _format_decision(record),
        0 if record is None else len(split_attachment(record.attachment)[0]),
        branches,
        reports,
        snapshot.decisions.get(view.transaction, []),
        next_action,
    )


def _format_decision(record: DecisionRecord) -> str:
    verdict = str(record.decision.verdict)
    return f"{verdict}, answered {record.answer}" if record.answer else verdict


def _recorded_state(
    branch: BranchView, record: DecisionRecord | None, acknowledged: Collection[str]
) -> str:
    if record is None:
        return "nothing"
    if all(branch.branch != recorded.id for recorded in record.decision.named):
        return "not named"
    if branch.branch not in record.ended:
        return "to be ended"
    return "acknowledged" if branch.branch in acknowledged else "ended"


def _resource_state(
    branch: BranchView,
    snapshot: ClusterSnapshot,
    view: TransactionView,
    reports: ParticipantReports,
) -> str:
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
