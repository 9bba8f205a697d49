"""Snapshots of unfinished transactions, and the views of these and of finished ones.

`admin.collect` gathers a snapshot. Finished transactions are read from the log on demand.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator, Collection, Mapping, Sequence, Set
from enum import StrEnum
from functools import cached_property
from hashlib import blake2s
from operator import attrgetter
from typing import Any

import msgspec

from syncpoint.coordinator.description import (
    UNNAMED,
    AbortCause,
    AbortReason,
    TransactionDescription,
    decode_description,
)
from syncpoint.coordinator.engine.names import TransactionNames
from syncpoint.coordinator.engine.work_report import PUBLISH_AFTER_SECONDS
from syncpoint.coordinator.log.base import (
    PAGE_SIZE,
    DecisionRecord,
    Incident,
    LogMaintenance,
    OperatorDecision,
    UndecodableRecord,
    scan_all_records,
)
from syncpoint.coordinator.members.base import Heartbeat, InFlightTransaction
from syncpoint.coordinator.members.duties import can_sweep
from syncpoint.coordinator.model import (
    Branch,
    MemberId,
    Phase,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
    id_time_ms,
)
from syncpoint.coordinator.runtime.payloads import Payloads
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.transaction.remote import CALLED_NAME

from .lock_holders import LockHolder


class TransactionViewState(StrEnum):
    """A transaction's state.

    It is in doubt if its owner is dead, or if it is decided and stays unfinished.
    """

    IN_FLIGHT = "in-flight"
    IN_DOUBT = "in-doubt"
    NEEDS_PERSON = "needs-person"
    FINISHED = "finished"


class ObservedPhase(StrEnum):
    """The values of `TransactionView.phase`, other than a `Phase` that the owner reports."""

    PREPARED = "prepared"
    OPEN = "open"
    COMMITTING = "committing"
    ROLLING_BACK = "rolling back"
    DELEGATED = "delegated"
    COMMITTED = "committed"
    ABORTED = "aborted"
    UNREADABLE = "unreadable"
    FORGOTTEN = "forgotten"


class BranchViewState(StrEnum):
    """The values of `BranchView.state`, other than heuristic outcomes."""

    WORKING = "working"
    PREPARED = "prepared"
    OPEN = "open"
    ENDED = "ended"
    GONE = "gone"
    UNREACHABLE = "unreachable"
    NOT_CONFIGURED = "not configured"
    UNDECIDED = "undecided"
    QUARANTINED = "quarantined"


COMPLETED_BRANCH_STATES = frozenset({BranchViewState.ENDED, BranchViewState.GONE})


class BranchView(msgspec.Struct, frozen=True, gc=False):
    """A branch as reported by its participant and the log record.

    `state` is one of: working (according to its owner), prepared (held by the participant), open
    (held, but not known to have voted), ended (according to the record), gone (no longer held, but
    not yet recorded as ended), unreachable, not configured, undecided (a last resource),
    quarantined, or a heuristic outcome. `service` and `member` began the branch, and are empty if
    unknown.
    """

    participant: str
    state: str
    branch: str = ""
    evidence: str = ""
    service: str = ""
    member: str = ""


class TransactionView(msgspec.Struct, frozen=True, gc=False):
    """An operator's view of one transaction.

    `owner` is the member that started it, or empty if unknown. `seconds_left` (until its deadline)
    and `locks` (under which it commits) are set only if the owner has published them. `holders` has
    what its function still holds after a recorded abort, or while its owner is presumed dead.

    While the owner runs the transaction, it reports the phase. Otherwise the phase is prepared
    (nothing is recorded), open (the same, but the branches may not have voted), committing, rolling
    back, delegated (its last resource decides), committed, aborted, unreadable, or forgotten
    (neither a record nor a branch is left).
    """

    transaction: TransactionId
    state: TransactionViewState
    phase: str
    branches: tuple[BranchView, ...]
    owner: str
    owner_alive: bool
    seconds_left: float | None = None
    why_unreadable: str = ""
    locks: tuple[str, ...] = ()
    description: TransactionDescription = UNNAMED
    holders: tuple[LockHolder, ...] = ()

    @property
    def keeps_locks(self) -> bool:
        """True if it is aborted, but its function's locks are not free yet."""
        return bool(self.holders) and self.phase in (
            ObservedPhase.ABORTED,
            ObservedPhase.ROLLING_BACK,
        )

    @property
    def age_seconds(self) -> float:
        """Seconds since the transaction started, according to the timestamp in its id."""
        return max(now_ms() - id_time_ms(self.transaction), 0) / 1000

    @property
    def ended(self) -> int:
        return sum(branch.state in COMPLETED_BRANCH_STATES for branch in self.branches)

    @property
    def has_live_process(self) -> bool:
        """True if its owner is alive, or another member, such as the owner's caller, runs it."""
        return self.owner_alive or self.seconds_left is not None

    @property
    def began_by(self) -> str:
        """The service that began it. Empty if unknown, as when only a callee's branch is left."""
        return "" if self.description.name == CALLED_NAME else self.description.service

    @property
    def unresolved_participants(self) -> Set[str]:
        """The participants with unresolved branches, if the transaction is in doubt."""
        if self.state is not TransactionViewState.IN_DOUBT:
            return frozenset()
        return {
            branch.participant
            for branch in self.branches
            if branch.state not in COMPLETED_BRANCH_STATES
        }

    @property
    def state_key(self) -> tuple[object, ...]:
        """The fields that do not change merely with the passage of time."""
        # Plain strings: `version` hashes their repr, and daemons of all releases must agree on it.
        branches = tuple(
            (branch.participant, branch.branch, str(branch.state)) for branch in self.branches
        )
        return self.state, str(self.phase), self.owner_alive, branches

    @property
    def version(self) -> str:
        """A hash of `state_key`, with which actions detect concurrent changes."""
        state, *rest = self.state_key
        if state is TransactionViewState.IN_DOUBT and self.has_live_process:
            state = TransactionViewState.IN_FLIGHT  # only time has passed
        encoded = repr((self.transaction, state, *rest)).encode()
        return blake2s(encoded, digest_size=6).hexdigest()

    @property
    def is_transient(self) -> bool:
        """True for a young in-flight transaction, which will normally finish by itself."""
        return (
            self.state is TransactionViewState.IN_FLIGHT
            and self.age_seconds < PUBLISH_AFTER_SECONDS
        )

    def as_plain(self) -> dict[str, Any]:
        """Return a JSON-compatible dict that includes the derived fields."""
        plain: dict[str, Any] = msgspec.to_builtins(self)
        return plain | {
            "age_seconds": self.age_seconds,
            "ended": self.ended,
            "began_by": self.began_by,
        }


