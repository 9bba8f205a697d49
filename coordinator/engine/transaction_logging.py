"""`logging` output for one transaction: always for problems, and for every step at DEBUG level.

The caller is the transaction's *driver*, which performs the actions of its state machine.

A `TransactionLogger` is created when there is a problem to log. A `DebugTransactionLogger` wraps
the state machine, and is created only if the logger `syncpoint.driver` is at DEBUG, so it costs
nothing otherwise. `runtime/log_events.toml` lists the events and their fields.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from ..errors import OutcomeUnknown
from ..events import (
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
    NotRecorded,
    Prepare,
    ProposalRejected,
    Published,
    RecordAnswer,
    Resolved,
    ResourceDecided,
    Rollback,
    Voted,
)
from ..model import Branch, BranchId, BranchOutcome, Claim, Decision, Outcome, Phase, Verdict, Vote
from ..protocol import TransactionStateMachine
from ..runtime.log_setup import (
    branch_fields,
    describe_error_type,
    format_traceback_locations,
    log_transaction,
    retry_level,
)
from ..sanitize import get_error_message

logger = logging.getLogger("syncpoint.driver")

DEBUG = logging.DEBUG

_ABORTABLE_PHASES = (Phase.ACTIVE, Phase.PREPARING, Phase.COMMIT_PROPOSED, Phase.IN_DOUBT)
LOG_TARGET = "the log"


class TransactionLogger:
    """Logs the problems of one transaction, with its id and `get_names()` on every record."""

    def __init__(
        self, core: TransactionStateMachine, get_names: Callable[[], dict[str, Any]] = dict
    ) -> None:
        self._core = core
        self._get_names = get_names

    def log(self, level: int, event_name: str, message: str, **fields: Any) -> None:
        """Call `log_transaction` for this transaction."""
        if logger.isEnabledFor(level):
            fields = self._get_names() | fields
            log_transaction(logger, level, self._core.id, event_name, message, **fields)

    def abort_requested(self, level: int, reason: str) -> None:
        """Log an abort request unless it is too late. Call before posting the event."""
        if self._core.phase in _ABORTABLE_PHASES:
            self.log(level, "abort-requested", "abort requested: {reason}", reason=reason)

    def prepare_failed(self, branch: Branch, error: Exception) -> None:
        """Log a failed prepare. The error's text is omitted, because it may quote user data."""
        message = "{participant} did not answer prepare: {error}"
        kind = describe_error_type(error)
        fields = {
            **branch_fields(branch),
            "error": kind,
            "place": format_traceback_locations(error),
        }
        self.log(logging.WARNING, "no-answer", message, **fields)

    def fast_path_failed(self, branch: Branch, error: Exception) -> None:
        """Log a participant's bug on the fast path. The driver falls back to the regular path."""
        kind = describe_error_type(error)
        location = format_traceback_locations(error)
        message = "{participant} raised on the fast path: {error} at {place}"
        fields = {**branch_fields(branch), "error": kind, "place": location}
        self.log(logging.WARNING, "not-at-once", message, **fields)

    def attempt_failed(self, target: str, attempt: int, error: Exception) -> None:
        """Log a failed request to a participant or the log, which will be retried."""
        level = retry_level(attempt)
        message = "{asked} did not answer, attempt {attempt}: {error}"
        fields = {"asked": target, "attempt": attempt, "error": get_error_message(error)}
        self.log(level, "retry", message, **fields)

    def heuristic(self, branch: Branch, ending: BranchOutcome) -> None:
        message = "{participant} ended with a {ending}: {evidence}"
        fields = {**branch_fields(branch), "ending": ending.kind, "evidence": ending.evidence}
        self.log(logging.ERROR, "heuristic", message, **fields)

    def fatal_error(self, error: BaseException) -> None:
        """Log a bug that stopped the driver. Its text may quote a vote, so it is omitted."""
        message = "cannot continue, recovery will finish it: {error} at {place}"
        kind = describe_error_type(error)
        location = format_traceback_locations(error)
        self.log(logging.CRITICAL, "broken", message, error=kind, place=location)

    def caller_result(self, error: BaseException | None) -> None:
        """Log what the caller receives: `error`, or the result if `error` is None."""
        if isinstance(error, OutcomeUnknown):
            self._log_caller_result(logging.WARNING, error)

    def _log_caller_result(self, level: int, error: BaseException | None) -> None:
        outcome = self._core.outcome or Outcome.UNKNOWN
        phase = self._core.phase
        kind = "the result" if error is None else describe_error_type(error)
        message = "the caller gets {received}; outcome: {outcome}, phase: {phase}"
        fields = {"outcome": outcome, "phase": phase, "error": kind if error else None}
        self.log(level, "told", message, received=kind, **fields)


