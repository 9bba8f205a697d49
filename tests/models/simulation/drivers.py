"""Simulated driver: runs the actions of a real `TransactionStateMachine` through messages.

It mirrors `coordinator.engine.driver`: a response is an event, and an event yields actions.
Requests go through `Network.call` and responses through `Process.deliver`, so a process may crash
or pause before and after each effect.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.events import (
    AbortRequested,
    Action,
    AskLastResource,
    ClaimConflict,
    Commit,
    CommitOnePhase,
    CommitWithDecision,
    Decide,
    Decided,
    Event,
    Finished,
    Forget,
    Prepare,
    ProposalRejected,
    RecordAnswer,
    ReportHeuristic,
    Resolved,
    ResourceDecided,
    Rollback,
    Voted,
)
from syncpoint.coordinator.log.base import (
    BelowHorizon,
    ClaimHeld,
    CompletionRecord,
    Incident,
    LockNotHeld,
    Proposal,
    ProposalResult,
)
from syncpoint.coordinator.model import BranchId, BranchOutcome, Outcome, Verdict, Vote, VoteKind
from syncpoint.coordinator.protocol import Phase, TransactionStateMachine
from tests.models.simulation.checkers import Violation
from tests.models.simulation.network import NEVER
from tests.models.simulation.resources import DOUBT, OTHER_PROCESS, SESSION, Slot

if TYPE_CHECKING:
    from tests.models.simulation.processes import Process

NO_ANSWER = Vote(VoteKind.ABORTED, reason="did not answer prepare", retryable=True)
_IDLE_PHASES = (Phase.ENDED, Phase.UNKNOWN)


class Driver:
    """Drives one transaction in one process.

    With `once`, as in a sweep, failed requests are left to the next round. `watcher` is called
    after every change, so that the client or sweeper can check the state.
    """

    __slots__ = (
        "born",
        "core",
        "deadline",
        "gave_up",
        "once",
        "out",
        "pause",
        "preparing",
        "process",
        "proposed_at",
        "refused_at",
        "watcher",
    )

    def __init__(
        self, process: Process, core: TransactionStateMachine, deadline: float, once: bool = False
    ) -> None:
        self.process = process
        self.core = core
        self.deadline = deadline
        self.born = process.monotonic()
        self.once = once
        self.gave_up = False
        self.out = 0
        self.pause = 0.05
        self.preparing: dict[BranchId, Slot] = {}
        self.refused_at = NEVER
        self.proposed_at = NEVER
        self.watcher: Callable[[], None] | None = None

    @property
    def over(self) -> bool:
        return self.core.phase in _IDLE_PHASES or (self.gave_up and self.out == 0)

    @property
    def outcome(self) -> Outcome:
        return self.core.outcome or Outcome.UNKNOWN

    def post(self, event: Event) -> None:
        """Apply an event and start the resulting actions."""
        if not self.process.alive:
            return
        world = self.process.world
        try:
            actions = self.core.step(event)
        except ProtocolError as error:
            raise Violation("table", str(error)) from error
        if world.trace is not None:
            action_names = ", ".join(type(action).__name__ for action in actions) or "nothing"
            world.note(f"{self.process} {self.core!r} took {type(event).__name__}: {action_names}")
        for action in actions:
            _START[type(action)](self, action)
        self.wake()

    def wake(self) -> None:
        if self.watcher is not None:
            self.watcher()
        if self.out == 0 and self.over:
            self.process.ended(self)

    # Performing actions. `out` counts those that await a response.

    def ask(
        self,
        server: Any,
        operation: Callable[[Any], Any],
        request: Any,
        done: Callable[[Any, Any], None],
        context: Any,
    ) -> None:
        self.out += 1
        self.process.world.network.call(self.process, server, operation, request, done, context)

    def _again(self, retry: Callable[[Any], None], action: Any) -> None:
        """Handle a timeout: give up in a sweep, otherwise retry with backoff."""
        self.out -= 1
        if self.once:
            self.gave_up = True
            self.wake()
            return
        world = self.process.world
        self.out += 1
        pause = self.pause * (0.5 + 0.5 * world.random())
        self.pause = min(self.pause * 2, 1.0)
        self.process.later(pause, self._retry, retry, action)

    def _retry(self, retry: Callable[[Any], None], action: Any) -> None:
        self.out -= 1
        retry(action)

    def prepare(self, action: Prepare) -> None:
        world = self.process.world
        slot = world.slots[action.branch.xid.branch]
        self.preparing[slot.id] = slot
        slot.driven, slot.may_stay = True, action.carries
        slot.may_delegate = action.may_delegate and world.options.unpreparable
        self.out += 1
        extra = 0.0
        if world.late_prepare and world.random() < world.late_prepare:
            extra = world.late_prepare_most * world.random() ** 2
            world.quiet_at = max(world.quiet_at, world.now + extra)
        slot.session_due = world.network.call(
            self.process,
            slot.resource,
            slot.resource.prepare,
            slot,
            self._prepared,
            slot,
            True,
            extra,
        )

    def _prepared(self, slot: Slot, vote: Vote | None) -> None:
        self.out -= 1
        if self.preparing.pop(slot.id, None) is None:
            self.wake()  # the rollback cancelled the prepare, whose response is ignored
            return
        if vote is None:
            slot.doubt = True
            self.process.disconnect(slot)
            vote = NO_ANSWER
        else:
            slot.doubt = False
        self.post(Voted(slot.id, vote, as_last_resource=slot.may_delegate and slot.last))

    def carry(self, action: CommitWithDecision) -> None:
        if not self._comes_to_propose():
            return
        slot = self.process.world.slots[action.branch.xid.branch]
        self.preparing[slot.id] = slot
        self.out += 1
        extras = action.claims, action.attachment, action.sagas
        proposal = Proposal(self.core.id, action.decision, *extras, ended=slot.id)
        resource, request = slot.resource, (slot, proposal)
        slot.session_due = self.process.world.network.call(
            self.process, resource, resource.carry, request, self._carried, slot, True
        )

    def _carried(self, slot: Slot, response: Event | None) -> None:
        self.out -= 1
        if self.preparing.pop(slot.id, None) is None:
            self.wake()  # the log has reported the outcome in the meantime
            return
        slot.doubt = response is None
        if response is None:
            self.process.world.count("the answer of a branch that carries the decision is lost")
            self.process.disconnect(slot)
            response = AbortRequested(NO_ANSWER.reason, NO_ANSWER.retryable)
        self.post(response)

    def _comes_to_propose(self) -> bool:
        """Maybe crash after collecting all votes. Return False if it crashed."""
        process = self.process
        world = process.world
        self.proposed_at = world.now
        if world.crash_at_decision and world.random() < world.crash_at_decision:
            process.crash()
            return False
        if world.pause_at_decision and world.random() < world.pause_at_decision:
            process.pause(world.pause_most * (0.3 + 0.7 * world.random()))
        return True

    def decide(self, action: Decide) -> None:
        process = self.process
        commits = not self.once and action.decision.verdict is not Verdict.ABORT
        if commits and not self._comes_to_propose():
            return
        extras = action.claims, action.attachment, action.sagas, action.locks
        proposal = Proposal(self.core.id, action.decision, *extras)
        self.ask(process.log, process.log.propose, proposal, self._decided, action)

    def _decided(self, action: Decide, response: ProposalResult | None) -> None:
        if response is None:
            self._again(self.decide, action)
            return
        self.out -= 1
        self.post(self.result_to_event(response))
        if not self.once and action.decision.verdict is not Verdict.ABORT:
            self._count_sleep()

    def _count_sleep(self) -> None:
        """Count scenarios in which the process was paused between proposal and response."""
        if self.process.resumed_at < self.proposed_at:
            return
        world, phase = self.process.world, self.core.phase
        if phase is Phase.ROLLING_BACK:
            world.count("S07 who slept with all votes in hand finds an abort")
        elif phase is Phase.UNKNOWN:
            world.count("S07 who slept with all votes in hand is refused below the horizon")

    def result_to_event(self, response: ProposalResult) -> Event:
        """Convert the log's result for a proposal to an event for the state machine."""
        if isinstance(response, BelowHorizon):
            self.refused_at = self.process.world.now
            return ProposalRejected()
        if isinstance(response, ClaimHeld):
            return ClaimConflict(response.claim, response.holder)
        if isinstance(response, LockNotHeld):
            return ClaimConflict(response.claim)
        record = response.record
        return Decided(record.decision, record.ended, record.answer)

    def commit_one_phase(self, action: CommitOnePhase) -> None:
        slot = self.process.world.slots[action.branch.xid.branch]
        # The commit of a last resource is the decision, so it meets the same faults.
        if slot.last and not self._comes_to_propose():
            return
        if len(self.core.branches) > 1:
            self.process.world.count("a writer commits in one phase after the readers")
        self.out += 1
        slot.session_due = self.process.world.network.call(
            self.process,
            slot.resource,
            slot.resource.commit_one_phase,
            slot,
            self._one_phase,
            action,
            True,
        )

    def _one_phase(self, action: CommitOnePhase, verdict: Verdict | None) -> None:
        """Resolve a lost response by querying the resource once the old session cannot act."""
        if verdict is None:
            slot = self.process.world.slots[action.branch.xid.branch]
            self.process.disconnect(slot)
            self._again(self._ask_what_became, action)
            return
        self.out -= 1
        if verdict is Verdict.DELEGATED:
            self.process.world.count("a one-phase commit's fate is lost with its server")
            for reader in self.core.branches:
                if reader.id != action.branch.id:
                    self.process.disconnect(self.process.world.slots[reader.id])
            self.gave_up = True
            self.wake()
            return
        self.post(ResourceDecided(verdict, "the resource said so"))

    def _ask_what_became(self, action: CommitOnePhase) -> None:
        slot = self.process.world.slots[action.branch.xid.branch]
        self.process.world.count("a one-phase commit is resolved by the resource's own status")
        self.ask(slot.resource, slot.resource.what_became, slot, self._one_phase, action)

    def ask_last_resource(self, action: AskLastResource) -> None:
        slot = self.process.world.slots[action.branch.xid.branch]
        self.ask(
            slot.resource, slot.resource.ask, (action.branch, action.commit), self._asked, action
        )

    def _asked(self, action: AskLastResource, verdict: Verdict | None) -> None:
        if verdict is None:
            self._again(self.ask_last_resource, action)
            return
        self.out -= 1
        self.post(ResourceDecided(verdict))

    def record_answer(self, action: RecordAnswer) -> None:
        log = self.process.log
        self.ask(
            log, log.record_answer, (self.core.id, action.verdict), self._answer_recorded, action
        )

    def _answer_recorded(
        self, action: RecordAnswer, response: tuple[Verdict | None] | None
    ) -> None:
        if response is None:
            self._again(self.record_answer, action)
            return
        self.out -= 1
        self.post(ProposalRejected() if response[0] is None else Resolved(response[0]))

    def commit(self, action: Commit) -> None:
        branch = action.branch
        slot = self.process.world.slots[branch.xid.branch]
        if slot.called is not None and not self.once:
            slot.called.order(self, action)
            return
        resource = slot.resource
        request = (branch, self.process.log, OTHER_PROCESS)
        self.ask(resource, resource.commit, request, self._committed, action)

    def _committed(self, action: Commit, ending: BranchOutcome | None) -> None:
        if ending is None:
            self._again(self.commit, action)
            return
        self.out -= 1
        self.post(Finished(action.branch.xid.branch, ending))

    def roll_back(self, action: Rollback) -> None:
        branch = action.branch
        process = self.process
        slot = process.world.slots[branch.xid.branch]
        if slot.called is not None and not self.once:
            slot.called.order(self, action)
            return
        caller_role = OTHER_PROCESS
        if slot.process is process and not self.once:
            caller_role = self._caller_role(slot)
        request = (branch, process.log, caller_role)
        self.ask(slot.resource, slot.resource.rollback, request, self._rolled_back, action)

    def _caller_role(self, slot: Slot) -> str:
        """Choose to complete on the session, or by name if PREPARE may have been sent."""
        if slot.id in self.preparing:
            slot.doubt = True
            if self.process.world.options.cancel_prepare:
                del self.preparing[slot.id]
                self.process.disconnect(slot)
        return DOUBT if slot.doubt else SESSION

    def _rolled_back(self, action: Rollback, ending: BranchOutcome | None) -> None:
        if ending is None:
            self._again(self.roll_back, action)
            return
        self.out -= 1
        self.post(Finished(action.branch.xid.branch, ending))

    def forget(self, action: Forget) -> None:
        self.process.mark(CompletionRecord(self.core.id, action.branch))

    def report(self, action: ReportHeuristic) -> None:
        slot = self.process.world.slots[action.branch.xid.branch]
        incident = Incident(
            str(action.branch.xid),
            action.branch.participant,
            action.ending.kind,
            action.ending.evidence,
            self.process.wall_ms(),
        )
        log = self.process.log
        self.ask(log, log.report, (incident, slot, NEVER), self._reported, action)

    def _reported(self, action: ReportHeuristic, response: bool | None) -> None:
        if response is None:
            self._again(self.report, action)
            return
        self.out -= 1
        self.wake()


_START: dict[type, Callable[[Any, Action], None]] = {
    Prepare: lambda driver, action: driver.prepare(action),
    Decide: lambda driver, action: driver.decide(action),
    CommitWithDecision: lambda driver, action: driver.carry(action),
    CommitOnePhase: lambda driver, action: driver.commit_one_phase(action),
    AskLastResource: lambda driver, action: driver.ask_last_resource(action),
    RecordAnswer: lambda driver, action: driver.record_answer(action),
    Commit: lambda driver, action: driver.commit(action),
    Rollback: lambda driver, action: driver.roll_back(action),
    Forget: lambda driver, action: driver.forget(action),
    ReportHeuristic: lambda driver, action: driver.report(action),
}
