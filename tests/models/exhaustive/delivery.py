"""The effects of requests on servers, and how senders handle responses and timeouts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from syncpoint.coordinator.events import (
    AbortRequested,
    AskLastResource,
    ClaimConflict,
    Commit,
    CommitOnePhase,
    CommitWithDecision,
    Decide,
    Decided,
    Enlisted,
    Event,
    Finished,
    NotRecorded,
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
    KeyState,
    LockNotHeld,
    Proposal,
    Recorded,
)
from syncpoint.coordinator.model import ABORT, Branch, TransactionId, Verdict, Vote, VoteKind
from syncpoint.coordinator.protocol import Phase
from tests.models.exhaustive.bounds import IDS, KEY
from tests.models.exhaustive.state import (
    ABORTED,
    ABSENT,
    COMMITTED,
    CUT,
    DONE,
    NO_SENDER,
    PREPARED,
    QUARANTINED,
    READING,
    REPORTED_COMMITTED,
    WORKING,
    YES,
    Became,
    Draft,
    Message,
    Name,
    ReadKey,
    Serve,
    Settle,
    Slow,
    State,
)
from tests.models.exhaustive.world import World
from tests.models.simulation.checkers import Violation

READY = Vote(VoteKind.READY, b"nothing prepared")
READ = Vote(VoteKind.READ_ONLY)
NO = Vote(VoteKind.ABORTED, reason="a constraint failed")
SILENT = Vote(VoteKind.ABORTED, reason="did not answer prepare", retryable=True)
COMMIT_RESPONSE, ABORT_RESPONSE = (
    ResourceDecided(Verdict.COMMIT),
    ResourceDecided(Verdict.ABORT, "no", True),
)
UNENDED = (WORKING, CUT)
_HERE = ("local", "one phase", "carrier")


ON_SESSION = (Prepare, CommitWithDecision, CommitOnePhase)
"""Requests sent on a dedicated session, which are never resent or duplicated."""

ONCE = (*ON_SESSION, Became, Settle, Name, ReadKey, Slow)

Served = Iterator[tuple[Draft, Any]]
"""A request's effect on the server, and the response."""


_SERVE = {
    Prepare: "prepare",
    Commit: "commit",
    Rollback: "roll_back",
    Decide: "decide",
    CommitWithDecision: "carry",
    RecordAnswer: "record_answer",
    AskLastResource: "ask",
    CommitOnePhase: "commit_one_phase",
    Became: "what_became",
    CompletionRecord: "mark",
    ReportHeuristic: "report",
    Serve: "serve",
    Settle: "settle",
    Name: "name",
    ReadKey: "read_key",
}


