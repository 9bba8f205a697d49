"""Pure rules for which transactions to recover and how far the horizon may advance.

`sweeps` applies these rules in each *sweep*, its periodic search for unfinished transactions. It
also advances the *horizon*, the transaction id below which the log rejects new decisions, so that
finished records can be purged.

Sweeping is part of the protocol, not a repair tool: a PREPARE that arrives after its ROLLBACK
leaves a branch that only a sweep can find. These rules decide only *when to attempt* recovery. The
log alone decides each outcome, so a wrong choice here costs work or time but never atomicity.

A *member* is an open coordinator. It counts as dead when its process, connection or heartbeats end,
although it may only be paused. A transaction's *owners* are the members that prepared its branches.

A sweep observes the members, every resource and the unfinished records. It then acts on each
transaction that was seen in two sweeps, is not driven by this process, and is not live. *Live*
means undecided, owned by a live member, and within its deadline, measured on this process's
monotonic clock from the first observation. A dead member's transactions are recovered immediately.

A member that sends heartbeats and has stopped listing a transaction has ended it, so its orphans do
not wait for the deadline. All members compute the same successor for a dead member's transaction,
among those that sweep its participants; the others take over three sweeps later.

A branch whose decision may have been purged is *quarantined*: it is left prepared for an operator.
That is never necessary while a transaction's delay plus the clock difference is below the
*retention*, the time for which the log keeps finished records.

The horizon waits for each participant's *low watermark*, the id up to which its last sweep found no
undecided branch. A low watermark may fall, because a sweeper may have paused between seeing a
branch and acting on it. A joining member lowers no watermark, since that could not stop a member
that is already raising the horizon. A new participant counts as swept. Branches that are reported
to operators as incidents do not hold the horizon back.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Set
from hashlib import sha256

import msgspec

from ...log.base import DecisionRecord, RegisteredResource
from ...members.base import Heartbeat, InFlightTransaction
from ...model import Branch, BranchId, MemberId, Phase, TransactionId, Verdict, Xid, id_floor


class RecoveryCase(msgspec.Struct, frozen=True):
    """A transaction to recover, with the branches seen prepared and its record, if any."""

    transaction: TransactionId
    branches: tuple[Branch, ...]
    record: DecisionRecord | None

    @property
    def xids(self) -> list[Xid]:
        """The xids of the prepared branches."""
        return [branch.xid for branch in self.branches]


class _Observation(msgspec.Struct):
    """What earlier sweeps have observed of one transaction."""

    first_seen: float
    sweeps: int
    heartbeat_counts: dict[MemberId, int]
    """Each member's heartbeat count when the transaction was first seen, or last published."""
    seconds_left: float | None = None
    """The remaining time that its owner first published, if it ever did."""
    published: bool = False