class DebugTransactionLogger(TransactionLogger):
    """Logs every event and action of one transaction's state machine."""

    def __init__(
        self,
        core: TransactionStateMachine,
        seconds: float,
        claims: tuple[Claim, ...],
        get_names: Callable[[], dict[str, Any]] = dict,
    ) -> None:
        super().__init__(core, get_names)
        self.wrote_decision = False
        """True if a proposal of this driver created the record."""
        self._branches: dict[BranchId, Branch] = {}
        self._add_branches(*core.branches)
        self._proposed: list[Decision] = []
        self._log_failed = False
        if core.phase is Phase.ACTIVE:
            key = claims[0].key if claims else None
            if name := get_names().get("function"):
                message = "started with a timeout of {seconds:.3g} s as {function}"
                self.log(DEBUG, "begun", message, seconds=seconds, key=key, function=name)
            else:
                message = "started with a timeout of {seconds:.3g} s"
                self.log(DEBUG, "begun", message, seconds=seconds, key=key)

    def step(self, event: Event) -> list[Action]:
        """Call the state machine's `step`, and log the event and the resulting actions."""
        before = self._core.phase
        actions = self._core.step(event)
        self._log_event(event)
        if self._core.phase is Phase.ENDED and before is not Phase.ENDED:
            outcome = self._core.outcome
            self.log(DEBUG, "ended", "every branch has ended: {outcome}", outcome=outcome)
        for action in actions:
            self._log_action(action)
        return actions

    def attempt_failed(self, target: str, attempt: int, error: Exception) -> None:
        self._log_failed = self._log_failed or target == LOG_TARGET
        super().attempt_failed(target, attempt, error)

    def caller_result(self, error: BaseException | None) -> None:
        self._log_caller_result(
            logging.WARNING if isinstance(error, OutcomeUnknown) else DEBUG, error
        )

    def _log_event(self, event: Event) -> None:
        match event:
            case Enlisted(branch=branch):
                self._add_branches(branch)
                message = "{participant} is enlisted as branch {branch}"
                self.log(DEBUG, "enlisted", message, **branch_fields(branch))
            case Published():
                self.log(DEBUG, "published", "its id is known outside: a commit will be recorded")
            case CommitRequested():
                self.log(DEBUG, "commit-requested", "commit requested")
            case Voted(branch=branch_id, vote=vote):
                self._log_vote(branch_id, vote)
            case Decided(decision=decision):
                self._add_branches(*decision.named)
                self._log_decision(decision)
            case ProposalRejected():
                message = "the log has forgotten transactions of that age, and records nothing"
                self.log(DEBUG, "refused", message)
            case ClaimConflict(claim=claim, holder=holder):
                message = "not recorded: {space} {key!r} is held by {held_by}"
                fields = {"key": claim.key, "holder": holder}
                self.log(
                    DEBUG,
                    "claim-held",
                    message,
                    space=claim.space,
                    held_by=holder or "a transaction that is no longer running here",
                    **fields,
                )
            case NotRecorded(reason=reason):
                self.log(
                    DEBUG, "not-recorded", "the commit is not recorded: {reason}", reason=reason
                )
            case ResourceDecided(verdict=verdict):
                message = "the resource's own outcome is the decision: {verdict}"
                self.log(DEBUG, "answered", message, verdict=verdict)
            case Resolved(verdict=verdict):
                message = "the log has recorded that outcome: {verdict}"
                self.log(DEBUG, "resolved", message, verdict=verdict)
            case Finished(branch=branch_id, ending=ending):
                fields = {**self._get_branch_fields(branch_id), "ending": ending.kind}
                message = "{participant} has ended its branch: {ending}"
                self.log(DEBUG, "finished", message, **fields)

    def _log_vote(self, branch_id: BranchId, vote: Vote) -> None:
        fields = {
            **self._get_branch_fields(branch_id),
            "vote": vote.kind,
            "retryable": vote.retryable,
        }
        if vote.retryable:
            message = "{participant} votes {vote}, and running it again may help"
            self.log(DEBUG, "voted", message, **fields)
        else:
            self.log(DEBUG, "voted", "{participant} votes {vote}", **fields)

    def _log_decision(self, decision: Decision) -> None:
        ours: bool | None
        ours = True
        author = "by us"
        if not self.wrote_decision and (
            decision.verdict is Verdict.ABORT or decision not in self._proposed
        ):
            # An earlier proposal of ours may have been recorded although its response was lost. A
            # commit's branches identify its proposer, but all aborts look the same.
            may_be_ours = decision.verdict is Verdict.ABORT and self._log_failed
            ours, author = (None, "by us or another") if may_be_ours else (False, "by another")
        message = "the decision in the log is {verdict}, recorded {author}"
        fields = {"verdict": decision.verdict, "ours": ours}
        self.log(DEBUG, "decided", message, author=author, **fields)

    def _log_action(self, action: Action) -> None:
        match action:
            case Decide(decision=decision):
                self._proposed.append(decision)
                message = "{verdict} is proposed to the log"
                fields = {"verdict": decision.verdict}
                self.log(DEBUG, "proposed", message, **fields)
            case RecordAnswer(verdict=verdict):
                message = "recording the outcome {verdict}"
                self.log(DEBUG, "recording-answer", message, verdict=verdict)
            case Prepare(branch=branch):
                self._log_request(branch, "prepare")
            case CommitOnePhase(branch=branch):
                self._log_request(branch, "commit in one phase")
            case AskLastResource(branch=branch, commit=commit):
                self._log_request(branch, "commit and decide" if commit else "end and decide")
            case CommitWithDecision(branch=branch, decision=decision):
                self._proposed.append(decision)
                self.wrote_decision = True
                self._log_request(branch, "commit with the decision")
            case Commit(branch=branch):
                self._log_request(branch, "commit")
            case Rollback(branch=branch):
                self._log_request(branch, "roll back")

    def _log_request(self, branch: Branch, request: str) -> None:
        message = "{participant} is asked to {verb}"
        self.log(DEBUG, "asked", message, verb=request, **branch_fields(branch))

    def _add_branches(self, *branches: Branch) -> None:
        """Remember enlisted or decided branches, since events refer to them only by id."""
        self._branches.update((branch.id, branch) for branch in branches)

    def _get_branch_fields(self, branch_id: BranchId) -> dict[str, str]:
        branch = self._branches.get(branch_id)
        return (
            {"participant": "?", "branch": branch_id} if branch is None else branch_fields(branch)
        )