class AwaitedService(msgspec.Struct):
    """A service that must finish its branches in `participant`, which is not configured here.

    `transactions` are in doubt, oldest first. `is_running` is true if it has a live process.
    """

    service: str
    participant: str
    is_running: bool
    transactions: list[TransactionView]

    @property
    def advice(self) -> str:
        """What an operator should do, and why."""
        if self.is_running:
            return f"check that {self.service}, which is running, can reach {self.participant}"
        return f"restart {self.service}, which has no live process"


class ClusterSnapshot(msgspec.Struct, dict=True):
    """The data collected from the participants, the log and the members.

    Attributes:
        configured: The names of all configured participants.
        unreachable: The participants that could not be scanned, with the reason.
        unclear: The participants whose scan cannot distinguish open from prepared branches.
        changed: The transactions whose data changed since the previous snapshot.
        generation: The length of the chain of incremental snapshots.
        services: The number of members that run recovery: all others, plus this process if it
            sweeps.
        incidents: Incidents by transaction.
        server_incidents: Unacknowledged restores and promotions.
        decisions: Operator decisions by transaction.
        foreign: The ids of branches in other services' resources that have a configured name.
        completing: When each decided and unfinished transaction was first seen so, in loop time.
        overdue: The part of `completing` that is in doubt even if its owner is alive.
        names: The catalog of the services that prepared branches.
        holders: The non-empty values of `TransactionView.holders`.
    """

    configured: Collection[str] = frozenset()
    unreachable: Mapping[str, str] = msgspec.field(default_factory=dict)
    unclear: Collection[str] = frozenset()
    changed: Set[TransactionId] = frozenset()
    generation: int = 0
    services: int = 0
    members: Mapping[MemberId, Heartbeat] = msgspec.field(default_factory=dict)
    scanned: Set[Branch] = frozenset()
    held: dict[TransactionId, tuple[Branch, ...]] = msgspec.field(default_factory=dict)
    records: dict[TransactionId, DecisionRecord] = msgspec.field(default_factory=dict)
    unreadable: dict[TransactionId, str] = msgspec.field(default_factory=dict)
    incidents: dict[TransactionId, list[Incident]] = msgspec.field(default_factory=dict)
    server_incidents: list[Incident] = msgspec.field(default_factory=list)
    decisions: dict[TransactionId, list[OperatorDecision]] = msgspec.field(default_factory=dict)
    in_flight: dict[TransactionId, tuple[MemberId, InFlightTransaction]] = msgspec.field(
        default_factory=dict
    )
    views: list[TransactionView] = msgspec.field(default_factory=list)
    foreign: Set[str] = frozenset()
    completing: Mapping[TransactionId, float] = msgspec.field(default_factory=dict)
    overdue: Set[TransactionId] = frozenset()
    names: TransactionNames | None = None
    holders: dict[TransactionId, tuple[LockHolder, ...]] = msgspec.field(default_factory=dict)

    @cached_property
    def awaited_services(self) -> list[AwaitedService]:
        """The services that the transactions in doubt wait for, the longest wait first."""
        awaited: dict[tuple[str, str], AwaitedService] = {}
        for view in self.views:
            if view.state is not TransactionViewState.IN_DOUBT:
                continue
            # The other branches cannot end before an undecided last resource.
            undecided = [b for b in view.branches if b.state == BranchViewState.UNDECIDED]
            members = {
                (branch.service, branch.participant): branch.member
                for branch in undecided or view.branches
                if branch.service
                and branch.state not in COMPLETED_BRANCH_STATES
                and not self.is_configured(branch.participant, branch.branch)
            }
            for place, member in members.items():
                if place not in awaited:
                    awaited[place] = AwaitedService(*place, self._has_sweeper(*place), [])
                awaited[place].is_running |= member in self.members
                awaited[place].transactions.append(view)
        return list(awaited.values())

    def _has_sweeper(self, service: str, participant: str) -> bool:
        # The name is not enough: a command or a daemon may run under it.
        return any(
            heartbeat.service == service and can_sweep(heartbeat, participant)
            for heartbeat in self.members.values()
        )

    def is_configured(self, participant: str, branch: str) -> bool:
        """Return whether the resource of the branch with this id is in the configuration."""
        return participant in self.configured and branch not in self.foreign

    def was_scanned(self, incident: Incident) -> bool:
        """Return whether the resource of an incident reported its branches."""
        name = incident.participant
        branch = incident.gid.rpartition(":")[2]
        return self.is_configured(name, branch) and name not in self.unreachable

    @property
    def sources(self) -> tuple[Mapping[TransactionId, object], ...]:
        """The data from each source, keyed by transaction."""
        return (
            self.held, self.records, self.unreadable, self.incidents, self.in_flight, self.decisions
        )  # fmt: skip

    def knows(self, transaction: TransactionId) -> bool:
        """Return whether any source reports the transaction."""
        return any(transaction in source for source in self.sources)

    def acknowledged(self, transaction: TransactionId) -> dict[str, OperatorDecision]:
        """Return the operator acknowledgements of a transaction's incidents, by branch id."""
        decisions = self.decisions.get(transaction, ())
        return {
            decision.subject.rpartition(":")[2]: decision
            for decision in decisions
            if decision.verdict is None
        }

    def view(self, transaction: TransactionId) -> TransactionView | None:
        return find_view(self.views, transaction)