class InDoubtTracker:
    """Tracks unfinished transactions across sweeps, and selects those to recover.

    `max_timeout` is the largest transaction timeout in the cluster, in seconds.
    """

    def __init__(self, max_timeout: float) -> None:
        self._max_timeout = max_timeout
        self._observations: dict[TransactionId, _Observation] = {}

    def select_cases(
        self,
        *,
        now: float,
        alive: Mapping[MemberId, Heartbeat],
        seen: Iterable[Branch],
        records: Mapping[TransactionId, DecisionRecord],
        driven_here: Collection[TransactionId],
    ) -> list[RecoveryCase]:
        """Record one sweep's observations, and return the cases to recover now, oldest first.

        `now` is this process's monotonic time in seconds. `records` holds the records of all
        unfinished transactions and of the branches in `seen`.
        """
        branches: dict[TransactionId, dict[BranchId, Branch]] = {}
        for branch in seen:  # a duplicated branch is resolved at one participant per sweep
            branches.setdefault(branch.xid.transaction, {}).setdefault(branch.id, branch)
        unfinished = {t for t, record in records.items() if not record.finished}
        candidates = (branches.keys() | unfinished) - set(driven_here)
        self._observations = {
            transaction: self._observe(transaction, now, alive) for transaction in candidates
        }
        cases = []
        for transaction in sorted(candidates):
            prepared = tuple(branches.get(transaction, {}).values())
            record = records.get(transaction)
            if self._is_due(transaction, prepared, record, now, alive):
                cases.append(RecoveryCase(transaction, prepared, record))
        return cases

    def _observe(
        self, transaction: TransactionId, now: float, alive: Mapping[MemberId, Heartbeat]
    ) -> _Observation:
        counts = {member: heartbeat.count for member, heartbeat in alive.items()}
        observation = self._observations.get(transaction)
        if observation is None:
            observation = _Observation(now, 0, counts)
        observation.sweeps += 1
        seconds_left = _published_seconds_left(transaction, alive)
        observation.published = seconds_left is not None
        if observation.published:
            observation.heartbeat_counts = counts
            if observation.seconds_left is None:
                observation.seconds_left = seconds_left
        return observation

    def _is_due(
        self,
        transaction: TransactionId,
        branches: tuple[Branch, ...],
        record: DecisionRecord | None,
        now: float,
        alive: Mapping[MemberId, Heartbeat],
    ) -> bool:
        observation = self._observations[transaction]
        owners = get_owners(branches, record)
        if not owners & alive.keys():
            return True
        # Any ordinary commit is briefly prepared, so one observation is no sign of a problem.
        if observation.sweeps < 2:
            return False
        # Following a recorded decision cannot abort work that its owner would have committed. A
        # last resource could be aborted, which is urgent only if other branches wait for it.
        if record is not None and (branches or get_sole_last_resource(record) is None):
            return True
        return not self._is_live(transaction, owners, now, alive)

    def _is_live(
        self,
        transaction: TransactionId,
        owners: set[MemberId],
        now: float,
        alive: Mapping[MemberId, Heartbeat],
    ) -> bool:
        observation = self._observations[transaction]
        limit = self._max_timeout if observation.seconds_left is None else observation.seconds_left
        if now - observation.first_seen >= limit:
            return False
        # A member publishes each transaction that is older than a second. Three heartbeats after
        # the observation that do not list it mean that its owner no longer drives it.
        heartbeats_since = [
            alive[owner].count - observation.heartbeat_counts.get(owner, 0)
            for owner in owners & alive.keys()
        ]
        return observation.published or min(heartbeats_since) < 3


def get_owners(branches: tuple[Branch, ...], record: DecisionRecord | None) -> set[MemberId]:
    """Return the members that prepared `branches` or, if there are none, the record's branches."""
    named = () if record is None else record.decision.named
    return {branch.xid.member for branch in branches or named}


def get_sole_last_resource(record: DecisionRecord) -> Branch | None:
    """Return the undecided last resource of a record that has no other branch."""
    if record.unresolved and not record.decision.branches:
        return record.decision.last_resource
    return None


def get_branch_verdict(record: DecisionRecord | None, branch: Branch) -> Verdict | None:
    """Return how a prepared branch must end, or None if the log does not say yet."""
    if record is None or record.unresolved:
        return None
    is_commit = Verdict.COMMIT in (record.decision.verdict, record.answer)
    is_named = any(named.id == branch.id for named in record.decision.branches)
    return Verdict.COMMIT if is_commit and is_named else Verdict.ABORT


def list_pending(record: DecisionRecord | None) -> list[Branch]:
    """Return the branches that a record waits for. An undecided last resource precedes the rest."""
    if record is None or record.finished:
        return []
    if record.unresolved and record.decision.last_resource is not None:
        return [record.decision.last_resource]
    return [branch for branch in record.decision.branches if branch.id not in record.ended]


IN_DOUBT_AFTER_MS = 10_000
"""The age from which a decided transaction that stays unfinished is in doubt despite its owner."""


def find_completing(
    prepared: Iterable[TransactionId],
    records: Mapping[TransactionId, DecisionRecord],
    alive: Mapping[MemberId, Heartbeat],
) -> set[TransactionId]:
    """Return the transactions that are decided, and have a branch that is not known to have ended.

    An abort record names no branches, so only a participant or the owner can report them.
    """
    completing = {transaction for transaction, record in records.items() if not record.finished}
    completing.update(transaction for transaction in prepared if transaction in records)
    completing.update(flight.transaction for _, flight in list_rollbacks(alive))
    return completing