class Deliveries(World):
    """The part of the world that serves requests and delivers responses."""

    def arrives(self, state: State, number: int) -> Iterator[tuple[bool, Draft]]:
        """Yield every possible effect of a request, with True where the response is lost.

        Yields nothing while the server cannot respond; the request is then resent.
        """
        mail = self.mails[number]
        draft = Draft(state)
        draft.mail.remove(number)
        if isinstance(mail.what, Slow):
            self.handle_response(draft, mail._replace(what=mail.what.request), mail.what.answer)
            yield False, draft
            return
        for served, response in getattr(self, _SERVE[type(mail.what)])(draft, mail):
            if mail.sender == NO_SENDER or response is None:
                yield False, served
                continue
            if self.bounds.slow_answers:
                self.send(served, mail._replace(what=Slow(mail.what, response)))
                yield False, served
                continue
            if state.faults:
                response_lost = served.twin()
                response_lost.faults -= 1
                self.miss(response_lost, mail)
                yield True, response_lost
            self.handle_response(served, mail, response)
            yield False, served

    # Requests. Each takes effect in one step.

    def branch_index(self, draft: Draft, branch: Branch) -> int:
        """Return the index of the branch with that name."""
        return self.index_by_id[branch.id]

    def prepare(self, draft: Draft, mail: Message) -> Served:
        index = self.branch_index(draft, mail.what.branch)
        branch = mail.what.branch.id
        state = draft.branches[index]
        if self.specs[index].kind == "last resource" and state == WORKING:
            yield draft, Voted(branch, YES)
            return
        if state not in UNENDED:
            yield draft, Voted(branch, NO)
            return
        if state == WORKING:
            refusing = draft.twin()
            self.end(refusing, index, ABORTED)
            yield refusing, Voted(branch, NO)
            if self.bounds.reads:
                reading = draft.twin()
                reading.branches[index] = READING
                yield reading, Voted(branch, READ)
            if mail.what.carries:
                yield draft.twin(), Voted(branch, READY)
        if self.specs[index].can_prepare:
            draft.branches[index] = PREPARED
            yield draft, Voted(branch, YES)
        elif state == CUT:
            self.end(draft, index, ABORTED)
            yield draft, Voted(branch, NO)

    def commit(self, draft: Draft, mail: Message) -> Served:
        index = self.branch_index(draft, mail.what.branch)
        state = draft.branches[index]
        if state == READING:
            self.leave(draft, index, commits=True)
        elif state in (PREPARED, QUARANTINED):
            self.end(draft, index, COMMITTED)
        elif state == COMMITTED and not mail.what.branch.token:
            raise Violation("person", "a stranger cannot tell what became of a branch: no token")
        elif state == ABORTED:
            raise Violation("I1", f"{self.specs[index].name} was to commit, but it has aborted")
        elif state in UNENDED:
            self.check_commit(draft, index)
            return
        yield draft, Finished(mail.what.branch.id)

    def roll_back(self, draft: Draft, mail: Message) -> Served:
        index = self.branch_index(draft, mail.what.branch)
        if mail.what.branch.xid.log != self.branches[index].xid.log:
            raise Violation("I8", f"{self.specs[index].name} of another log is rolled back")
        if mail.sender != NO_SENDER and self.is_own(mail.sender, index):
            self._cancel_prepare(draft, mail, index)
            if draft.branches[index] == CUT and not self.unknown_is_done():
                # The name is unknown while its PREPARE may still arrive: its xid8 is in progress.
                draft.mail.append(self.mail_number(mail))
                yield draft, None
                return
            if draft.branches[index] == WORKING:
                self.end(draft, index, ABORTED)
        if draft.branches[index] == READING:
            self.leave(draft, index, commits=False)
        elif draft.branches[index] in (PREPARED, QUARANTINED) or self._is_open_last(draft, index):
            self.end(draft, index, ABORTED)
        yield draft, Finished(mail.what.branch.id)

    def unknown_is_done(self) -> bool:
        return False

    def _is_open_last(self, draft: Draft, index: int) -> bool:
        return draft.branches[index] == WORKING and self.specs[index].kind == "last resource"

    def is_own(self, sender: int, index: int) -> bool:
        """Return True if the sender owns the session on which the branch works."""
        if sender >= self.originals or self.specs[index].kind not in _HERE:
            return False
        return self.bounds.drives[sender] == self.specs[index].transaction

    def _cancel_prepare(self, draft: Draft, rollback: Message, index: int) -> None:
        """Abandon the PREPARE. Anything still in flight is on a disconnected session."""
        for number in draft.mail:
            mail = self.mails[number]
            what = mail.what.request if isinstance(mail.what, Slow) else mail.what
            same = mail.sender == rollback.sender and isinstance(what, Prepare | CommitWithDecision)
            if not same or what.branch.id != rollback.what.branch.id:
                continue
            draft.mail.remove(number)
            if what is mail.what:
                self.send(draft, mail._replace(sender=NO_SENDER))
                draft.branches[index] = CUT
            return

    def decide(self, draft: Draft, mail: Message) -> Served:
        action: Decide = mail.what
        proposal = Proposal(
            IDS[mail.transaction],
            action.decision,
            action.claims,
            action.attachment,
            action.sagas,
            action.locks,
        )
        response = self.change_log(draft, mail, lambda log: log.propose(proposal))
        yield draft, self.result_to_event(response)

    def carry(self, draft: Draft, mail: Message) -> Served:
        """The branch commits with the record in one transaction, or neither does."""
        action: CommitWithDecision = mail.what
        index, branch = self.branch_index(draft, action.branch), action.branch.id
        if draft.branches[index] in UNENDED:
            yield draft.twin(), NotRecorded(NO.reason, False, branch)
            refusing = draft.twin()
            self.end(refusing, index, ABORTED)
            yield refusing, NotRecorded(NO.reason, False)
            proposal = Proposal(
                IDS[mail.transaction],
                action.decision,
                action.claims,
                action.attachment,
                action.sagas,
                ended=branch,
            )
            draft.branches[index] = COMMITTED
            response = self.change_log(draft, mail, lambda log: log.propose(proposal))
            if isinstance(response, Recorded) and response.created:
                self.end(draft, index, COMMITTED)
                yield draft, Decided(action.decision, frozenset((branch,)))
                return
            draft.branches[index] = WORKING
            self.end(draft, index, ABORTED)
            if isinstance(response, ClaimHeld):
                yield draft, ClaimConflict(response.claim, response.holder)
                return
        yield draft, NotRecorded(NO.reason, False)

    def result_to_event(self, response: Any) -> Event:
        """Convert the log's result for a proposal to an event for the state machine."""
        if isinstance(response, BelowHorizon):
            return ProposalRejected()
        if isinstance(response, ClaimHeld):
            return ClaimConflict(response.claim, response.holder)
        if isinstance(response, LockNotHeld):
            return ClaimConflict(response.claim)
        assert isinstance(response, Recorded)
        return Decided(response.record.decision, response.record.ended, response.record.answer)

    def record_answer(self, draft: Draft, mail: Message) -> Served:
        transaction, verdict = IDS[mail.transaction], mail.what.verdict
        recorded = self.change_log(draft, mail, lambda log: log.record_answer(transaction, verdict))
        yield draft, ProposalRejected() if recorded is None else Resolved(recorded)

    def ask(self, draft: Draft, mail: Message) -> Served:
        index = self.branch_index(draft, mail.what.branch)
        if draft.branches[index] == WORKING:
            self.end(draft, index, COMMITTED if mail.what.commit else ABORTED)
        yield draft, COMMIT_RESPONSE if draft.branches[index] == COMMITTED else ABORT_RESPONSE

    def commit_one_phase(self, draft: Draft, mail: Message) -> Served:
        index = self.branch_index(draft, mail.what.branch)
        if draft.branches[index] in UNENDED:
            refusing = draft.twin()
            self.end(refusing, index, ABORTED)
            yield refusing, ABORT_RESPONSE
            self.end(draft, index, COMMITTED, alone=True)
        yield draft, COMMIT_RESPONSE if draft.branches[index] == COMMITTED else ABORT_RESPONSE

    def what_became(self, draft: Draft, mail: Message) -> Served:
        index = self.branch_index(draft, mail.what.action.branch)
        if draft.branches[index] not in UNENDED:
            yield draft, COMMIT_RESPONSE if draft.branches[index] == COMMITTED else ABORT_RESPONSE

    def mark(self, draft: Draft, mail: Message) -> Served:
        self.change_log(draft, mail.what, lambda log: log.finish([mail.what]))
        yield draft, None

    def report(self, draft: Draft, mail: Message) -> Served:
        raise Violation("person", f"{mail.what} is shown to a person, but nobody meddled")

    # Called services, and callers under a key.

    def serve(self, draft: Draft, mail: Message) -> Served:
        """Create and prepare a new branch, as a service does for every request that it receives."""
        index = next((n for n, s in enumerate(draft.branches) if s == ABSENT), None)
        if index is None:  # a duplicate request beyond the number of branches in the search
            if mail.sender != NO_SENDER:
                self.rest(draft, mail.sender)
            yield draft, None
            return
        draft.branches[index] = PREPARED
        yield draft, Voted(self.branches[index].id, YES)

    def settle(self, draft: Draft, mail: Message) -> Served:
        proposal = Proposal(mail.what.former, ABORT)
        yield draft, self.change_log(draft, mail.what, lambda log: log.propose(proposal))

    def name(self, draft: Draft, mail: Message) -> Served:
        own, former = self.attempt(mail.transaction), mail.what.former
        yield (
            draft,
            self.change_log(draft, mail.what, lambda log: log.name_attempt(KEY, own, former)),
        )

    def read_key(self, draft: Draft, mail: Message) -> Served:
        yield draft, self.change_log(draft, mail.what, lambda log: log.read_key(KEY))

    # Responses.

    def handle_response(self, draft: Draft, mail: Message, response: Any) -> None:
        """Deliver a response to the sender of the request."""
        if mail.sender >= self.originals:
            self.handle_sweep_response(draft, mail.sender - self.originals, response)
        elif isinstance(mail.what, Serve):
            self.enlist_remote(draft, mail, response)
        elif isinstance(mail.what, Settle | Name | ReadKey):
            self.handle_caller_response(draft, mail, response)
        else:
            self.feed(draft, mail.sender, response)

    def handle_sweep_response(self, draft: Draft, sweeper: int, event: Event) -> None:
        raise NotImplementedError

    def enlist_remote(self, draft: Draft, mail: Message, response: Voted) -> None:
        """Enlist exactly one response per request, and none for an abandoned request."""
        core = draft.originals[mail.sender]
        active = core >= 0 and self.cores.cores[core].phase is Phase.ACTIVE
        if active and draft.enlisted_branch < 0 and mail.what.request == draft.requests:
            draft.enlisted_branch = self.index_by_id[response.branch]
            self.feed(
                draft, mail.sender, Enlisted(self.branches[draft.enlisted_branch], response.vote)
            )
        elif core >= 0:
            self.rest(draft, mail.sender)

    def handle_caller_response(self, draft: Draft, mail: Message, response: Any) -> None:
        """Handle the log's response to a second caller under the same key."""
        former = mail.what.former
        if isinstance(mail.what, Name):
            self._named(draft, mail, response)
        elif isinstance(response, BelowHorizon):
            self.refused_caller(draft, mail)
        elif isinstance(response, KeyState) and response.holder is not None:
            self._key_has_committed(draft, mail, response.holder)
        elif (
            isinstance(response, Recorded) and response.record.decision.verdict is not Verdict.ABORT
        ):
            self._key_has_committed(draft, mail, response.record.transaction)
        else:
            self.send(draft, mail._replace(what=Name(former)))

    def refused_caller(self, draft: Draft, mail: Message) -> None:
        self.send(draft, mail._replace(what=ReadKey(mail.what.former)))

    def _named(self, draft: Draft, mail: Message, response: KeyState) -> None:
        if response.holder is not None or response.attempt != self.attempt(mail.transaction):
            draft.originals[mail.sender] = DONE
            return
        status = self.logs.views[draft.log].statuses[0]
        if status not in ("abort", "forgotten") or COMMITTED in self.writers(draft, 0):
            raise Violation("keys", "the next attempt begins while the former may still commit")
        draft.originals[mail.sender] = self.new_core(mail.transaction)
        for number, spec in enumerate(self.specs):
            if spec.transaction == mail.transaction:
                draft.branches[number] = WORKING

    def _key_has_committed(self, draft: Draft, mail: Message, holder: TransactionId) -> None:
        draft.originals[mail.sender] = DONE
        self.report_outcome(draft, IDS.index(holder), REPORTED_COMMITTED)

    # Timeouts.

    def lost(self, state: State, number: int) -> Draft | None:
        """Lose a request. Return None if that only amounts to a delay."""
        mail = self.mails[number]
        original = 0 <= mail.sender < self.originals
        if original and not isinstance(mail.what, (*ON_SESSION, CompletionRecord, Serve, Slow)):
            return None  # it is sent again
        draft = Draft(state)
        draft.mail.remove(number)
        if isinstance(mail.what, Slow):
            self.miss(draft, mail._replace(what=mail.what.request))
            return draft
        if original and isinstance(mail.what, ON_SESSION):
            index = self.branch_index(draft, mail.what.branch)
            self.send(draft, mail._replace(sender=NO_SENDER))  # it may still arrive
            if draft.branches[index] == WORKING and self.specs[index].kind != "last resource":
                draft.branches[index] = CUT
        self.miss(draft, mail)
        return draft

    def miss(self, draft: Draft, mail: Message) -> None:
        """Handle a timeout of a request that is no longer in flight."""
        if isinstance(mail.what, CompletionRecord):
            return
        if isinstance(mail.what, Serve):
            self.rest(draft, mail.sender)
        elif mail.sender >= self.originals:
            self.sweep_misses(draft, mail.sender - self.originals)
        elif isinstance(mail.what, Prepare):
            self.feed(draft, mail.sender, Voted(mail.what.branch.id, SILENT))
        elif isinstance(mail.what, CommitWithDecision):
            index = self.branch_index(draft, mail.what.branch)
            if draft.branches[index] == WORKING:  # a session without a response is closed
                draft.branches[index] = CUT
            self.feed(draft, mail.sender, AbortRequested(SILENT.reason, SILENT.retryable))
        elif isinstance(mail.what, CommitOnePhase):
            self.send(draft, mail._replace(what=Became(mail.what)))
        else:
            self.send(draft, mail)

    def sweep_misses(self, draft: Draft, sweeper: int) -> None:
        raise NotImplementedError

    def doubled(self, state: State, number: int) -> Draft | None:
        mail = self.mails[number]
        if isinstance(mail.what, ONCE) or mail.sender == NO_SENDER:
            return None
        draft = Draft(state)
        self.send(draft, mail._replace(sender=NO_SENDER))
        return draft