_id = attrgetter("transaction")


def bisect_views(views: Sequence[TransactionView], transaction: str) -> int:
    """Return the index of the first view whose id is at least `transaction`."""
    return bisect_left(views, transaction, key=_id)


def find_view(
    views: Sequence[TransactionView], transaction: TransactionId
) -> TransactionView | None:
    """Find a transaction in a sequence of views sorted by id."""
    index = bisect_views(views, transaction)
    if index < len(views) and views[index].transaction == transaction:
        return views[index]
    return None


def view_from_record(
    record: DecisionRecord | UndecodableRecord,
    configured: Collection[str],
    members: Mapping[MemberId, Heartbeat],
    payloads: Payloads | None = None,
    names: TransactionNames | None = None,
) -> TransactionView:
    """Build a view from a finished record alone. Abort records have no owner or branches."""
    snapshot = ClusterSnapshot(configured, members=members, names=names)
    if isinstance(record, UndecodableRecord):
        snapshot.unreadable[record.transaction] = record.reason
        return build_view(record.transaction, snapshot)
    snapshot.records[record.transaction] = record
    description = decode_description(record.description, payloads.decode if payloads else None)
    return build_view(record.transaction, snapshot, description)


def build_view(
    transaction: TransactionId,
    snapshot: ClusterSnapshot,
    description: TransactionDescription = UNNAMED,
) -> TransactionView:
    """Build a transaction's view from all sources in a snapshot."""
    record = snapshot.records.get(transaction)
    incidents = {item.gid: item for item in snapshot.incidents.get(transaction, ())}
    driver, flight = snapshot.in_flight.get(transaction, (None, None))
    recorded = () if record is None else record.decision.named
    held = snapshot.held.get(transaction, ())
    members = [branch.xid.member for branch in (*recorded, *held)]
    members += [xid.member for xid in map(Xid.parse, incidents) if xid is not None]
    owner = members[0] if members else driver
    owner_alive = owner in snapshot.members
    # A transaction known only from an operator decision finished long ago.
    ended = record.finished if record else not (held or incidents or flight)
    # A branch listed in a finished record was scanned just before it completed.
    recorded_ids = {item.id for item in recorded}
    remaining = [item for item in held if not ended or item.id not in recorded_ids]
    if incidents or transaction in snapshot.unreadable:
        state = TransactionViewState.NEEDS_PERSON
    elif transaction in snapshot.overdue:
        state = TransactionViewState.IN_DOUBT
    elif ended and not remaining and transaction not in snapshot.holders:
        state = TransactionViewState.FINISHED
    else:
        state = (
            TransactionViewState.IN_FLIGHT
            if driver or owner_alive
            else TransactionViewState.IN_DOUBT
        )
    return TransactionView(
        transaction,
        state,
        _phase(transaction, snapshot, remaining),
        _branch_views(transaction, remaining, incidents, snapshot),
        owner or "",
        owner_alive,
        None if flight is None else flight.seconds_left,
        snapshot.unreadable.get(transaction, ""),
        () if flight is None else flight.locks,
        _match_outcome(description, record),
        snapshot.holders.get(transaction, ()),
    )