def list_rollbacks(
    alive: Mapping[MemberId, Heartbeat],
) -> list[tuple[Heartbeat, InFlightTransaction]]:
    """Return the transactions that members are rolling back, each with its member's heartbeat."""
    return [
        (heartbeat, flight)
        for heartbeat in alive.values()
        for flight in heartbeat.in_flight
        if flight.phase == Phase.ROLLING_BACK
    ]


def can_advance(case: RecoveryCase, is_local: Callable[[Branch], bool]) -> bool:
    """Return whether a process can do anything for a case with only its own participants."""
    if case.branches and not (case.record and case.record.unresolved):
        return True
    return any(map(is_local, list_pending(case.record)))


def find_owned(
    seen: Iterable[Branch],
    records: Mapping[TransactionId, DecisionRecord],
    alive: Collection[MemberId],
) -> set[TransactionId]:
    """Return the transactions with a prepared or recorded branch of a live member."""
    recorded = [branch for record in records.values() for branch in record.decision.named]
    return {branch.xid.transaction for branch in (*seen, *recorded) if branch.xid.member in alive}


TAKEOVER_AFTER_SWEEPS = 3
"""The number of sweeps after which any member recovers a case assigned to another."""


class RecoveryAssignment:
    """Divides the transactions of dead members among the live ones, to avoid duplicate work.

    Every member computes the same recoverer for a transaction without communicating. That member
    recovers it immediately. Since it may fail to, the others do so if they still see it a few
    sweeps later.
    """

    def __init__(self, member: MemberId) -> None:
        self._member = member
        self._sweeps_seen: dict[TransactionId, int] = {}

    def select_own(
        self, cases: Iterable[RecoveryCase], alive: Mapping[MemberId, Heartbeat]
    ) -> list[RecoveryCase]:
        """Count one sweep, and return the cases that this member must recover now, in order."""
        cases = tuple(cases)
        self._sweeps_seen = {
            case.transaction: self._sweeps_seen.get(case.transaction, 0) + 1
            for case in cases
            if not get_owners(case.branches, case.record) & alive.keys()
        }
        return [
            case
            for case in cases
            if self._sweeps_seen.get(case.transaction, TAKEOVER_AFTER_SWEEPS)
            >= TAKEOVER_AFTER_SWEEPS
            or choose_recoverer(case, alive, self._member) == self._member
        ]


OVERDUE_COMMIT_MS = 1_000
"""The age from which a new process finishes a commit, whether or not its owner is alive."""


def is_overdue_commit(record: DecisionRecord, participants: Collection[str], now_ms: int) -> bool:
    """Return whether a commit that is not recent has an unfinished branch in `participants`."""
    unfinished = (branch for branch in record.decision.branches if branch.id not in record.ended)
    return (
        Verdict.COMMIT in (record.decision.verdict, record.answer)
        and record.transaction < id_floor(now_ms - OVERDUE_COMMIT_MS)
        and any(branch.participant in participants for branch in unfinished)
    )


def choose_recoverer(
    case: RecoveryCase, alive: Mapping[MemberId, Heartbeat], member: MemberId
) -> MemberId:
    """Return the live member that recovers a dead member's transaction first.

    The candidates are the members that sweep one of its participants, plus `member`, which has seen
    it. If a candidate dies too, only its own share is reassigned (rendezvous hashing).
    """
    named = () if case.record is None else case.record.decision.named
    participants = {branch.participant for branch in case.branches or named}
    eligible = {
        candidate
        for candidate, heartbeat in alive.items()
        if not participants.isdisjoint(heartbeat.sweeps)
    }
    return max(
        eligible | {member},
        key=lambda candidate: sha256(f"{case.transaction}{candidate}".encode()).digest(),
    )


def _published_seconds_left(
    transaction: TransactionId, alive: Mapping[MemberId, Heartbeat]
) -> float | None:
    for heartbeat in alive.values():
        for in_flight in heartbeat.in_flight:
            if in_flight.transaction == transaction:
                return in_flight.seconds_left
    return None


