"""Full details of one transaction: its record, its branches at their resources, and lock waits.

Used by `syncpoint show` and the dashboard. Nothing is modified.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.description import (
    decode_description,
    label_transaction,
    shorten_statement,
)
from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.engine.visibility import find_uncommitted
from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.coordinator.log.base import DecisionRecord, OperatorDecision
from syncpoint.coordinator.members.base import Heartbeat, InFlightTransaction
from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    BranchSession,
    MemberId,
    Phase,
    Status,
    TransactionId,
    id_floor,
    id_time_ms,
    parse_transaction_id,
)
from syncpoint.coordinator.participant import (
    BlockedSession,
    BlockedSessionReporter,
    BranchStateReporter,
    LockWaitReporter,
    ResourceBranchState,
    RunningBranchReporter,
)
from syncpoint.coordinator.runtime.commands import format_command
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.transaction.fingerprint_codec import split_attachment

from .collect import take_snapshot
from .next_action import NextTransactionAction, predict_next_action
from .transaction_views import (
    COMPLETED_BRANCH_STATES,
    BranchView,
    BranchViewState,
    ClusterSnapshot,
    ObservedPhase,
    TransactionView,
    TransactionViewState,
)

MAX_HEARTBEAT_WAIT_SECONDS = 2.0
HEARTBEAT_POLL_SECONDS = 0.1
MAX_IDS_PER_MILLISECOND = 100
MAX_QUERY_SECONDS = 5.0

_NOT_PUBLISHED = (
    "the transaction's owner has not published its session: the branch has just changed, or the "
    "owner has very many slow transactions"
)
_MAY_HAVE_ENLISTED = "the transaction's owner has not reported recently whether it has enlisted it"


class BlockedSessionDetail(BlockedSession, frozen=True, kw_only=True):
    """A database session that is blocked by one of a transaction's branches."""

    participant: str
    transaction: str = ""  # the session's own, if its id is public


class WaitDetail(msgspec.Struct, frozen=True):
    """A `statement` that waits at `participant`.

    `name` describes the blocker or, in a cycle, the waiter. `transaction` is its id, if public.
    """

    name: str
    participant: str
    statement: str = ""
    transaction: str = ""


class WaiterReport(msgspec.Struct):
    """The sessions blocked by a transaction, as reported by the `asked` participants.

    `unknown` maps participants that could not report, or not completely, to the reason.
    `blockers` and `blockers_unknown` are the same for the transaction's own waits.
    """

    asked: set[str] = msgspec.field(default_factory=set)
    waiters: list[BlockedSessionDetail] = msgspec.field(default_factory=list)
    unknown: dict[str, str] = msgspec.field(default_factory=dict)
    blockers: list[WaitDetail] = msgspec.field(default_factory=list)
    blockers_unknown: dict[str, str] = msgspec.field(default_factory=dict)


async def find_waiters(
    engine: TransactionEngine, view: TransactionView, snapshot: ClusterSnapshot
) -> WaiterReport:
    """Find the sessions that a transaction blocks, and those that it waits for.

    A prepared branch is found at its resource. A running one is identified by the session that its
    owner publishes in heartbeats. Every branch that cannot be checked is reported as unknown.
    """
    members, is_current = await _read_heartbeats(engine, view.transaction, snapshot.members)
    flights = list(_list_flights(view.transaction, members).values())
    everyone = [flight for heartbeat in members.values() for flight in heartbeat.in_flight]
    owners = {
        (s.participant, s.session): f.transaction
        for f in everyone
        for s in f.sessions
        if s.branch not in snapshot.foreign
    }
    held = snapshot.held.get(view.transaction, ())
    held_ids = {branch.id for branch in held}
    sessions = [s for flight in flights for s in flight.sessions if s.branch not in held_ids]
    located = [*(item.participant for item in held), *(item.participant for item in sessions)]
    report = WaiterReport()
    unfinished = [b for b in view.branches if b.state not in COMPLETED_BRANCH_STATES]
    foreign = {b.participant for b in unfinished if b.branch in snapshot.foreign}
    foreign |= {s.participant for s in sessions if s.branch in snapshot.foreign}
    report.unknown |= dict.fromkeys(sorted(foreign), "that name means another resource here")
    report.blockers_unknown |= report.unknown if flights else {}
    sessions = [session for session in sessions if session.branch not in snapshot.foreign]
    for name in sorted(set(located) - snapshot.unreachable.keys()):  # it may hang
        prepared = [branch for branch in held if branch.participant == name]
        running = [session for session in sessions if session.participant == name]
        await _query_participant(engine, name, prepared, running, owners, report)
    for name, reason in _list_unchecked(engine, view, snapshot, flights, located, is_current):
        report.unknown.setdefault(name, reason)
    for flight in flights:
        await _find_blockers(engine, flight, everyone, report)
    return report


