"""The two-phase commit state machine: `TransactionStateMachine.step(event) -> actions`.

Two invariants hold. Every change to a transaction's state happens in this module. A pair of phase
and event that is missing from `RULES` is illegal: `step` raises `ProtocolError` and changes
nothing. There is no clock, randomness or I/O. The engine turns a deadline into `AbortRequested`,
and recovery is `in_doubt(...)` followed by the same event.

Atomicity rests on the log, which keeps only the first decision. Recovery proposes abort and follows
the decision that the log returns, as does a paused coordinator that resumes. A branch that was not
prepared needs no recovery, because its resource rolls it back when the session ends.

The engine, the simulator and the exhaustive search all use this loop:

    actions = transaction.step(event)
    for action in actions:      # in any order, or in parallel
        ...                     # perform it; its result is the next event

The types enforce the write-ahead rule: `Decide` is an action and `Decided` an event, so no `Commit`
is sent before the log has responded. Likewise for a last resource: `AskLastResource` is sent only
after `Decided(delegated)`, its `ResourceDecided` yields only `RecordAnswer`, and the other branches
are completed only after `Resolved`.

In the terms of Gray & Lamport, "Consensus on Transaction Commit": [TMCommit] is `Decided(commit)`,
[RMPrepare] is `Voted(PREPARED)`, and [RMChooseToAbort] is `Voted(ABORTED)`.

A one-phase commit needs a single local branch that has not voted, in a transaction whose id has not
left the process. Reading `txn.id` publishes the id, and so does the heartbeat after a second. A
record is also needed for a *claim* (a write-once name, such as an idempotency key, that the commit
takes), an *attachment* (a small value, such as a result, stored with the decision), a saga start or
an unrequested vote. With two branches the commit is recorded even if one is read-only, because
knowing that before PREPARE would cost a round trip. Read-only branches end after the decision; a
private transaction with no others has no record.

Work that cannot be prepared must not fail merely because it was slow. So if only the heartbeat has
ruled out a one-phase commit, the branch may vote as a last resource. It commits in one phase after
`Decided(delegated)`, when the log can no longer accept a proposal to abort.

An abort under a claim is recorded, because the next attempt waits for that record. Its rollbacks
are sent at the same time, so that an unavailable log keeps no rows locked. Other aborts that need
no record are recorded afterwards, for operators.

After a late vote the branch is completed again, and the transaction has not ended while a `Commit`
or `Rollback` is in flight. A branch that reappears after its completion record, as after a failover
to a lagging standby, is completed again. Completion is recorded per branch, so that during one
database's outage recovery does not repeat commits at the others, which may have forgotten them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from .errors import ProtocolError
from .events import (
    AbortRequested,
    Action,
    AskLastResource,
    ClaimConflict,
    Commit,
    CommitOnePhase,
    CommitRequested,
    CommitWithDecision,
    Decide,
    Decided,
    Enlisted,
    Event,
    Finished,
    Forget,
    NotRecorded,
    Prepare,
    ProposalRejected,
    Published,
    RecordAnswer,
    ReportHeuristic,
    Resolved,
    ResourceDecided,
    Rollback,
    Voted,
)
from .model import (
    ABORT,
    ABORTED_FIRST,
    Branch,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    Claim,
    Decision,
    HeldLock,
    Outcome,
    Phase,
    SagaStart,
    TransactionId,
    Verdict,
    Vote,
    VoteKind,
)


class TransactionStateMachine:
    """The protocol state of one global transaction in one coordinator.

    Args:
        transaction: The transaction id.
        private: True if the id is unknown outside this process, so a commit may need no record.
        claims: Claims to acquire with the commit. With claims an abort is recorded too, because the
            next attempt under the same key waits for that record.
        votes_shared: True if another process has, or had, the votes and so may have decided.
    """

    __slots__ = (
        "_abort_proposed",
        "_attachment",
        "_claims",
        "_commit_proposed",
        "_committed_ids",
        "_decision",
        "_enlisted",
        "_heuristic",
        "_locks",
        "_one_phase",
        "_open_last_resource",
        "_open_requests",
        "_private",
        "_sagas",
        "_unfinished",
        "_votes",
        "_votes_shared",
        "has_claims",
        "has_last_resource",
        "id",
        "may_delegate",
        "outcome",
        "phase",
        "reason",
        "retryable",
    )

    def __init__(
        self,
        transaction: TransactionId,
        *,
        private: bool = True,
        claims: tuple[Claim, ...] = (),
        votes_shared: bool = False,
    ) -> None:
        self.id = transaction
        self.phase = Phase.ACTIVE
        self.outcome: Outcome | None = None
        self.reason = ""
        self.retryable = False
        self.has_claims = bool(claims)
        self.has_last_resource = False
        self.may_delegate = False
        """True if the id would be private but for the heartbeat."""
        self._open_last_resource: Branch | None = None
        """The branch that has voted `as_last_resource`, until it is told to end."""
        self._private = private and not claims and not votes_shared
        self._claims = claims
        self._votes_shared = votes_shared
        self._attachment = b""
        self._sagas: tuple[SagaStart, ...] = ()
        self._locks: tuple[HeldLock, ...] = ()
        self._commit_proposed = False
        self._abort_proposed = False
        self._decision: Decision | None = None
        self._one_phase: BranchId | None = None
        self._enlisted: dict[BranchId, Enlisted] = {}
        self._votes: dict[BranchId, Vote] = {}
        self._committed_ids: frozenset[BranchId] = frozenset()
        self._unfinished: dict[BranchId, Branch] = {}
        self._open_requests: dict[BranchId, int] = {}
        self._heuristic: dict[BranchId, tuple[Branch, BranchOutcome]] = {}

    @classmethod
    def in_doubt(
        cls, transaction: TransactionId, branches: Iterable[Branch]
    ) -> TransactionStateMachine:
        """Create the state of a transaction that recovery found with these prepared branches."""
        machine = cls(transaction, private=False, votes_shared=True)
        for branch in branches:
            machine._enlist(Enlisted(branch))
        machine.phase = Phase.IN_DOUBT
        return machine

    def step(self, event: Event) -> list[Action]:
        """Apply an event and return the actions that the caller must perform.

        Raises:
            ProtocolError: The event is illegal in the current phase. The state is unchanged.
        """
        rule = RULES.get((self.phase, type(event)))
        if rule is None:
            raise self._illegal_event(event)
        return rule(self, event)

    @property
    def branches(self) -> list[Branch]:
        """The enlisted branches, each with the token of its vote if it has voted."""
        return [self._get_branch(branch) for branch in self._enlisted]

    @property
    def enlistments(self) -> Iterable[Enlisted]:
        """A live view of the events that added the branches. It is cheaper than `branches`."""
        return self._enlisted.values()

    @property
    def committed_ids(self) -> frozenset[BranchId]:
        """The branches that a decision to commit names, which excludes those that only read."""
        return self._committed_ids

    @property
    def read_only_branches(self) -> list[Branch]:
        """The branches that voted read-only. No other process can release them."""
        readers = {name for name, vote in self._votes.items() if vote.kind is VoteKind.READ_ONLY}
        return [branch for branch in self.branches if branch.id in readers]

    @property
    def private(self) -> bool:
        """True while the id is unknown outside this process."""
        return self._private

    @property
    def deciding_participant(self) -> str:
        """The name of the participant whose commit is the decision, or empty if the log decides."""
        if self.phase is Phase.ONE_PHASE and self._one_phase is not None:
            return self._get_branch(self._one_phase).participant
        last = self._decision.last_resource if self._decision else None
        return last.participant if last and self.phase is Phase.DELEGATED else ""

    @property
    def awaits_one_phase(self) -> bool:
        """True while a branch that cannot prepare waits for the others to vote read-only."""
        return self.phase is Phase.PREPARING and self._one_phase is not None

    @property
    def heuristic(self) -> tuple[tuple[Branch, BranchOutcome], ...]:
        """The branches whose outcome does or may contradict the decision."""
        return tuple(self._heuristic.values())

    @property
    def decided(self) -> bool:
        """True once the outcome is final in every process."""
        return self.outcome in (Outcome.COMMITTED, Outcome.ABORTED)

    def __repr__(self) -> str:
        return (
            f"<Transaction {self.id} {self.phase} "
            f"{len(self._votes)}/{len(self._enlisted)} voted, {len(self._unfinished)} to end>"
        )

    # Transitions for enlistment and voting.

    def _enlist(self, event: Enlisted) -> list[Action]:
        remote = event.vote is not None
        name = event.branch.xid.branch
        if (
            event.branch.xid.transaction != self.id
            or name in self._enlisted
            or (event.last_resource and (event.one_phase or self.has_last_resource))
            or (remote and (event.one_phase or event.last_resource))
        ):
            raise self._illegal_event(event)
        self._enlisted[name] = event
        self.has_last_resource |= event.last_resource
        if event.vote is not None:
            # The called service that voted knows the id.
            self._private = False
            self._votes[name] = event.vote
        return []

    def _publish(self, event: Published) -> list[Action]:
        self.may_delegate = event.by_heartbeat and (self._private or self.may_delegate)
        self._private = False
        return []

    def _on_commit_requested(self, event: CommitRequested) -> list[Action]:
        self._attachment = event.attachment
        self._sagas = event.sagas
        self._locks = event.locks
        # The log stores or checks these with the decision, so the commit needs a record.
        if event.attachment or event.sagas or event.locks:
            self._private = False
        for vote in self._votes.values():
            if vote.kind is VoteKind.ABORTED:
                return self._abort(vote.reason, vote.retryable)
        unvoted = [self._enlisted[b] for b in self._enlisted if b not in self._votes]
        if self._private and len(self._enlisted) == 1 and unvoted[0].one_phase:
            return self._start_one_phase(unvoted[0].branch.id)
        self.phase = Phase.PREPARING
        last = self._enlisted.get(event.cannot_prepare) if event.cannot_prepare else None
        may_skip_log = self._private and not self.has_last_resource
        if last is not None and may_skip_log and last.one_phase and not last.carries:
            # The others vote first: if they only read, this branch can still commit in one phase.
            self._one_phase = last.branch.id
            return [Prepare(other.branch) for other in unvoted if other is not last]
        if not unvoted:
            return self._on_all_voted()
        chosen = self._choose_logging_branch(unvoted, last)
        if self.may_delegate and len(self._enlisted) == 1 and unvoted[0].one_phase:
            may_delegate = not (event.attachment or event.sagas)
            return [Prepare(unvoted[0].branch, chosen is not None, may_delegate)]
        actions: list[Action] = [Prepare(other.branch) for other in unvoted if other is not chosen]
        if chosen is not None:
            actions.append(Prepare(chosen.branch, True))  # last, since it may vote synchronously
        return actions

    def _start_one_phase(self, branch: BranchId) -> list[Action]:
        self.phase = Phase.ONE_PHASE
        self._one_phase = branch
        return [CommitOnePhase(self._get_branch(branch))]

    def _choose_logging_branch(
        self, unvoted: list[Enlisted], cannot_prepare: Enlisted | None
    ) -> Enlisted | None:
        """Choose a branch whose commit can record the decision."""
        if self._votes_shared or self.has_last_resource:
            return None
        for enlisted in unvoted:
            if enlisted.carries:
                # Checking locks in a branch takes more round trips than preparing it.
                return None if self._locks and enlisted is not cannot_prepare else enlisted
        return None

    def _on_voted(self, event: Voted) -> list[Action]:
        if not self._store_vote(event):
            return []
        if event.vote.kind is VoteKind.ABORTED:
            return self._abort(event.vote.reason, event.vote.retryable)
        if event.as_last_resource:
            self._open_last_resource = self._get_branch(event.branch)
        if self._one_phase is not None and len(self._votes) == len(self._enlisted) - 1:
            last, self._one_phase = self._one_phase, None
            if self._private and all(v.kind is VoteKind.READ_ONLY for v in self._votes.values()):
                return self._start_one_phase(last)
            return [Prepare(self._get_branch(last))]
        if len(self._votes) < len(self._enlisted):
            return []
        return self._on_all_voted()

    def _store_vote(self, event: Voted) -> bool:
        """Store a branch's vote. Return False for a duplicate, and raise for a different vote."""
        known = self._votes.get(event.branch)
        if event.branch not in self._enlisted or known not in (None, event.vote):
            raise self._illegal_event(event)
        self._votes[event.branch] = event.vote
        return known is None

    def _on_all_voted(self) -> list[Action]:
        named: list[Branch] = []
        last = ready = None
        for name, vote in self._votes.items():
            if vote.kind not in (VoteKind.PREPARED, VoteKind.READY):
                continue
            branch = self._get_branch(name)
            if self._enlisted[name].last_resource or self._open_last_resource:
                last = branch
                continue
            named.append(branch)
            if ready is None and vote.kind is VoteKind.READY:
                ready = branch
        if not named and last is None and self._private:
            # Nothing was written, and no other process can ask for the outcome.
            return self._commit(Decision(Verdict.COMMIT))
        self.phase = Phase.COMMIT_PROPOSED
        self._commit_proposed = True
        self._private = False
        verdict = Verdict.COMMIT if last is None else Verdict.DELEGATED
        decision = Decision(verdict, tuple(named), last)
        extras = self._claims, self._attachment, self._sagas, self._locks
        if ready is not None:
            return [CommitWithDecision(ready, decision, *extras)]
        return [Decide(decision, *extras)]

    # Transitions for aborts.

    def _on_abort_requested(self, event: AbortRequested) -> list[Action]:
        return self._abort(event.reason, event.retryable)

    def _abort(self, reason: str, retryable: bool) -> list[Action]:
        """Abort before any commit was proposed.

        No other process can commit unless it has the votes, so the abort normally needs no record.
        With claims it is recorded anyway, in parallel with the rollbacks, because the next attempt
        under the key waits for the record.
        """
        self._set_reason(reason, retryable)
        if self._votes_shared:
            return self._propose_abort()
        record: list[Action] = [Decide(ABORT)] if self._claims else []
        return record + self._roll_back()

    def _abort_while_commit_is_proposed(self, event: AbortRequested) -> list[Action]:
        # The commit may already be recorded, so nothing may be rolled back until the log responds.
        self._set_reason(event.reason, event.retryable)
        if self._abort_proposed:
            return []
        self._abort_proposed = True
        return [Decide(ABORT)]

    def _abort_in_doubt(self, event: AbortRequested) -> list[Action]:
        self._set_reason(event.reason, event.retryable)
        return self._propose_abort()

    def _propose_abort(self) -> list[Action]:
        self.phase = Phase.ABORT_PROPOSED
        self._abort_proposed = True
        return [Decide(ABORT)]

    def _store_late_vote(self, event: Voted) -> list[Action]:
        self._store_vote(event)
        return []

    # Transitions for responses from the log.

    def _on_decided(self, event: Decided) -> list[Action]:
        delegated = event.decision.verdict is Verdict.DELEGATED
        if (
            delegated != (event.decision.last_resource is not None)
            or event.answer is Verdict.DELEGATED
        ):
            raise self._illegal_event(event)
        if event.decision.verdict is Verdict.ABORT:
            self._decision = event.decision
            self._set_reason(ABORTED_FIRST, True)
            return self._roll_back()
        if event.decision.verdict is Verdict.COMMIT or event.answer is Verdict.COMMIT:
            return self._commit(event.decision, event.ended)
        self._decision = event.decision
        if event.answer is Verdict.ABORT or event.decision.last_resource is None:
            if event.retryable or self._open_last_resource is not None:
                self._set_reason(ABORTED_FIRST, True)
            return self._roll_back()
        self.phase = Phase.DELEGATED
        if (branch := self._open_last_resource) is not None:
            self._open_last_resource = None
            return [CommitOnePhase(branch)]
        # Only the process that proposed the commit may attempt it. Recovery asks for an abort.
        return [AskLastResource(event.decision.last_resource, commit=self._commit_proposed)]

    def _on_duplicate_decision(self, event: Decided) -> list[Action]:
        """Handle the response to a second proposal. It must agree, as records are write-once."""
        known = self._decision
        verdict = event.answer or (event.decision.verdict if known is None else None)
        verdict_by_outcome = {Outcome.COMMITTED: Verdict.COMMIT, Outcome.ABORTED: Verdict.ABORT}
        expected = verdict_by_outcome.get(self.outcome) if self.outcome is not None else None
        contradicts = verdict is not None and expected is not None and verdict is not expected
        if contradicts or known not in (None, event.decision):
            raise self._illegal_event(event)
        return []

    def _on_decided_while_delegated(self, event: Decided) -> list[Action]:
        self._on_duplicate_decision(event)
        return [] if event.answer is None else self._on_decided(event)

    def _on_proposal_rejected(self, event: ProposalRejected) -> list[Action]:
        # A rejection is not an abort. Only a process that prepared the branches itself, never
        # proposed commit and never shared the votes knows that no commit can exist. In that case
        # `_abort` has rolled back without waiting for the log, so here the outcome is unknown.
        self.phase = Phase.UNKNOWN
        self.outcome = Outcome.UNKNOWN
        self._set_reason("the log has forgotten transactions of that age", False)
        if self._votes_shared:
            return []
        # Leave possibly prepared branches alone, but release the sessions that only read.
        readers = [
            branch
            for branch, vote in self._votes.items()
            if vote.kind is VoteKind.READ_ONLY and branch in self._enlisted
        ]
        if self._open_last_resource is not None:  # recovery finds only prepared branches
            readers.append(self._open_last_resource.id)
            self._open_last_resource = None
            self._commit_proposed = False  # a late delegation must not ask for its commit
        # Their responses can arrive in any later phase.
        self._open_requests |= dict.fromkeys(readers, 0)
        return [Rollback(self._enlisted.pop(branch).branch) for branch in readers]

    def _on_claim_conflict(self, event: ClaimConflict) -> list[Action]:
        """Handle a commit that the log rejected, by proposing abort."""
        retryable_claims = [saga.claim for saga in self._sagas]
        retryable_claims += [lock.claim for lock in self._locks]
        if event.claim not in (*retryable_claims, *self._claims) or event.holder == self.id:
            raise self._illegal_event(event)
        holder_text = f"held by {event.holder}" if event.holder else "not held any more"
        # A retry finds the saga that has the id, or acquires the lock again.
        self._set_reason(
            f"{event.claim.space} {event.claim.key!r} is {holder_text}",
            event.claim in retryable_claims,
        )
        return self._propose_abort()

    def _on_not_recorded(self, event: NotRecorded) -> list[Action]:
        """Continue as if the commit was never proposed, since no other process proposes it."""
        branch = self._withdraw_ready_vote(event)
        self._commit_proposed = False
        if branch is None or self._abort_proposed:
            return self._abort(event.reason, event.retryable)
        self.phase = Phase.PREPARING
        return [Prepare(branch)]

    def _release_open_branch(self, event: NotRecorded) -> list[Action]:
        """Roll back a branch that has stayed open, since recovery finds only prepared ones."""
        branch = self._withdraw_ready_vote(event)
        if branch is None:
            return []
        del self._enlisted[branch.id]
        self._open_requests[branch.id] = 0
        return [Rollback(branch)]

    def _withdraw_ready_vote(self, event: NotRecorded) -> Branch | None:
        if event.open_branch is None:
            return None
        vote = self._votes.get(event.open_branch)
        if vote is None or vote.kind is not VoteKind.READY:
            raise self._illegal_event(event)
        del self._votes[event.open_branch]
        return self._get_branch(event.open_branch)

    # Transitions for a resource whose own commit is the decision.

    def _on_one_phase_result(self, event: ResourceDecided) -> list[Action]:
        self._require_final_verdict(event)
        is_commit = event.verdict is Verdict.COMMIT
        if is_commit:
            self.phase = Phase.COMMITTING
            self.outcome = Outcome.COMMITTED
        else:
            self.phase = Phase.ROLLING_BACK
            self.outcome = Outcome.ABORTED
            self._set_reason(event.reason, event.retryable)
        readers = [self._get_branch(branch) for branch in self._votes]
        if not readers:
            self.phase = Phase.ENDED
        return [self._track_request(b.id, Commit(b) if is_commit else Rollback(b)) for b in readers]

    def _on_last_resource_result(self, event: ResourceDecided) -> list[Action]:
        self._require_final_verdict(event)
        self.phase = Phase.ANSWERED
        if event.verdict is Verdict.ABORT:
            self._set_reason(event.reason, event.retryable)
        return [RecordAnswer(event.verdict)]

    def _on_resolved(self, event: Resolved) -> list[Action]:
        self._require_final_verdict(event)
        if self._decision is None:
            raise self._illegal_event(event)
        if event.verdict is Verdict.COMMIT:
            return self._commit(self._decision)
        return self._roll_back()

    def _on_duplicate_verdict(self, event: ResourceDecided | Resolved) -> list[Action]:
        self._require_final_verdict(event)
        if (event.verdict is Verdict.COMMIT) != (self.outcome is Outcome.COMMITTED):
            raise self._illegal_event(event)
        return []

    def _require_final_verdict(self, event: ResourceDecided | Resolved) -> None:
        if event.verdict is Verdict.DELEGATED:
            raise self._illegal_event(event)

    # Transitions for phase two.

    def _commit(self, decision: Decision, ended: frozenset[BranchId] = frozenset()) -> list[Action]:
        self._decision = decision
        self.outcome = Outcome.COMMITTED
        self.phase = Phase.COMMITTING
        self.reason = ""
        self.retryable = False
        named = {branch.xid.branch: branch for branch in decision.branches}
        self._committed_ids = frozenset(named)
        actions: list[Action] = []
        for name, branch in named.items():
            vote = self._votes.get(name)
            if vote is not None and vote.kind is VoteKind.READY:
                continue  # it has committed together with the decision
            # A branch recorded as finished but seen prepared has reappeared: commit it again.
            if name not in ended or name in self._enlisted:
                actions.append(self._track_request(name, Commit(self._locate_branch(name, branch))))
        last = decision.last_resource.id if decision.last_resource else None
        for branch_id in self._enlisted:
            if branch_id in self._committed_ids or branch_id == last:
                continue
            vote = self._votes.get(branch_id)
            # A prepared branch that is missing from the decision is not part of the commit.
            read_only = vote is not None and vote.kind is VoteKind.READ_ONLY
            branch = self._get_branch(branch_id)
            action = Commit(branch) if read_only else Rollback(branch)
            actions.append(self._track_request(branch_id, action))
        if not actions:
            self.phase = Phase.ENDED
        return actions

    def _roll_back(self) -> list[Action]:
        self.outcome = Outcome.ABORTED
        self.phase = Phase.ROLLING_BACK
        known = {branch.id: branch for branch in self.branches}
        if self._decision is not None:
            known |= {b.id: self._locate_branch(b.id, b) for b in self._decision.branches}
            if self._decision.last_resource is not None and self._open_last_resource is None:
                known.pop(self._decision.last_resource.id, None)  # it has already aborted
        if not known:
            self.phase = Phase.ENDED
        return [self._track_request(name, Rollback(branch)) for name, branch in known.items()]

    def _locate_branch(self, name: BranchId, named: Branch) -> Branch:
        """Return the branch at the participant where it was seen prepared.

        That may differ from the recorded participant, which may have been renamed or cloned.
        """
        enlisted = self._enlisted.get(name)
        if enlisted is None or enlisted.branch.participant == named.participant:
            return named
        return Branch(named.xid, enlisted.branch.participant, named.token)

    def _track_request(self, name: BranchId, action: Commit | Rollback) -> Action:
        self._unfinished[name] = action.branch
        self._open_requests[name] = self._open_requests.get(name, 0) + 1
        return action

    def _on_finished(self, event: Finished) -> list[Action]:
        if event.branch not in self._open_requests:
            raise self._illegal_event(event)
        branch = self._unfinished.get(event.branch)
        if branch is None:
            return []  # a duplicate response to a repeated action
        self._open_requests[event.branch] -= 1
        if self._open_requests[event.branch] == 0:
            del self._unfinished[event.branch]
        if not self._unfinished:
            self.phase = Phase.ENDED
        if event.ending.kind is not BranchOutcomeKind.FINISHED:
            # The branch gets no completion record, so the log keeps a commit for the operator.
            self._heuristic[event.branch] = (branch, event.ending)
            return [ReportHeuristic(branch, event.ending)]
        return [Forget(event.branch)] if event.branch in self._committed_ids else []

    def _on_late_vote(self, event: Voted) -> list[Action]:
        """Handle a vote that arrives in phase two: roll back unless the decision covers it."""
        last = self._decision.last_resource if self._decision else None
        ended_by_decision = event.branch in self._committed_ids or (
            last and event.branch == last.id
        )
        if not self._store_vote(event) or ended_by_decision:
            return []
        if event.vote.kind is VoteKind.ABORTED:
            return []
        # The first rollback may have overtaken the PREPARE, and then found nothing to roll back.
        if self.phase is Phase.ENDED:
            committed = self.outcome is Outcome.COMMITTED
            self.phase = Phase.COMMITTING if committed else Phase.ROLLING_BACK
        return [self._track_request(event.branch, Rollback(self._get_branch(event.branch)))]

    def _ignore(self, event: Event) -> list[Action]:
        return []

    def _get_branch(self, branch_id: BranchId) -> Branch:
        branch = self._enlisted[branch_id].branch
        vote = self._votes.get(branch_id)
        if vote is None or not vote.token:
            return branch
        return Branch(branch.xid, branch.participant, vote.token)

    def _set_reason(self, reason: str, retryable: bool) -> None:
        """Store the reason unless one is set. The first reason is the cause of later ones."""
        if not self.reason:
            self.reason = reason
            self.retryable = retryable

    def _illegal_event(self, event: Event) -> ProtocolError:
        return ProtocolError(f"{event!r} is illegal for {self!r}")