def _match_outcome(
    description: TransactionDescription, record: DecisionRecord | None
) -> TransactionDescription:
    """Add the abort reason that a delegated record implies, or drop one that lost to a commit."""
    if record is None or record.decision.verdict is Verdict.ABORT:
        return description
    last = record.decision.last_resource
    if last is not None and record.answer is Verdict.ABORT:
        message = f"{last.participant}, whose commit was the decision, did not commit"
        return description.with_abort(AbortReason(AbortCause.VOTE, message=message))
    return msgspec.structs.replace(description, abort=None) if description.abort else description


def _phase(
    transaction: TransactionId, snapshot: ClusterSnapshot, remaining: Sequence[Branch]
) -> str:
    if transaction in snapshot.unreadable:
        return ObservedPhase.UNREADABLE
    record = snapshot.records.get(transaction)
    if record is None:
        flight = snapshot.in_flight.get(transaction)
        if flight is not None:
            return flight[1].phase
        if remaining and all(branch.participant in snapshot.unclear for branch in remaining):
            return ObservedPhase.OPEN
        if remaining or transaction in snapshot.incidents:
            return ObservedPhase.PREPARED
        return ObservedPhase.FORGOTTEN
    verdict = record.answer or record.decision.verdict
    if verdict is Verdict.DELEGATED:
        return ObservedPhase.DELEGATED
    if verdict is Verdict.COMMIT:
        is_complete = record.finished and not remaining
        return ObservedPhase.COMMITTED if is_complete else ObservedPhase.COMMITTING
    is_complete = not remaining and transaction not in snapshot.overdue
    return ObservedPhase.ABORTED if is_complete else ObservedPhase.ROLLING_BACK