async def _find_blockers(
    engine: TransactionEngine,
    flight: InFlightTransaction,
    everyone: Sequence[InFlightTransaction],
    report: WaiterReport,
) -> None:
    """Add the direct blockers of a transaction's open branches."""
    owners = {session: other for other in everyone for _, session, _ in other.activity or ()}
    if flight.activity is None and flight.phase == Phase.ACTIVE:
        reason = "its owner has deadlock detection off, or has not published its session"
        report.blockers_unknown |= dict.fromkeys(flight.branches, reason)
    for name, session, is_calling in flight.activity or ():
        participant: object = engine.participants.get(name)
        if is_calling:
            report.blockers.append(WaitDetail("a service call", name))
        elif not (session and isinstance(participant, LockWaitReporter)):
            report.blockers_unknown[name] = "its session is hidden, or it is not available here"
        else:
            try:
                async with asyncio.timeout(MAX_QUERY_SECONDS):
                    waits = await participant.read_lock_waits([session])
            except Exception as error:
                waits = ()
                report.blockers_unknown[name] = one_line(error) or type(error).__name__
            for wait in (wait for wait in waits if wait.session == session):
                holders = [_name_session(other, owners.get(other)) for other in wait.sessions]
                holders += [("a prepared branch", id) for id in wait.prepared]
                statement = shorten_statement(wait.statement)
                report.blockers += [WaitDetail(text, name, statement, id) for text, id in holders]


def _name_session(session: str, owner: InFlightTransaction | None) -> tuple[str, str]:
    function = owner and decode_description(owner.description).name
    return function or f"session {session}", owner.transaction if owner else ""


def _list_flights(
    transaction: TransactionId, members: Mapping[MemberId, Heartbeat]
) -> dict[MemberId, InFlightTransaction]:
    """Return the transaction as listed by its owner and by the services that it has called."""
    return {
        member: flight
        for member, heartbeat in members.items()
        for flight in heartbeat.in_flight
        if flight.transaction == transaction
    }


async def _read_heartbeats(
    engine: TransactionEngine, transaction: TransactionId, members: Mapping[MemberId, Heartbeat]
) -> tuple[Mapping[MemberId, Heartbeat], bool]:
    """Return the heartbeats, and whether they include every branch enlisted so far.

    An active transaction may have enlisted a database since the last heartbeat, so this waits for
    the next one.
    """
    flights = _list_flights(transaction, members)
    active = {name: members[name] for name, item in flights.items() if item.phase == Phase.ACTIVE}
    seconds = min(3 * engine.settings.heartbeat_interval, MAX_HEARTBEAT_WAIT_SECONDS)
    is_silent = any(now_ms() - old.clock_ms > 2000 * seconds for old in active.values())
    deadline = engine.loop.time() + (0 if is_silent else seconds)
    is_current = not active
    while not is_current and engine.loop.time() < deadline:
        await asyncio.sleep(HEARTBEAT_POLL_SECONDS)
        latest = await engine.members.alive()
        if not active.keys() <= latest.keys():
            break
        members = latest
        is_current = all(latest[name].count > old.count for name, old in active.items())
    return members, is_current


async def _query_participant(
    engine: TransactionEngine,
    name: str,
    prepared: Sequence[Branch],
    running: Sequence[BranchSession],
    owners: Mapping[tuple[str, int], str],
    report: WaiterReport,
) -> None:
    if name not in engine.participants:
        return  # reported as unreachable or not configured
    participant = engine.participants[name]
    if not isinstance(participant, BlockedSessionReporter):
        report.unknown[name] = _explain_unsupported(participant, is_held=bool(prepared))
        return
    waiters: list[BlockedSession] = []
    try:
        if prepared:
            waiters += await participant.waiting(prepared)
        if running and isinstance(participant, RunningBranchReporter):
            blocked, limitation = await participant.waiting_for_running(running)
            waiters += blocked
            if limitation:
                report.unknown[name] = limitation
        elif running:
            report.unknown[name] = _explain_unsupported(participant, is_held=False)
    except Exception as error:
        report.unknown[name] = one_line(error) or type(error).__name__
    report.asked.add(name)
    for item in waiters:
        fields = msgspec.structs.asdict(item)
        owner = owners.get((name, item.session), "")
        report.waiters.append(BlockedSessionDetail(**fields, participant=name, transaction=owner))