_Machine = TransactionStateMachine
_COMPLETION_PHASES = (Phase.COMMITTING, Phase.ROLLING_BACK, Phase.ENDED)

RULES: dict[tuple[Phase, type], Callable[..., list[Action]]] = {
    (Phase.ACTIVE, Enlisted): _Machine._enlist,
    (Phase.ACTIVE, Published): _Machine._publish,
    (Phase.ACTIVE, CommitRequested): _Machine._on_commit_requested,
    (Phase.ACTIVE, AbortRequested): _Machine._on_abort_requested,
    (Phase.PREPARING, Published): _Machine._publish,
    (Phase.PREPARING, Voted): _Machine._on_voted,
    (Phase.PREPARING, AbortRequested): _Machine._on_abort_requested,
    # Published is absent: an id that is committed in one phase must not leave the process.
    (Phase.ONE_PHASE, ResourceDecided): _Machine._on_one_phase_result,
    (Phase.ONE_PHASE, AbortRequested): _Machine._ignore,
    (Phase.COMMIT_PROPOSED, Published): _Machine._ignore,
    (Phase.COMMIT_PROPOSED, AbortRequested): _Machine._abort_while_commit_is_proposed,
    (Phase.COMMIT_PROPOSED, Decided): _Machine._on_decided,
    (Phase.COMMIT_PROPOSED, ProposalRejected): _Machine._on_proposal_rejected,
    (Phase.COMMIT_PROPOSED, ClaimConflict): _Machine._on_claim_conflict,
    (Phase.COMMIT_PROPOSED, NotRecorded): _Machine._on_not_recorded,
    (Phase.ABORT_PROPOSED, Published): _Machine._ignore,
    (Phase.ABORT_PROPOSED, Voted): _Machine._store_late_vote,
    (Phase.ABORT_PROPOSED, AbortRequested): _Machine._ignore,
    (Phase.ABORT_PROPOSED, Decided): _Machine._on_decided,
    (Phase.ABORT_PROPOSED, ProposalRejected): _Machine._on_proposal_rejected,
    (Phase.ABORT_PROPOSED, ClaimConflict): _Machine._ignore,
    (Phase.DELEGATED, Published): _Machine._ignore,
    (Phase.DELEGATED, Voted): _Machine._store_late_vote,
    (Phase.DELEGATED, AbortRequested): _Machine._ignore,
    (Phase.DELEGATED, Decided): _Machine._on_decided_while_delegated,
    (Phase.DELEGATED, ProposalRejected): _Machine._ignore,
    (Phase.DELEGATED, ClaimConflict): _Machine._ignore,
    (Phase.DELEGATED, ResourceDecided): _Machine._on_last_resource_result,
    # A read-only branch released while the outcome was unknown may respond only now.
    (Phase.DELEGATED, Finished): _Machine._ignore,
    (Phase.ANSWERED, Published): _Machine._ignore,
    (Phase.ANSWERED, Voted): _Machine._store_late_vote,
    (Phase.ANSWERED, AbortRequested): _Machine._ignore,
    (Phase.ANSWERED, Decided): _Machine._on_decided_while_delegated,
    # The record may be purged before the verdict is added, if another process resolved it.
    (Phase.ANSWERED, ProposalRejected): _Machine._on_proposal_rejected,
    (Phase.ANSWERED, ClaimConflict): _Machine._ignore,
    (Phase.ANSWERED, ResourceDecided): _Machine._ignore,
    (Phase.ANSWERED, Finished): _Machine._ignore,
    (Phase.ANSWERED, Resolved): _Machine._on_resolved,
    (Phase.UNKNOWN, Published): _Machine._ignore,
    (Phase.UNKNOWN, AbortRequested): _Machine._ignore,
    (Phase.UNKNOWN, Voted): _Machine._store_late_vote,
    (Phase.UNKNOWN, Decided): _Machine._on_decided,
    (Phase.UNKNOWN, ProposalRejected): _Machine._ignore,
    (Phase.UNKNOWN, ClaimConflict): _Machine._ignore,
    (Phase.UNKNOWN, NotRecorded): _Machine._release_open_branch,
    (Phase.UNKNOWN, ResourceDecided): _Machine._ignore,
    (Phase.UNKNOWN, Resolved): _Machine._on_resolved,
    (Phase.UNKNOWN, Finished): _Machine._ignore,
    (Phase.IN_DOUBT, AbortRequested): _Machine._abort_in_doubt,
    # The response to a concurrently proposed abort may arrive first.
    (Phase.ROLLING_BACK, NotRecorded): _Machine._ignore,
    (Phase.ENDED, NotRecorded): _Machine._ignore,
}
"""The legal transitions. `docs/internals/protocol.md` is generated from this table."""

for _phase in _COMPLETION_PHASES:
    RULES |= {
        (_phase, Published): _Machine._ignore,
        (_phase, AbortRequested): _Machine._ignore,
        (_phase, Voted): _Machine._on_late_vote,
        (_phase, Decided): _Machine._on_duplicate_decision,
        (_phase, ProposalRejected): _Machine._ignore,
        (_phase, ClaimConflict): _Machine._ignore,
        (_phase, ResourceDecided): _Machine._on_duplicate_verdict,
        (_phase, Resolved): _Machine._on_duplicate_verdict,
        (_phase, Finished): _Machine._on_finished,
    }