def find_duplicated(seen: Iterable[Branch]) -> set[TransactionId]:
    """Return the transactions with a branch prepared twice, because a database was cloned."""
    known: set[BranchId] = set()
    duplicated = set()
    for branch in seen:
        if branch.id in known:
            duplicated.add(branch.xid.transaction)
        known.add(branch.id)
    return duplicated


def group_by_participant(
    in_doubt: Set[TransactionId],
    seen: Iterable[Branch],
    records: Mapping[TransactionId, DecisionRecord],
) -> dict[str, set[TransactionId]]:
    """Group in-doubt transactions by the participants where they are prepared or unfinished."""
    by_participant: dict[str, set[TransactionId]] = {}
    unfinished = [
        branch
        for transaction, record in records.items()
        if transaction in in_doubt and not record.finished
        for branch in record.decision.named
        if branch.id not in record.ended
    ]
    for branch in (*seen, *unfinished):
        if branch.xid.transaction in in_doubt:
            by_participant.setdefault(branch.participant, set()).add(branch.xid.transaction)
    return by_participant


def smallest_clock_ms(alive: Mapping[MemberId, Heartbeat], now_ms: int) -> int:
    """Return the earliest clock among the live members and this process, which may not be one.

    A sweep uses this time throughout. With its own clock, it could declare a range of ids clear
    that a member with a slow clock has yet to use, and a sweeper with a fast clock would make all
    other scans look old.
    """
    return min([now_ms, *(heartbeat.clock_ms for heartbeat in alive.values())])


def low_watermark(
    *,
    started_ms: int,
    retention_ms: int,
    alive: Mapping[MemberId, Heartbeat],
    seen: Iterable[Branch],
    records: Mapping[TransactionId, DecisionRecord],
) -> TransactionId:
    """Return the id below which a complete scan of one resource found nothing needing a decision.

    `started_ms` is the `smallest_clock_ms` from before the scan. A transaction younger than the
    retention may still prepare after the scan, even on a member that joins later with a clock that
    far behind. So may one that was in flight before the scan. The watermark stays below both, in
    case the resource then becomes unreachable.

    Branches of unfinished commits do not lower the watermark: their records are retained
    individually, so one dead database never blocks purging. Branches of a delegated decision lower
    it until the verdict is commit, because nothing retains the record after an abort.
    """
    watermark = min([id_floor(started_ms - retention_ms), *_undecided_in_flight(alive)])
    for branch in seen:
        if not _retains_record(branch, records.get(branch.xid.transaction)):
            watermark = min(watermark, branch.xid.transaction)
    return watermark


def _retains_record(branch: Branch, record: DecisionRecord | None) -> bool:
    """Return True if the record is retained, regardless of the horizon, until the branch ends."""
    if record is None or Verdict.COMMIT not in (record.decision.verdict, record.answer):
        return False
    named = {decided.id for decided in record.decision.branches}
    return branch.id in named.difference(record.ended)


def horizon_candidate(
    *,
    retention_ms: int,
    absence_limit_ms: int,
    now_ms: int,
    alive: Mapping[MemberId, Heartbeat],
    newest_seen: TransactionId,
    resources: Iterable[RegisteredResource],
) -> TransactionId:
    """Return the id to which the horizon may advance now. The log never lowers it.

    The result is at least the retention behind the earliest live clock. It is also no higher than
    the newest id seen, any undecided in-flight transaction, and each resource's low watermark. A
    resource is ignored if its last sweep is more than `absence_limit_ms` in the past, or equally
    far in the future, which means that its sweeper's clock was wrong.
    """
    smallest_ms = smallest_clock_ms(alive, now_ms)
    bounds = [id_floor(smallest_ms - retention_ms), newest_seen]
    bounds += _undecided_in_flight(alive)
    bounds += [
        resource.clear
        for resource in resources
        if abs(smallest_ms - resource.swept_ms) <= absence_limit_ms
    ]
    return min(bounds)


def _undecided_in_flight(alive: Mapping[MemberId, Heartbeat]) -> list[TransactionId]:
    """Return the in-flight transactions except committing ones, whose records are retained."""
    return [
        entry.transaction
        for heartbeat in alive.values()
        for entry in heartbeat.in_flight
        if entry.phase != Phase.COMMITTING
    ]