def _explain_unsupported(participant: object, *, is_held: bool) -> str:
    if is_held and isinstance(participant, BranchStateReporter):
        return "it does not list waiting clients; the branch's details show the affected readers"
    return "this kind of participant does not list waiting clients"


def _list_unchecked(
    engine: TransactionEngine,
    view: TransactionView,
    snapshot: ClusterSnapshot,
    flights: Sequence[InFlightTransaction],
    located: Sequence[str],
    is_current: bool,
) -> Iterator[tuple[str, str]]:
    """Yield the participants that may have a branch which was not checked, with the reason."""
    record = snapshot.records.get(view.transaction)
    # Only a commit record names all branches.
    is_complete = record is not None and bool(record.decision.named)
    unfinished = {b.participant for b in view.branches if b.state not in COMPLETED_BRANCH_STATES}
    enlisted = [name for flight in flights for name in flight.branches]
    is_running = not is_complete and view.state is TransactionViewState.IN_FLIGHT
    names = unfinished | {*located} | (set() if is_complete else {*enlisted, *snapshot.configured})
    for name in sorted(names):
        participant = engine.participants.get(name)
        is_undecided = any(
            b.participant == name and b.state == BranchViewState.UNDECIDED for b in view.branches
        )
        if name in snapshot.unreachable:
            yield name, f"it cannot be reached: {snapshot.unreachable[name]}"
        elif participant is None:
            yield name, "it is not configured here"
        elif (is_running and enlisted.count(name) > located.count(name)) or (
            is_undecided and name not in located
        ):
            if isinstance(participant, RunningBranchReporter):
                yield name, _NOT_PUBLISHED
            else:
                yield name, _explain_unsupported(participant, is_held=False)
        elif is_running and name not in located and not (flights and is_current):
            yield name, _MAY_HAVE_ENLISTED


# The details of a transaction.


class BranchDetail(msgspec.Struct, frozen=True):
    """One branch: `recorded` is its state in the log, and `holds` its state at the participant.

    `details` is further resource-specific information; see `ResourceBranchState`. `service` and
    `member` began the branch, and are empty if unknown.
    """

    participant: str
    branch: str
    recorded: str
    holds: str
    evidence: str
    details: dict[str, str]
    service: str = ""
    member: str = ""


class BranchStateReport(msgspec.Struct):
    """Branch states as reported by the resources; `unknown` maps failed queries to the reason."""

    by_branch: dict[BranchId, ResourceBranchState] = msgspec.field(default_factory=dict)
    unknown: dict[str, str] = msgspec.field(default_factory=dict)


class ParticipantReports(msgspec.Struct, frozen=True):
    """The diagnostics collected from a transaction's participants, and a victim's `cycle`."""

    waiting: WaiterReport = msgspec.field(default_factory=WaiterReport)
    branch_states: BranchStateReport = msgspec.field(default_factory=BranchStateReport)
    cycle: list[WaitDetail] = msgspec.field(default_factory=list)


class TransactionDetail(msgspec.Struct, frozen=True):
    """Full details of a transaction. `decision` is the decision in the log, or "nothing".

    `awaited` has the branches that the work which follows its commit waits for.
    """

    view: TransactionView
    decision: str
    attachment_bytes: int
    branches: list[BranchDetail]
    answers: ParticipantReports
    operator_decisions: list[OperatorDecision]
    next: NextTransactionAction
    awaited: Sequence[BranchView] = ()

    @property
    def successors_wait_for(self) -> list[str]:
        """The participants of the awaited branches."""
        return sorted({branch.participant for branch in self.awaited})


def parse_id(text: str) -> TransactionId:
    """Parse a transaction id given by an operator, or raise `ConfigurationError`."""
    try:
        return parse_transaction_id(text)
    except ValueError as error:
        command = format_command("list", "--all")
        raise ConfigurationError(f"{error}; `{command}` shows the ids") from error


