"""Simulated resources with the PostgreSQL semantics measured in `docs/` and the live tests.

A branch is active on a session, then prepared, then completed. A PREPARE may arrive after its
rollback. Rolling back an unknown name succeeds; for a commit the resource reports the actual
outcome. A restart loses active branches and keeps prepared ones. An operation that returns None
failed transiently and is retried by its caller.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from syncpoint.coordinator.events import ClaimConflict, Decided, Event, NotRecorded
from syncpoint.coordinator.log.base import ClaimHeld, Proposal, Recorded
from syncpoint.coordinator.model import (
    FINISHED,
    Branch,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    Decision,
    Verdict,
    Vote,
    VoteKind,
)
from tests.models.simulation.checkers import (
    ABORTED,
    COMMITTED,
    PREPARED,
    STATES,
    WORKING,
    GroundTruth,
)
from tests.models.simulation.xids import Xids, greeting

if TYPE_CHECKING:
    from tests.models.simulation.logserver import LogServer
    from tests.models.simulation.processes import Process
    from tests.models.simulation.world import World

TOKEN = b"xid8"
VOTED_PREPARED = Vote(VoteKind.PREPARED, TOKEN)
VOTED_READY = Vote(VoteKind.READY, b"nothing prepared")
VOTED_READ_ONLY = Vote(VoteKind.READ_ONLY)
VOTED_NO = Vote(VoteKind.ABORTED, reason="a deferred constraint failed")
VOTED_FULL = Vote(VoteKind.ABORTED, reason="no space left on device", retryable=True)
VOTED_NO_SLOT = Vote(VoteKind.ABORTED, reason="maximum number of prepared transactions reached")
VOTED_DISABLED = Vote(VoteKind.ABORTED, reason="prepared transactions are disabled")
VOTED_UNCONFIRMED = Vote(VoteKind.ABORTED, reason="no standby confirmed it", retryable=True)
VOTED_GONE = Vote(VoteKind.ABORTED, reason="the session was gone", retryable=True)
ROLLED_BACK = BranchOutcome(BranchOutcomeKind.HEURISTIC_ROLLBACK, "pg_xact_status says aborted")
HAZARD = BranchOutcome(
    BranchOutcomeKind.HEURISTIC_HAZARD, "the name is unknown and no xid8 was recorded"
)
PROMOTED = BranchOutcome(
    BranchOutcomeKind.HEURISTIC_HAZARD, "the server was promoted since the branch voted"
)

HANGS = object()
"""Result of a server that keeps its caller waiting. It calls `answer` when released."""

NO_LIMIT = 1_000_000

# The relationship of a rollback's caller to the branch.
SESSION, DOUBT, OTHER_PROCESS = "session", "doubt", "stranger"


class Slot:
    """The true state of one branch, whatever the coordinators believe."""

    __slots__ = (
        "accepted",
        "answer",
        "attended",
        "begun_at",
        "branch",
        "by_operator",
        "called",
        "came_back",
        "can_prepare",
        "carried",
        "crashes",
        "delta",
        "doubt",
        "driven",
        "ended_at",
        "full",
        "held",
        "id",
        "last",
        "log",
        "lost",
        "may_delegate",
        "may_stay",
        "one_phase",
        "prepared_at",
        "process",
        "refuses",
        "resource",
        "rolled_back_at",
        "session_due",
        "shown",
        "state",
        "timeline",
        "truth",
        "was_committed",
        "writes",
        "xid8",
    )

    def __init__(
        self, branch: Branch, resource: Resource, process: Process, truth: GroundTruth, now: float
    ) -> None:
        self.branch = branch
        self.full = branch
        self.id: BranchId = branch.xid.branch
        self.resource = resource
        self.process = process
        self.truth = truth
        self.log: LogServer = process.log
        self.delta = 0
        self.xid8 = self.crashes = 0
        """Its xid, and how often its server had crashed before assigning it."""
        self.state = WORKING
        self.accepted = False
        self.by_operator = False
        self.called: Any = None
        """The client whose called service prepared it and completes it on request."""
        self.may_stay = self.carried = False
        """Its commit may record the decision; it is doing so, or has."""
        self.may_delegate = False
        """It has work that cannot be prepared, and may stay open as a last resource."""
        self.can_prepare = True
        self.came_back = False
        self.lost = False
        self.held = False
        self.answer: Callable[[Vote], None] | None = None
        self.timeline = 0
        self.was_committed = False
        self.attended = False
        self.doubt = False
        self.driven = False
        self.last = False
        self.one_phase = False
        self.refuses = False
        self.shown = False
        self.writes = True
        self.begun_at = now
        self.prepared_at = -1.0
        self.ended_at = -1.0
        self.rolled_back_at = -1.0
        self.session_due = now

    def named_in(self, decision: Decision | None) -> bool:
        return decision is not None and any(listed.id == self.id for listed in decision.branches)

    def __repr__(self) -> str:
        kind = "last resource" if self.last else "writing" if self.writes else "reading"
        accepted = "" if self.accepted else ", given up"
        return (
            f"<branch {self.id[-4:]} of {self.truth.id[:13]} at {self.resource.name}: {kind}, "
            f"{STATES[self.state]}{accepted}>"
        )


class Resource:
    """A database: several logs and many processes may have branches in it."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.down = False
        self.full = self.locked_out = self.stalled = False
        self.slots_most = NO_LIMIT
        self.timeline = 0
        self.xids = Xids()
        self.slots: dict[BranchId, Slot] = {}
        self.prepared: dict[BranchId, Slot] = {}

    # The session.

    def begin(self, slot: Slot) -> None:
        slot.timeline = self.timeline
        self.slots[slot.id] = slot
        self.xids.assign(slot)

    def prepare(self, slot: Slot) -> Vote | object:
        if slot.state != WORKING:
            return VOTED_GONE
        if slot.refuses:
            return self._refuse(slot, VOTED_NO, "S19 a branch votes no")
        if slot.may_stay:
            return VOTED_READY
        if not slot.writes:
            return VOTED_READ_ONLY
        if slot.may_delegate:
            self.world.count("a slow branch stays open as a last resource")
            self.persist_xids()
            slot.last = True
            return VOTED_PREPARED
        if not slot.can_prepare:
            return self._refuse(slot, VOTED_DISABLED, "a writer cannot prepare")
        if self.full:
            return self._refuse(slot, VOTED_FULL, "S25 a PREPARE finds the disk full")
        if len(self.prepared) >= self.slots_most:
            return self._refuse(slot, VOTED_NO_SLOT, "S32 a PREPARE finds no slot")
        self.xids.flush()
        slot.state = PREPARED
        slot.prepared_at = self.world.now
        slot.attended = slot.driven and slot.process.was_awake_since(slot.begun_at)
        slot.full = Branch(slot.branch.xid, slot.branch.participant, TOKEN)
        self.prepared[slot.id] = slot
        if slot.rolled_back_at >= 0.0 or slot.truth.outcome is Verdict.ABORT:
            self.world.count("S21 a PREPARE lands after its rollback")
        slot.timeline = self.timeline
        if self.stalled:
            self.world.count("S22 a PREPARE hangs at a synchronous standby that is away")
            slot.held = True
            return HANGS
        return VOTED_PREPARED

    def persist_xids(self) -> None:
        """Flush the WAL, so that a crash cannot reassign the xid of an open branch."""
        self.xids.flush()

    def _refuse(self, slot: Slot, vote: Vote, what: str) -> Vote:
        self._end(slot, ABORTED)
        self.world.count(what)
        return vote

    def release_held(self, *, canceled: bool) -> None:
        """End the wait for the standby: confirmed, or cancelled with a warning."""
        for slot in self.slots.values():
            slot.held = False
            respond, slot.answer = slot.answer, None
            if respond is not None and canceled:
                self.world.count("S23 a PREPARE succeeds with a warning and counts as no")
                respond(VOTED_UNCONFIRMED)
            elif respond is not None:
                respond(VOTED_PREPARED if slot.state == PREPARED else VOTED_GONE)

    def carry(self, request: tuple[Slot, Proposal]) -> Event | None:
        """COMMIT on the session itself, in one transaction with the record in the log."""
        slot, proposal = request
        if slot.timeline != self.timeline or slot.log.down or slot.log.isolated is not None:
            return None
        if slot.state != WORKING:
            return NotRecorded(VOTED_GONE.reason)
        slot.carried = True
        result = slot.log.propose(proposal)
        if isinstance(result, Recorded) and result.created:
            self._end(slot, COMMITTED)
            self.world.count("a branch commits together with the decision")
            return Decided(proposal.decision, frozenset((slot.id,)))
        slot.carried = False
        self._end(slot, ABORTED)
        self.world.count("the log refuses a decision to the branch that carries it")
        if isinstance(result, ClaimHeld):
            return ClaimConflict(result.claim, result.holder)
        return NotRecorded(VOTED_FULL.reason)

    def commit_one_phase(self, slot: Slot) -> Verdict | None:
        """COMMIT on the session itself, without preparing."""
        if slot.timeline != self.timeline:
            return None
        world = self.world
        crashes = world.backend_crash and world.random() < world.backend_crash
        if slot.state == WORKING and not (crashes and world.random() < 0.7):
            slot.one_phase = True
            self._end(slot, ABORTED if slot.refuses else COMMITTED)
        if crashes:
            world.count("a backend crashes during a one-phase commit")
            world.note(f"{self.name}: the backend of {slot} crashes")
            self.restart()
            self.xids.crash(later_commits=int(4 * world.random()))
            return None
        return Verdict.COMMIT if slot.state == COMMITTED else Verdict.ABORT

    def what_became(self, slot: Slot) -> Verdict | None:
        """Return the status of a session's xid, or None while it is in progress.

        DELEGATED means that the server lost the outcome in a promotion or crash.
        """
        if slot.timeline != self.timeline:
            return Verdict.DELEGATED
        if slot.xid8 >= len(self.xids.owners):
            return Verdict.ABORT
        owner = self.xids.owners[slot.xid8]
        state = COMMITTED if owner is None else owner.state
        if state != COMMITTED:
            return Verdict.ABORT if state == ABORTED else None
        if owner is not slot:
            self.world.count("the xid of a lost commit is committed by another transaction")
        token = self.world.parts.volatile_xid.from_server(slot.xid8, greeting(slot.crashes))
        is_ours = token.is_valid_on(greeting(self.xids.crashes))
        return Verdict.COMMIT if is_ours else Verdict.DELEGATED

    def ask(self, request: tuple[Branch, bool]) -> Verdict | None:
        """Return the status of a last resource's xid. A request to abort terminates its session."""
        branch, commit = request
        slot = self.slots[branch.xid.branch]
        if slot.state == WORKING:
            if not commit:
                self.world.count("recovery terminates the session of a last resource")
                self._end(slot, ABORTED)
            return None
        self.world.count("recovery reads the status of a last resource")
        if slot.xid8 >= len(self.xids.owners):
            return Verdict.ABORT
        owner = self.xids.owners[slot.xid8]
        return Verdict.COMMIT if owner is None or owner.state == COMMITTED else Verdict.ABORT

    def disconnect(self, slot: Slot) -> None:
        """Notice that the session's client disconnected, after handling its earlier requests."""
        if slot.state == WORKING:
            self._end(slot, ABORTED)

    # Phase two, from any process.

    def commit(self, request: tuple[Branch, LogServer, str]) -> BranchOutcome | None:
        branch, log, _ = request
        slot = self.slots[branch.xid.branch]
        if slot.log is not log:
            self.world.checker.touched(slot, log)
        if self._is_refused(slot, "COMMIT PREPARED"):
            return None
        if slot.state == PREPARED and self.full:
            self.world.count("S25 a COMMIT PREPARED finds the disk full and is tried again")
            return None
        if slot.state == PREPARED:
            if slot.came_back:
                self.world.count("S29 a branch that came back is committed again")
            self._end(slot, COMMITTED)
            return FINISHED
        if slot.writes and slot.state in (COMMITTED, ABORTED) and slot.timeline != self.timeline:
            return PROMOTED
        if slot.state == COMMITTED:
            if slot.writes:
                self.world.count("S24 COMMIT PREPARED is repeated after it committed")
            return FINISHED if branch.token or not slot.writes else HAZARD
        if slot.state == ABORTED:
            return ROLLED_BACK if slot.writes else FINISHED
        if slot.writes:
            return None
        self._end(slot, COMMITTED)
        return FINISHED

    def rollback(self, request: tuple[Branch, LogServer, str]) -> BranchOutcome | None:
        branch, log, caller_role = request
        slot = self.slots[branch.xid.branch]
        if slot.log is not log:
            self.world.checker.touched(slot, log)
        if caller_role is not SESSION and self._is_refused(slot, "ROLLBACK PREPARED"):
            return None
        if slot.state == PREPARED and slot.held:
            self.world.count("S22 a rollback finds its branch busy and is tried again")
            return None
        if slot.state == PREPARED or (slot.state == WORKING and caller_role is SESSION):
            self._end(slot, ABORTED)
        elif slot.state == WORKING and caller_role is DOUBT:
            # The name is unknown while its PREPARE may still arrive: its xid8 is in progress.
            self.world.count("a rollback waits for a PREPARE under way")
            return None
        slot.rolled_back_at = self.world.now
        return FINISHED

    def _is_refused(self, slot: Slot, what: str) -> bool:
        if self.locked_out and slot.state == PREPARED:
            self.world.count(f"S33 a {what} is refused to the role and is tried again")
        return self.locked_out

    def recover(self, log: LogServer) -> list[Branch] | None:
        """The prepared branches that carry the log's id."""
        if self.locked_out:
            return None
        branches = [slot.full for slot in self.prepared.values() if slot.log.id == log.id]
        if len(branches) < len(self.prepared):
            self.world.count("S18 a sweep passes over another log's branches")
        return branches

    # Faults.

    def restart(self) -> None:
        if self.prepared:
            self.world.count("S26 a resource restarts with prepared branches")
        if any(slot.truth.outcome is Verdict.COMMIT for slot in self.prepared.values()):
            self.world.count("S26 a resource restarts in the second phase")
        self.release_held(canceled=True)
        for slot in self.slots.values():
            if slot.state == WORKING and (slot.may_delegate or not slot.last):
                self._end(slot, ABORTED)

    def roll_back_manually(self) -> None:
        """Roll back a prepared branch manually, as an operator would."""
        slot = next((s for s in self.prepared.values() if not s.shown), None)
        if slot is None:
            return
        slot.by_operator = True
        self.world.count("S31 a person rolls a branch back by hand")
        self._end(slot, ABORTED)

    def lose(self, slot: Slot) -> None:
        """Lose a branch that was prepared or completed."""
        self.prepared.pop(slot.id, None)
        promised = slot.state == PREPARED
        self.world.checker.undone(slot)
        slot.state, slot.lost, slot.ended_at = ABORTED, True, self.world.now
        if promised and slot.truth.outcome is Verdict.COMMIT and slot.named_in(slot.truth.decision):
            self.world.count("S28 a promised branch of a commit is lost")
        self.world.note(f"{self.name}: lost {slot}")

    def bring_back(self, slot: Slot) -> None:
        """Return a completed branch to the prepared state."""
        self.world.checker.undone(slot)
        self.world.count("S29 a branch that had ended is prepared again")
        slot.state, slot.came_back = PREPARED, True
        self.prepared[slot.id] = slot
        self.world.note(f"{self.name}: back again {slot}")

    def _end(self, slot: Slot, state: int) -> None:
        self.prepared.pop(slot.id, None)
        if state == COMMITTED:
            self.xids.flush()
        slot.held = False
        slot.state = state
        slot.ended_at = self.world.now
        if self.world.trace is not None:
            self.world.note(f"{self.name}: {slot}")
        self.world.checker.branch_ended(slot)


class LastResource(Resource):
    """Resource that cannot prepare. Every completion request returns the same outcome."""

    def prepare(self, slot: Slot) -> Vote:
        if slot.state != WORKING:
            return VOTED_GONE
        slot.full = Branch(slot.branch.xid, slot.branch.participant, TOKEN)
        return VOTED_PREPARED

    def ask(self, request: tuple[Branch, bool]) -> Verdict:
        branch, commit = request
        slot = self.slots[branch.xid.branch]
        if slot.state == WORKING:
            self._end(slot, COMMITTED if commit else ABORTED)
        return Verdict.COMMIT if slot.state == COMMITTED else Verdict.ABORT

    def disconnect(self, slot: Slot) -> None:
        """Keep a dead producer's transaction open until it is queried."""

    def rollback(self, request: tuple[Branch, LogServer, str]) -> BranchOutcome | None:
        slot = self.slots[request[0].xid.branch]
        if slot.state == WORKING:
            self._end(slot, ABORTED)
        return FINISHED

    def expire(self) -> None:
        """The transaction timeout of the resource: what was left open is aborted."""
        for slot in self.slots.values():
            if slot.state == WORKING:
                self._end(slot, ABORTED)