def _branch_views(
    transaction: TransactionId,
    held: Sequence[Branch],
    incidents: dict[str, Incident],
    snapshot: ClusterSnapshot,
) -> tuple[BranchView, ...]:
    def build(participant: str, state: str, xid: Xid | None, evidence: str = "") -> BranchView:
        if xid is None:
            return BranchView(participant, state, evidence=evidence)
        service = snapshot.names.get_service(xid, snapshot.members) if snapshot.names else ""
        return BranchView(participant, state, xid.branch, evidence, service, xid.member)

    record = snapshot.records.get(transaction)
    # By branch id, because an incident keeps the id that the log had before a restore.
    views: dict[str, BranchView] = {}
    for branch in () if record is None else record.decision.named:
        assert record is not None
        state: str = _recorded_branch_state(branch, record, snapshot)
        views[branch.id] = build(branch.participant, state, branch.xid)
    last = None if record is None or record.answer else record.decision.last_resource
    for branch in held:
        if last is not None and branch.id == last.id:
            continue  # a last resource is open and undecided, but never prepared
        voted = branch.participant not in snapshot.unclear or branch.id in views
        state = BranchViewState.PREPARED if voted else BranchViewState.OPEN
        views[branch.id] = build(branch.participant, state, branch.xid)
    for gid, incident in incidents.items():
        xid = Xid.parse(gid)
        state = BranchViewState.QUARANTINED if incident.kind is None else str(incident.kind)
        view = build(incident.participant, state, xid, incident.evidence)
        views[view.branch or gid] = view
    known = {view.participant for view in views.values()}
    published = _published_branch_views(transaction, snapshot)
    all_views = [*views.values(), *(view for view in published if view.participant not in known)]
    return tuple(sorted(all_views, key=lambda view: (view.participant, view.branch)))


def _published_branch_views(
    transaction: TransactionId, snapshot: ClusterSnapshot
) -> list[BranchView]:
    """Return the branches as a heartbeat lists them, which is by participant name only."""
    if transaction not in snapshot.in_flight:
        return []
    member, flight = snapshot.in_flight[transaction]
    heartbeat = snapshot.members.get(member)
    record = snapshot.records.get(transaction)
    is_rolling_back = flight.phase == Phase.ROLLING_BACK and transaction in snapshot.overdue
    is_working = record is None or is_rolling_back or transaction in snapshot.holders
    # A branch missing from an existing record was read-only and ended when it voted.
    state = BranchViewState.WORKING if is_working else BranchViewState.ENDED
    return [
        BranchView(name, state, service=heartbeat.service, member=member)
        if heartbeat and can_sweep(heartbeat, name) and flight.branches.count(name) == 1
        else BranchView(name, state)  # it may be a called service's
        for name in flight.branches
    ]


def _recorded_branch_state(
    branch: Branch, record: DecisionRecord, snapshot: ClusterSnapshot
) -> BranchViewState:
    if branch.id in record.ended:
        return BranchViewState.ENDED
    if branch == record.decision.last_resource:
        return BranchViewState.ENDED if record.answer else BranchViewState.UNDECIDED
    if not snapshot.is_configured(branch.participant, branch.id):
        return BranchViewState.NOT_CONFIGURED
    if branch.participant in snapshot.unreachable:
        return BranchViewState.UNREACHABLE
    return BranchViewState.GONE