class TransactionLookup(msgspec.Struct, frozen=True):
    """Result of a lookup. If `detail` is None, the transaction is unknown and `status` says why."""

    snapshot: ClusterSnapshot
    detail: TransactionDetail | None
    status: Status | None = None


async def describe_transaction(
    coordinator: Coordinator, transaction: TransactionId, earlier: ClusterSnapshot | None = None
) -> TransactionLookup:
    """Collect a transaction's details from an open coordinator, or raise `LogUnavailable`.

    An `earlier` snapshot saves the wait to confirm that a decided transaction is in doubt.
    """
    previous = ClusterSnapshot(completing=earlier.completing) if earlier else None
    snapshot = await take_snapshot(coordinator, only=transaction, previous=previous)
    view = snapshot.view(transaction)
    if view is None:
        return TransactionLookup(snapshot, None, await coordinator.status(transaction))
    held = snapshot.held.get(transaction, ())
    record = snapshot.records.get(transaction)
    named = () if record is None else record.decision.named
    # Prefer the record's branches, which carry their tokens.
    branches = {
        branch.id: branch for branch in (*held, *named) if branch.id not in snapshot.foreign
    }
    engine = coordinator._require_engine()
    waiting = await find_waiters(engine, view, snapshot)
    holdings = await _query_branch_states(engine, branches.values(), snapshot.unreachable)
    reports = ParticipantReports(waiting, holdings, await _describe_cycle(engine, view, snapshot))
    # Abort is not presumed for a prepared branch older than the log's horizon.
    forgotten = (
        record is None
        and not view.why_unreadable
        and await coordinator.status(transaction) is Status.FORGOTTEN
    )
    has_other_resources = view.phase == ObservedPhase.ABORTED and any(
        resource.name not in engine.locator.keys.values()
        for resource in await engine.log.resources()
    )
    next_action = predict_next_action(
        view,
        record,
        snapshot,
        coordinator.settings,
        forgotten=forgotten,
        has_other_resources=has_other_resources,
    )
    awaited = await _find_awaited(engine, view, snapshot)
    return TransactionLookup(snapshot, _build_detail(view, snapshot, reports, next_action, awaited))


async def _find_awaited(
    engine: TransactionEngine, view: TransactionView, snapshot: ClusterSnapshot
) -> list[BranchView]:
    record = snapshot.records.get(view.transaction)
    if record is None or record.unresolved:
        return []
    reported = {incident.gid for incident in snapshot.incidents.get(view.transaction, ())}
    uncommitted = await find_uncommitted(engine.locator, record)
    ids = {branch.id for branch in uncommitted if str(branch.xid) not in reported}
    return [branch for branch in view.branches if branch.branch in ids]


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


async def _query_branch_states(
    engine: TransactionEngine, branches: Collection[Branch], unreachable: Mapping[str, str]
) -> BranchStateReport:
    report = BranchStateReport()
    names = {branch.participant for branch in branches} & engine.participants.keys()
    for name in sorted(names):
        participant = engine.participants[name]
        if not isinstance(participant, BranchStateReporter):
            continue
        if name in unreachable:  # it may hang
            report.unknown[name] = unreachable[name]
            continue
        try:
            holdings = await participant.holdings([b for b in branches if b.participant == name])
        except Exception as error:
            report.unknown[name] = one_line(error) or type(error).__name__
            continue
        report.by_branch |= {holding.branch: holding for holding in holdings}
    return report


def _build_detail(
    view: TransactionView,
    snapshot: ClusterSnapshot,
    reports: ParticipantReports,
    next_action: NextTransactionAction,
    awaited: Sequence[BranchView],
) -> TransactionDetail:
    record = snapshot.records.get(view.transaction)
    acknowledged = snapshot.acknowledged(view.transaction)
    branches = []
    for branch in view.branches:
        holding = reports.branch_states.by_branch.get(BranchId(branch.branch))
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
                branch.service,
                branch.member,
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
        awaited,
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
        return "open" if branch.participant in reports.branch_states.unknown else "prepared"
    if branch.participant in snapshot.unreachable:
        return "unknown: unreachable"
    if not snapshot.is_configured(branch.participant, branch.branch):
        return "unknown: not configured"
    if branch.state in (BranchViewState.WORKING, BranchViewState.UNDECIDED):
        return f"unknown: {branch.state}"
    return "nothing prepared"
