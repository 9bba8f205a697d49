"""The invariants of docs/internals/design.md. They check properties, never mechanisms.

The world reports what really happened: a branch completed, the log stored a value, a record was
purged, a client got an outcome, a status was read. No check inspects a coordinator. A broken
property immediately raises `Violation` with the invariant's name.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from syncpoint.coordinator.log.base import DecisionRecord, Proposal, ProposalResult, Recorded
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.model import Decision, Outcome, SagaStart, Status, TransactionId, Verdict
from tests.models.simulation.invariants import Violation

if TYPE_CHECKING:
    from tests.models.simulation.resources import Slot

WORKING, PREPARED, COMMITTED, ABORTED = range(4)
STATES = ("working", "prepared", "committed", "aborted")


class GroundTruth:
    """What really happened to one transaction, seen from outside."""

    __slots__ = (
        "aborted",
        "answer",
        "by_operator",
        "committed",
        "decision",
        "deleted",
        "heuristic_reported",
        "id",
        "key",
        "log",
        "lost",
        "money",
        "one_phase",
        "quarantined",
        "reported",
        "restored",
        "saga",
        "slots",
        "status",
        "undone",
    )

    def __init__(self, transaction: TransactionId, log: object) -> None:
        self.id = transaction
        self.log = log
        self.slots: list[Slot] = []
        self.decision: Decision | None = None
        self.answer: Verdict | None = None
        self.deleted = False
        self.committed = 0
        self.aborted = 0
        self.money = 0
        self.one_phase = False
        self.by_operator = False
        self.undone = False
        self.lost = False
        self.restored = False
        self.quarantined = 0
        self.reported: Outcome | None = None
        self.heuristic_reported = False
        self.status = Status.UNDECIDED
        self.key: str | None = None
        self.saga: SagaStart | None = None

    @property
    def outcome(self) -> Verdict | None:
        """The binding verdict: the decision, or the last resource's recorded outcome."""
        if self.decision is None:
            return None
        if self.decision.verdict is Verdict.DELEGATED:
            return self.answer
        return self.decision.verdict

    @property
    def disturbed(self) -> bool:
        """An operator completed a branch, or its resource lost acknowledged work."""
        return self.by_operator or self.undone


_RANKS = {Status.UNDECIDED: 0, Status.ABORTED: 1, Status.COMMITTED: 1, Status.FORGOTTEN: 2}


def saga_has_started(truth: GroundTruth, register: LogState) -> bool:
    """Return True if the saga that the transaction was to start is recorded."""
    saga = None if truth.saga is None else register.sagas.find(truth.saga.saga)
    return saga is not None and saga.start == truth.saga