def format_owner(view: TransactionView) -> str:
    """Format a transaction's owner and whether it is alive."""
    if not view.owner:
        return "owner unknown"
    return f"owner {view.owner} {'alive' if view.owner_alive else 'dead'}"


# The finished transactions that the log retains.

INITIAL_WINDOW_MS = 1_000
INITIAL_PAGE_SIZE = 100
"""Most callers need only one screen of results."""


class StateFilter(StrEnum):
    """Filter value: a transaction state, or the outcome of a finished transaction."""

    IN_FLIGHT = "in-flight"
    IN_DOUBT = "in-doubt"
    NEEDS_PERSON = "needs-person"
    FINISHED = "finished"
    COMMITTED = "committed"
    ABORTED = "aborted"

    @property
    def selects_finished(self) -> bool:
        """True if the filter selects finished transactions, which are listed newest first."""
        return self in (StateFilter.FINISHED, StateFilter.COMMITTED, StateFilter.ABORTED)

    def matches(self, view: TransactionView) -> bool:
        """Return whether a transaction matches this filter."""
        outcome = view.phase if view.state is TransactionViewState.FINISHED else ""
        return self.value in (view.state.value, outcome)


async def iter_all_views(
    log: LogMaintenance,
    snapshot: ClusterSnapshot,
    *,
    backwards: bool,
    payloads: Payloads | None = None,
) -> AsyncIterator[TransactionView]:
    """Yield a snapshot's transactions merged with the log's finished ones, in id order.

    `backwards` yields the newest first. The log is read page by page on demand.
    """
    pending = deque(reversed(snapshot.views) if backwards else snapshot.views)
    records: AsyncIterator[DecisionRecord | UndecodableRecord]
    records = (
        iter_finished_records(log, None)
        if backwards
        else scan_all_records(log, unfinished_only=False)
    )
    async for record in records:
        id = record.transaction
        while pending and (
            pending[0].transaction > id if backwards else pending[0].transaction < id
        ):
            yield pending.popleft()
        is_in_snapshot = bool(pending) and pending[0].transaction == id
        if not is_in_snapshot and (isinstance(record, UndecodableRecord) or record.finished):
            yield view_from_record(
                record, snapshot.configured, snapshot.members, payloads, snapshot.names
            )
    for view in pending:
        yield view


async def iter_finished_records(
    log: LogMaintenance, before: TransactionId | None
) -> AsyncIterator[DecisionRecord]:
    """Yield finished records newest first, only those older than `before` if it is given.

    A log can only be scanned forwards, so this reads time windows from the latest to the earliest.
    A window is halved if it overflows a page and doubled if it is sparse.

    Raises:
        LogUnavailable: The log did not respond.
    """
    oldest = (await log.scan(None, 1, unfinished_only=False)).records
    if not oldest:
        return
    until = await _upper_bound(log) if before is None else before
    window_ms = INITIAL_WINDOW_MS
    limit = min(INITIAL_PAGE_SIZE, PAGE_SIZE)
    while until > oldest[0].transaction:
        since = id_floor(id_time_ms(until) - window_ms)
        page = await log.scan(since, limit, unfinished_only=False)
        records = [candidate for candidate in page.records if candidate.transaction < until]
        if len(records) == limit and window_ms > 1:  # there may be more
            window_ms //= 2
            continue
        for record in reversed(records):
            if isinstance(record, DecisionRecord) and record.finished:
                yield record
        until = since
        if len(records) < limit / 4:
            window_ms *= 2
        elif limit < PAGE_SIZE:  # the caller keeps reading, so use larger pages
            limit = min(2 * limit, PAGE_SIZE)
            window_ms = 2 * window_ms


async def _upper_bound(log: LogMaintenance) -> TransactionId:
    """Return an id above all recorded ones, including those of members with fast clocks."""
    at_ms = now_ms()
    ahead_ms = INITIAL_WINDOW_MS
    while (await log.scan(id_floor(at_ms), 1, unfinished_only=False)).records:
        at_ms += ahead_ms
        ahead_ms *= 2
    return id_floor(at_ms)
