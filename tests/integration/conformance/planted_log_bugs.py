"""Decision logs with one planted bug each, which the conformance suite must detect.

`STATE_BUGS` and `LOG_BUGS` map each to the check that must detect it; others may do so too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import msgspec

from syncpoint.coordinator.log.base import (
    BelowHorizon,
    ClaimHeld,
    CompletionRecord,
    KeyAttempt,
    KeyState,
    LockNotHeld,
    OperatorDecision,
    Proposal,
    ProposalResult,
    Recorded,
)
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.log.state import HeldClaim, LogState
from syncpoint.coordinator.model import Claim, TransactionId, id_floor


class LastWriterWins(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        self._records.pop(proposal.transaction, None)
        return super().propose(proposal)


class NoHorizon(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        result = super().propose(proposal)
        if not isinstance(result, BelowHorizon):
            return result
        horizon, self.horizon = self.horizon, TransactionId("")
        try:
            return super().propose(proposal)
        finally:
            self.horizon = horizon


class HorizonBeforeExistingRecord(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        if proposal.transaction < self.horizon:
            return BelowHorizon(self.horizon)
        return super().propose(proposal)


class HorizonLowered(LogState):
    def raise_horizon(self, to: TransactionId) -> TransactionId:
        self.horizon = to
        return to


class ForgetsUnfinished(LogState):
    def forget(self, limit: int) -> int:
        purged = sorted(transaction for transaction in self._records if transaction < self.horizon)[
            :limit
        ]
        for transaction in purged:
            del self._records[transaction]
        return len(purged)


class ForgetsAboveHorizon(LogState):
    def forget(self, limit: int) -> int:
        purged = [transaction for transaction, record in self._records.items() if record.finished][
            :limit
        ]
        for transaction in purged:
            del self._records[transaction]
        return len(purged)


class ClaimsIgnored(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        return super().propose(msgspec.structs.replace(proposal, claims=()))


class ClaimsOfAborts(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        for claim in proposal.claims:
            self._claims.setdefault(claim, HeldClaim(proposal.transaction, b""))
        return super().propose(proposal)


class ClaimsBeforeExistingRecord(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        free = dict(self._claims)
        result = super().propose(proposal)
        held = [claim for claim in proposal.claims if claim in free]
        if isinstance(result, Recorded) and not result.created and held:
            return ClaimHeld(held[0], free[held[0]].holder)
        return result


class ClaimsDieWithTheRecord(LogState):
    def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        return super().forget_keys(limit, since_ms=since_ms, before_ms=1 << 47)


class CompletesWholeCommits(LogState):
    def finish(self, completions: Sequence[CompletionRecord]) -> None:
        for completion in completions:
            record = self._records.get(completion.transaction)
            if record is not None:
                super().finish(
                    [
                        CompletionRecord(completion.transaction, branch.id)
                        for branch in record.decision.branches
                    ]
                )


class LocksIgnored(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        return super().propose(msgspec.structs.replace(proposal, locks=()))


class AnyTicketWillDo(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        result = super().propose(proposal)
        if isinstance(result, LockNotHeld) and result.claim in self._attempts:
            return super().propose(msgspec.structs.replace(proposal, locks=()))
        return result


class LocksOfAborts(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        lost = [lock for lock in proposal.locks if lock.claim not in self._attempts]
        return LockNotHeld(lost[0].claim) if lost else super().propose(proposal)


class PurgesPermanentLocks(LogState):
    def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        before = min(self.horizon, id_floor(before_ms))
        kept = {
            c: attempt for c, attempt in self._attempts.items() if attempt.transaction >= before
        }
        self._attempts = kept
        return super().forget_keys(limit, since_ms=since_ms, before_ms=before_ms)


class ListsAttemptsOfAllSpaces(LogState):
    def attempts(self, space: str, after: str, limit: int) -> dict[str, KeyAttempt]:
        named = sorted(claim for claim in self._attempts if claim.key > after)
        return {claim.key: self._attempts[claim] for claim in named[:limit]}


class AttachmentLost(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        return super().propose(msgspec.structs.replace(proposal, attachment=b""))


class ResultsDieWithTheRecord(LogState):
    def read_key(self, claim: Claim) -> KeyState:
        state = super().read_key(claim)
        if state.holder in self._records:
            return state
        return msgspec.structs.replace(state, attachment=b"")


class ResultsOfTheFirstClaimOnly(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        result = super().propose(proposal)
        for claim in proposal.claims[1:]:
            if claim in self._claims:
                self._claims[claim] = self._claims[claim]._replace(attachment=b"")
        return result


class UnresolvedHasCommitted(LogState):
    def read_key(self, claim: Claim) -> KeyState:
        held = self._claims.get(claim)
        if held is None:
            return super().read_key(claim)
        return KeyState(held.holder, True, held.attachment, self._attempts.get(claim))


class SetsAttemptUnconditionally(LogState):
    def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        if claim not in self._claims:
            self._attempts[claim] = attempt
        return self.read_key(claim)


class NeverReplacesAttempt(LogState):
    def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        return super().name_attempt(claim, attempt, None)


class SetsAttemptOnClaimedKey(LogState):
    def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        held = self._claims.pop(claim, None)
        try:
            return super().name_attempt(claim, attempt, expected)
        finally:
            if held is not None:
                self._claims[claim] = held


class AttemptsIgnoreSpace(LogState):
    def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        return super().name_attempt(Claim("", claim.key), attempt, expected)

    def read_key(self, claim: Claim) -> KeyState:
        return super().read_key(Claim("", claim.key))


class ReturnsProposedAttempt(LogState):
    def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        state = super().name_attempt(claim, attempt, expected)
        return msgspec.structs.replace(state, attempt=attempt)


class IgnoresAttemptTimeout(LogState):
    def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        attempt = msgspec.structs.replace(attempt, timeout_ms=1_000)
        return super().name_attempt(claim, attempt, expected)


class ClaimsPurgedBeforeRecords(LogState):
    def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        before = min(self.horizon, id_floor(before_ms))
        purged = super().forget_keys(limit, since_ms=since_ms, before_ms=before_ms)
        self._claims = {c: held for c, held in self._claims.items() if held.holder >= before}
        return purged


class AttemptsNeverPurged(LogState):
    def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        names = dict(self._attempts)
        purged = super().forget_keys(limit, since_ms=since_ms, before_ms=before_ms)
        self._attempts = names
        return purged


class AttemptsIgnoreRetention(LogState):
    def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        purged = super().forget_keys(limit, since_ms=since_ms, before_ms=before_ms)
        self._attempts = {
            claim: attempt
            for claim, attempt in self._attempts.items()
            if attempt.transaction >= self.horizon
        }
        return purged


class AttemptsPurgedAboveHorizon(LogState):
    def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        purged = super().forget_keys(limit, since_ms=since_ms, before_ms=before_ms)
        self._attempts = {
            claim: attempt
            for claim, attempt in self._attempts.items()
            if attempt.transaction >= id_floor(before_ms)
        }
        return purged


class KeyPurgeIgnoresLimit(LogState):
    def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        purged = super().forget_keys(limit, since_ms=since_ms, before_ms=before_ms)
        super().forget_keys(1_000, since_ms=since_ms, before_ms=before_ms)
        return purged


class CompletesUnknownBranches(LogState):
    def finish(self, completions: Sequence[CompletionRecord]) -> None:
        for completion in completions:
            record = self._records.get(completion.transaction)
            if record is not None:
                ended = record.ended | {completion.branch}
                self._records[completion.transaction] = msgspec.structs.replace(record, ended=ended)


class AlwaysReportsCreated(LogState):
    def propose(self, proposal: Proposal) -> ProposalResult:
        result = super().propose(proposal)
        return Recorded(result.record, created=True) if isinstance(result, Recorded) else result


class OperatorDecisionOverwritten(LogState):
    def record_operator_decision(self, decision: OperatorDecision) -> OperatorDecision:
        self._operator_decisions[decision.subject] = decision
        return decision


class ReturnsProposedOperatorDecision(LogState):
    def record_operator_decision(self, decision: OperatorDecision) -> OperatorDecision:
        super().record_operator_decision(decision)
        return decision


class OneOperatorDecisionForAll(LogState):
    def record_operator_decision(self, decision: OperatorDecision) -> OperatorDecision:
        return next(
            iter(self._operator_decisions.values()), None
        ) or super().record_operator_decision(decision)


class OperatorDecisionsUnsorted(LogState):
    def operator_decisions(self) -> Sequence[OperatorDecision]:
        return tuple(self._operator_decisions.values())


class OperatorDecisionAcknowledges(LogState):
    def record_operator_decision(self, decision: OperatorDecision) -> OperatorDecision:
        self.acknowledge(decision.subject)
        return super().record_operator_decision(decision)


class AcknowledgeDeletesOperatorDecision(LogState):
    def acknowledge(self, gid: str) -> bool:
        self._operator_decisions.pop(gid, None)
        return super().acknowledge(gid)


class OperatorDecisionsPurged(LogState):
    def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        kept = {
            k: decision
            for k, decision in self._operator_decisions.items()
            if decision.given_ms >= before_ms
        }
        self._operator_decisions = kept
        return super().forget_keys(limit, since_ms=since_ms, before_ms=before_ms)


class HorizonComparedOutsideTheWrite(MemoryLog):
    """Compares the horizon, yields to other tasks, then writes."""

    async def propose(self, proposal: Proposal) -> ProposalResult:
        before = self.state.horizon
        reading = await self.read(proposal.transaction)
        if reading.record is None and proposal.transaction < before:
            return BelowHorizon(before)
        await asyncio.sleep(0)
        now, self.state.horizon = self.state.horizon, before
        try:
            return self.state.propose(proposal)
        finally:
            self.state.horizon = now


class LocksComparedOutsideTheWrite(MemoryLog):
    """Compares the locks, yields to other tasks, then writes."""

    async def propose(self, proposal: Proposal) -> ProposalResult:
        for lock in proposal.locks:
            named = self.state.read_key(lock.claim).attempt
            if named is None or named.transaction != lock.ticket:
                return LockNotHeld(lock.claim)
        await asyncio.sleep(0)
        return self.state.propose(msgspec.structs.replace(proposal, locks=()))


class StaleReads(MemoryLog):
    """Reads from a copy that is refreshed only by the previous read."""

    _copy: dict[Claim, HeldClaim] | None = None

    async def read_key(self, claim: Claim) -> KeyState:
        copy, self._copy = self._copy or {}, dict(self.state._claims)
        held = copy.get(claim)
        return KeyState() if held is None else KeyState(held.holder, True, held.attachment)


class AttemptComparedOutsideTheWrite(MemoryLog):
    """Reads the current attempt, yields to other tasks, then writes."""

    async def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        before = self.state.read_key(claim)
        await asyncio.sleep(0)
        named = None if before.attempt is None else before.attempt.transaction
        if before.holder is not None or named != expected:
            return before
        self.state._attempts[claim] = attempt
        return KeyState(attempt=attempt)


STATE_BUGS: dict[type[LogState], str] = {
    LastWriterWins: "first_proposal_wins",
    NoHorizon: "horizon_rejects_older_proposals",
    HorizonBeforeExistingRecord: "existing_record_is_returned_below_horizon",
    HorizonLowered: "horizon_only_rises",
    ForgetsUnfinished: "purge_deletes_only_finished_records_below_horizon",
    ForgetsAboveHorizon: "purge_deletes_only_finished_records_below_horizon",
    ClaimsIgnored: "claim_race_has_one_winner",
    ClaimsOfAborts: "abort_is_finished_and_keeps_no_attachment",
    ClaimsBeforeExistingRecord: "repeated_proposal_finds_its_own_record",
    ClaimsDieWithTheRecord: "claims_outlive_their_records_and_the_horizon",
    CompletesWholeCommits: "completion_records_finish_commit_per_branch",
    LocksIgnored: "commit_requires_its_locks",
    AnyTicketWillDo: "commit_requires_its_locks",
    LocksOfAborts: "abort_needs_no_lock",
    PurgesPermanentLocks: "permanent_lock_is_not_purged",
    ListsAttemptsOfAllSpaces: "attempts_of_a_space_are_listed_in_order",
    AttachmentLost: "commit_is_recorded_as_proposed",
    ResultsDieWithTheRecord: "claims_outlive_their_records_and_the_horizon",
    ResultsOfTheFirstClaimOnly: "attempt_cannot_be_set_on_claimed_key",
    UnresolvedHasCommitted: "result_counts_once_last_resource_commits",
    SetsAttemptUnconditionally: "attempt_is_set_by_compare_and_set",
    NeverReplacesAttempt: "attempt_is_set_by_compare_and_set",
    SetsAttemptOnClaimedKey: "attempt_cannot_be_set_on_claimed_key",
    AttemptsIgnoreSpace: "attempts_are_separate_per_key",
    ReturnsProposedAttempt: "attempt_race_has_one_winner",
    IgnoresAttemptTimeout: "attempt_is_set_by_compare_and_set",
    ClaimsPurgedBeforeRecords: "claim_is_kept_as_long_as_its_record",
    AttemptsNeverPurged: "attempts_have_the_retention_of_claims",
    AttemptsIgnoreRetention: "attempts_have_the_retention_of_claims",
    AttemptsPurgedAboveHorizon: "attempts_have_the_retention_of_claims",
    KeyPurgeIgnoresLimit: "key_purge_is_limited_and_oldest_first",
    CompletesUnknownBranches: "completion_record_of_unknown_branch_is_ignored",
    AlwaysReportsCreated: "racing_proposals_agree",
    OperatorDecisionOverwritten: "operator_decision_is_written_once",
    ReturnsProposedOperatorDecision: "operator_decision_race_has_one_winner",
    OneOperatorDecisionForAll: "operator_decision_is_written_once",
    OperatorDecisionsUnsorted: "operator_decision_is_written_once",
    OperatorDecisionAcknowledges: "operator_decisions_and_incidents_are_independent",
    AcknowledgeDeletesOperatorDecision: "operator_decisions_and_incidents_are_independent",
    OperatorDecisionsPurged: "operator_decisions_and_incidents_are_independent",
}
LOG_BUGS: dict[type[MemoryLog], str] = {
    HorizonComparedOutsideTheWrite: "horizon_check_is_atomic_with_write",
    AttemptComparedOutsideTheWrite: "attempt_race_has_one_winner",
    LocksComparedOutsideTheWrite: "lock_check_is_atomic_with_write",
    StaleReads: "reads_are_linearizable",
}