class Checker:
    """Checks the invariants of one world."""

    def __init__(self) -> None:
        self.truths: dict[TransactionId, GroundTruth] = {}
        self.keys: dict[str, list[GroundTruth]] = {}

    # Branches.

    def enlisted(self, slot: Slot) -> None:
        """Record that the client's transaction now depends on this branch."""
        slot.accepted = True
        if slot.state == ABORTED and slot.writes:
            slot.truth.aborted += 1
            slot.truth.by_operator = slot.truth.by_operator or slot.by_operator

    def branch_ended(self, slot: Slot) -> None:
        truth = slot.truth
        if slot.state == ABORTED:
            self._branch_aborted(slot, truth)
        elif slot.writes:
            self._branch_committed(slot, truth)
        else:
            self._read_only_committed(slot, truth)

    def _branch_aborted(self, slot: Slot, truth: GroundTruth) -> None:
        if not slot.accepted or not slot.writes:
            return
        truth.aborted += 1
        if slot.by_operator:
            truth.by_operator = True
            return
        if truth.committed and not truth.disturbed:
            raise Violation("I1", f"{slot} aborted, but {truth.committed} of its kind committed")
        if truth.reported is Outcome.COMMITTED and not truth.disturbed:
            raise Violation("I4", f"{slot} aborted after the client was told committed")
        delegated = truth.decision is not None and truth.decision.last_resource is not None
        if delegated and truth.answer is None and slot.named_in(truth.decision):
            raise Violation("I5", f"{slot} ended before the last resource's answer was recorded")

    def _branch_committed(self, slot: Slot, truth: GroundTruth) -> None:
        truth.committed += 1
        truth.money += slot.delta
        if not slot.accepted:
            raise Violation("I1", f"{slot} committed, but no client's transaction rests on it")
        if truth.aborted and not truth.disturbed:
            raise Violation("I1", f"{slot} committed, but {truth.aborted} of its kind aborted")
        if truth.reported is Outcome.ABORTED:
            raise Violation("I4", f"{slot} committed after the client was told aborted")
        if slot.last:
            if truth.decision is None or truth.decision.last_resource is None:
                raise Violation("I5", f"{slot} committed, but no delegation stands")
        elif slot.one_phase:
            truth.one_phase = True
            if truth.decision is not None:
                raise Violation("I5", f"{slot} committed in one phase beside a record")
        elif truth.outcome is not Verdict.COMMIT:
            raise Violation("I5", f"{slot} committed, but the register holds {truth.decision}")
        if truth.key is not None and not truth.lost:
            self._key_committed(truth)

    def _read_only_committed(self, slot: Slot, truth: GroundTruth) -> None:
        if truth.outcome is Verdict.COMMIT or truth.one_phase:
            return
        if truth.outcome is Verdict.ABORT:
            raise Violation("I1", f"{slot} sent what it had to say, but the transaction aborted")
        if any(other.writes and other.accepted for other in truth.slots):
            raise Violation("I5", f"{slot} sent what it had to say before the decision")

    def _key_committed(self, truth: GroundTruth) -> None:
        for other in self.keys.get(truth.key or "", ()):
            if other is not truth and other.committed:
                raise Violation("keys", f"{truth.key} committed by {other.id} and by {truth.id}")

    def attempt_begins(self, key: str, truth: GroundTruth) -> None:
        """Check that no previous attempt under a key can commit once another one prepares."""
        attempts = self.keys.setdefault(key, [])
        truth.key = key
        attempts.append(truth)
        horizon = truth.log.horizon  # type: ignore[attr-defined]
        if truth.outcome is Verdict.ABORT or truth.id < horizon:
            return  # it was delayed for so long that it can never commit
        for former in attempts[:-1]:
            if former.outcome is Verdict.ABORT:
                continue
            if former.deleted or former.id < horizon:
                if not former.committed:
                    continue
                raise Violation("keys", f"{truth.id} begins, but {former.id} committed {key}")
            raise Violation("keys", f"{truth.id} begins while {former.id} may still commit {key}")

    def touched(self, slot: Slot, log: object) -> None:
        raise Violation("I8", f"{slot} was touched for another log: {log}")

    # The log.

    def proposed(self, proposal: Proposal, result: ProposalResult) -> None:
        """Check the log's result for a proposal against the decision recorded earlier."""
        truth = self.truths.get(proposal.transaction)
        if truth is None or not isinstance(result, Recorded):
            return
        recorded = result.record.decision
        if truth.deleted:
            raise Violation("I9", f"{truth.id} was decided again after its record was deleted")
        if truth.decision is None:
            truth.decision = recorded
            self._decided(truth, recorded)
        elif truth.decision != recorded:
            raise Violation("I3", f"{truth.id} held {truth.decision}, now {recorded}")

    def _decided(self, truth: GroundTruth, decision: Decision) -> None:
        if truth.one_phase:
            raise Violation("I1", f"{truth.id} committed in one phase, its register says otherwise")
        if decision.verdict is Verdict.ABORT:
            if truth.reported is Outcome.COMMITTED:
                raise Violation("I4", f"{truth.id}: told committed, an abort was recorded")
            return
        if truth.reported is Outcome.ABORTED:
            raise Violation("I4", f"{truth.id}: told aborted, {decision.verdict} was recorded")
        named = {branch.id for branch in decision.branches}
        for slot in truth.slots:
            if not slot.accepted or slot.last or slot.by_operator or slot.lost:
                continue
            if slot.carried and slot.id in named and slot.state == WORKING:
                continue  # it commits with this very record
            if slot.writes and (slot.state != PREPARED or slot.id not in named):
                raise Violation("I2", f"a commit was recorded while {slot} had not promised it")
            if not slot.writes and slot.refuses:
                raise Violation("I2", f"a commit was recorded although {slot} voted no")
        if truth.key is not None:
            for other in self.keys[truth.key]:
                if other is not truth and other.outcome is Verdict.COMMIT:
                    raise Violation("keys", f"{other.id} and {truth.id} recorded {truth.key}")

    def answered(self, transaction: TransactionId, answer: Verdict | None) -> None:
        """Check the last resource's recorded outcome against what it really did."""
        truth = self.truths.get(transaction)
        if truth is None or answer is None:
            return
        if truth.answer not in (None, answer):
            raise Violation("I3", f"{truth.id}: the last resource's answer changed to {answer}")
        truth.answer = answer
        last = next((slot for slot in truth.slots if slot.last and slot.accepted), None)
        if last is not None and (last.state == COMMITTED) != (answer is Verdict.COMMIT):
            raise Violation("I1", f"the recorded answer {answer} differs from {last}")

    def deleted(self, records: Iterable[DecisionRecord], horizon: TransactionId) -> None:
        for record in records:
            truth = self.truths.get(record.transaction)
            if truth is None:
                continue
            truth.deleted = True
            if record.transaction >= horizon:
                raise Violation("I9", f"{truth.id} was deleted above the horizon")
            if truth.decision and truth.decision.last_resource and truth.answer is None:
                raise Violation("I9", f"{truth.id} was deleted before its delegation was answered")
            if truth.outcome is not Verdict.COMMIT or truth.decision is None:
                continue
            named = {branch.id for branch in truth.decision.branches}
            for slot in truth.slots:
                undone = slot.by_operator or slot.lost or slot.came_back
                if slot.id in named and slot.state != COMMITTED and not undone:
                    raise Violation("I9", f"{truth.id} was deleted while {slot} had not ended")

    # Outcomes reported to clients and operators.

    def outcome_reported(
        self, truth: GroundTruth, outcome: Outcome, *, heuristic: bool = False
    ) -> None:
        """Check an outcome reported to a client against the ground truth (invariant I4)."""
        truth.heuristic_reported = truth.heuristic_reported or heuristic
        if outcome is Outcome.UNKNOWN:
            truth.reported = truth.reported or outcome
            return
        if truth.reported not in (None, Outcome.UNKNOWN, outcome):
            raise Violation("I4", f"{truth.id}: told {truth.reported}, then {outcome}")
        truth.reported = outcome
        if outcome is Outcome.COMMITTED:
            if truth.outcome is Verdict.ABORT or (truth.aborted and not truth.disturbed):
                raise Violation("I4", f"{truth.id}: told committed, but it aborted")
            wrote = any(slot.accepted and slot.writes for slot in truth.slots)
            if wrote and truth.outcome is not Verdict.COMMIT and not truth.one_phase:
                raise Violation("I4", f"{truth.id}: told committed before anything stood")
        elif truth.committed or truth.outcome is Verdict.COMMIT:
            raise Violation("I4", f"{truth.id}: told aborted, but it committed")

    def status_read(self, truth: GroundTruth, status: Status) -> None:
        before, truth.status = truth.status, status
        if _RANKS[status] < _RANKS[before] or (
            _RANKS[status] == _RANKS[before] == 1 and status is not before
        ):
            raise Violation("I11", f"{truth.id} was {before}, now {status}")
        if truth.reported is Outcome.COMMITTED and status is Status.ABORTED:
            raise Violation("I4", f"{truth.id}: told committed, its status is aborted")
        if truth.reported is Outcome.ABORTED and status is Status.COMMITTED:
            raise Violation("I4", f"{truth.id}: told aborted, its status is committed")

    def heuristic_reported(self, slot: Slot) -> None:
        """Check that a reported heuristic outcome was caused by outside interference."""
        slot.shown = True
        promoted = slot.timeline != slot.resource.timeline
        if not slot.truth.disturbed and not promoted:
            raise Violation("person", f"{slot} is shown to a person, but nobody meddled")

    def quarantined(self, slot: Slot, refused_at: float, need: str) -> None:
        """Check a quarantined branch. `need` is the world's reason why quarantine was necessary."""
        slot.truth.quarantined += 1
        slot.shown = True
        if slot.state != PREPARED and slot.ended_at < refused_at:
            raise Violation("I7", f"{slot} was quarantined although it had ended before")
        excused = slot.came_back or slot.truth.lost
        if slot.accepted and slot.truth.committed and not excused:
            raise Violation("I9", f"{slot} was forgotten although its transaction committed")
        if slot.state == PREPARED and not need:
            raise Violation("I7", f"{slot} was quarantined without need")

    # Data loss in servers and logs. Afterwards an outcome may be heuristic, but it is always
    # reported, and a lost decision is never made again.

    def undone(self, slot: Slot) -> None:
        """Record that a resource lost a branch's outcome, or the prepared branch itself."""
        truth = slot.truth
        truth.undone = True
        if slot.state == COMMITTED and slot.writes:
            slot.was_committed = True
            truth.committed -= 1
            truth.money -= slot.delta
        elif slot.state == ABORTED and slot.writes and slot.accepted:
            truth.aborted -= 1

    def restored(self, log: object, known: LogState, backup: LogState) -> None:
        """Record that a log was restored from a backup, losing later records and claims."""
        then, now = known._records, backup._records
        for truth in self._of(log):
            truth.restored = True
            if truth.id in then and truth.id not in now:
                truth.lost = True
            elif then.get(truth.id) != now.get(truth.id):  # unchanged
                truth.deleted, truth.status = False, Status.UNDECIDED
            if saga_has_started(truth, known) and not saga_has_started(truth, backup):
                truth.saga = None  # even if the transaction's record was purged earlier

    def wiped(self, log: object) -> None:
        for truth in self._of(log):
            truth.lost = True

    def _of(self, log: object) -> list[GroundTruth]:
        self.keys = {
            key: [attempt for attempt in attempts if attempt.log is not log]
            for key, attempts in self.keys.items()
        }
        return [truth for truth in self.truths.values() if truth.log is log]

    # The end of the world.

    def at_the_end(self, parked: Collection[TransactionId] = ()) -> None:
        """Check after healing that everything not parked has completed and the sums are right."""
        for truth in self.truths.values():
            if truth.id in parked:
                continue
            for slot in truth.slots:
                if slot.state == PREPARED and not slot.shown and not slot.log.lost:
                    raise Violation("I7", f"{slot} is still prepared")
                if slot.state == WORKING and not slot.last and slot.accepted:
                    raise Violation("I6", f"{slot} still works")
            if not truth.lost:
                self._sums(truth)

    def _sums(self, truth: GroundTruth) -> None:
        if truth.disturbed:
            self._nothing_is_silent(truth)
            return
        if truth.money != 0:
            raise Violation("money", f"{truth.id} moved {truth.money}: {truth.slots}")
        if truth.restored and any(slot.state == PREPARED for slot in truth.slots):
            return  # it was undecided, and is quarantined
        writers = [s for s in truth.slots if s.accepted and s.writes]
        if truth.reported is Outcome.COMMITTED and any(s.state != COMMITTED for s in writers):
            raise Violation("I4", f"{truth.id}: told committed, but {writers}")
        if truth.outcome is Verdict.COMMIT and any(s.state != COMMITTED for s in writers):
            raise Violation("I6", f"{truth.id} is decided commit, but {writers}")

    def _nothing_is_silent(self, truth: GroundTruth) -> None:
        """Check that every branch rolled back or lost despite a commit is reported.

        The exception is a loss after the resource acknowledged completion, since it is never
        queried again.
        """
        if truth.outcome is not Verdict.COMMIT:
            return
        for slot in truth.slots:
            against = slot.named_in(truth.decision) and slot.state == ABORTED
            if against and not slot.shown and not slot.was_committed:
                raise Violation("person", f"{slot} ended against the decision and is not shown")
