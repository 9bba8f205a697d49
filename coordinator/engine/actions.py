"""Perform the state machine's actions on the participants and the log, and return their events.

Failed actions are retried indefinitely with backoff and jitter, except during recovery, which tries
once because the next sweep retries. Nothing here makes protocol decisions.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

from ..errors import ConfigurationError, ProtocolError, TransactionError
from ..events import (
    AbortRequested,
    AskLastResource,
    ClaimConflict,
    Commit,
    CommitOnePhase,
    CommitWithDecision,
    Decide,
    Decided,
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
from ..log.base import (
    BelowHorizon,
    ClaimHeld,
    ColocatedLog,
    Incident,
    LockNotHeld,
    Proposal,
    ProposalResult,
    Recorded,
)
from ..model import (
    ABORTED_FIRST,
    Branch,
    BranchId,
    BranchOutcome,
    Verdict,
    Vote,
    VoteKind,
)
from ..participant import (
    LastResource,
    OnePhase,
    Participant,
)
from ..protocol import TransactionStateMachine
from ..runtime import failpoint
from ..runtime.retry import RetryAbandoned, RetryMode, retry_with_backoff
from ..sanitize import get_error_message
from .described import Described
from .driver_context import DriverContext
from .transaction_logging import LOG_TARGET, DebugTransactionLogger, TransactionLogger

PREPARE_GRACE_SECONDS = 0.25
_T = TypeVar("_T")


class ActionExecutor(Described):
    """Performs the actions of one transaction, on the engine's event loop."""

    debug_logger: DebugTransactionLogger | None = None
    known_decision: Recorded | None = None  # set if the record was already read from the log

    def __init__(
        self, context: DriverContext, core: TransactionStateMachine, retry_policy: RetryMode
    ) -> None:
        self.core = core
        """The transaction's state machine."""
        self.retry_policy = retry_policy
        self.abandoned_reasons: list[str] = []
        """Why actions were given up: retries are disabled, or a commit's outcome is unknowable."""
        self.log_error = ""
        """The log's last error, formatted as a suffix for messages."""
        self.remote_branches: dict[BranchId, Participant] = {}
        """For each branch prepared by a called service, the participant that finishes it."""
        self.context = context
        self._colocated_log: ColocatedLog = context.log  # type: ignore[assignment]
        """The log, for use only if a branch is in `context.logging_resources`."""
        self._preparing: dict[BranchId, asyncio.Future[None] | None] = {}
        """Completes when the branch has voted. None on the fast path until a waiter needs it."""
        self._rolling_back: dict[BranchId, asyncio.Lock] = {}

    @property
    def event_logger(self) -> TransactionLogger:
        return self.debug_logger or TransactionLogger(self.core, self.log_fields)

    async def perform(self, action: Any) -> Event | None:
        """Perform an action and return its event, or None if it has none or was given up."""
        label, perform = ACTION_HANDLERS[type(action)]
        failpoint.reach(f"{label}:before", self)
        try:
            event = await perform(self, action)
        except RetryAbandoned as error:
            self.abandoned_reasons.append(str(error))
            return None
        failpoint.reach(f"{label}:after", self)
        return event

    async def _prepare(self, action: Prepare) -> Event:
        branch = action.branch
        location = self._colocated_log.home if action.carries else None
        try:
            if location is None:
                vote = await self._get_participant(branch).prepare(branch.xid)
            else:
                resource = self.context.logging_resources[branch.participant]
                vote = await resource.prepare_or_stay(branch.xid, location)
        except Exception as error:
            vote = self._vote_for_error(branch, error)
        finally:
            self._preparing.pop(branch.id, None)
        return Voted(branch.id, vote)

    def _vote_for_error(self, branch: Branch, error: Exception) -> Vote:
        """Treat a failed prepare as a no. Rollback or recovery removes whatever was prepared."""
        self.event_logger.prepare_failed(branch, error)
        reason = f"{branch.participant} did not answer prepare: {get_error_message(error)}"
        return Vote(VoteKind.ABORTED, reason=reason, retryable=True)

    async def _decide(self, action: Decide) -> Event:
        return self._event_for_proposal_result(
            self.known_decision or await self._propose_with_retry(action)
        )

    async def _propose_with_retry(
        self, action: Decide, failure: Exception | None = None
    ) -> ProposalResult:
        proposal = self._build_proposal(action)
        return await self._retry(LOG_TARGET, lambda: self.context.log.propose(proposal), failure)

    def _build_proposal(self, action: Decide | CommitWithDecision) -> Proposal:
        extras = action.claims, action.attachment, action.sagas, action.locks
        ended = action.branch.xid.branch if isinstance(action, CommitWithDecision) else None
        description = self.encode_description(is_abort=action.decision.verdict is Verdict.ABORT)
        return Proposal(self.core.id, action.decision, *extras, ended, description)

    def _event_for_proposal_result(self, response: ProposalResult) -> Event:
        if isinstance(response, BelowHorizon):
            return ProposalRejected()
        if isinstance(response, ClaimHeld):
            return ClaimConflict(response.claim, response.holder)
        if isinstance(response, LockNotHeld):
            return ClaimConflict(response.claim)
        if self.debug_logger is not None:
            self.debug_logger.wrote_decision |= response.created
        record = response.record
        return Decided(record.decision, record.ended, record.answer)

    async def _commit_with_decision(self, action: CommitWithDecision) -> Event:
        branch, proposal = action.branch, self._build_proposal(action)
        response: BranchOutcome | Vote | Exception
        try:
            carrier = self.context.logging_resources[branch.participant]
            write = self._colocated_log.build_write(proposal)
            response = await carrier.commit_carrying(branch, write)
        except Exception as error:
            response = error
        finally:
            self._preparing.pop(branch.id, None)
        if isinstance(response, Vote):
            return await self._explain_rejected_commit(action, response)
        return self._event_for_commit_with_decision(action, response)

    def _event_for_commit_with_decision(
        self, action: CommitWithDecision, response: BranchOutcome | Exception
    ) -> Event:
        if isinstance(response, Exception):  # the outcome is unknown, so the log must decide
            vote = self._vote_for_error(action.branch, response)
            return AbortRequested(vote.reason, vote.retryable)
        self._colocated_log.note_colocated_commit(self.core.id)
        return Decided(action.decision, frozenset((action.branch.xid.branch,)))

    async def _explain_rejected_commit(self, action: CommitWithDecision, response: Vote) -> Event:
        try:  # nothing committed; the log may know the real cause
            rejection = await self._colocated_log.explain_rejection(self._build_proposal(action))
        except TransactionError as error:
            return NotRecorded(f"{response.reason}; {error}", response.retryable)
        if isinstance(rejection, ClaimHeld | LockNotHeld):
            return self._event_for_proposal_result(rejection)
        if rejection is not None:
            return NotRecorded(ABORTED_FIRST)
        return NotRecorded(response.reason, response.retryable)

    async def _commit_one_phase(self, action: CommitOnePhase) -> Event:
        participant = self._get_participant(action.branch)
        if not isinstance(participant, OnePhase):
            raise ProtocolError(f"{action.branch.participant} enlisted for one phase but has none")
        try:
            return ResourceDecided(*await participant.commit_one_phase(action.branch))
        except ProtocolError:
            raise
        except TransactionError as error:
            # No event follows, and no other process can release the read-only sessions.
            readers = (branch for branch in self.core.branches if branch.id != action.branch.id)
            rollbacks = (self._get_participant(reader).rollback(reader) for reader in readers)
            await asyncio.gather(*rollbacks, return_exceptions=True)
            raise RetryAbandoned(str(error)) from error

    async def _ask_last_resource(self, action: AskLastResource) -> Event:
        participant = self._get_participant(action.branch)
        if not isinstance(participant, LastResource):
            raise ProtocolError(f"{action.branch.participant} is not a last resource")
        ask = partial(participant.ask, action.branch, commit=action.commit)
        return ResourceDecided(await self._retry(action.branch.participant, ask))

    async def _record_answer(self, action: RecordAnswer) -> Event:
        response = await self._retry(
            LOG_TARGET, lambda: self.context.log.record_answer(self.core.id, action.verdict)
        )
        return self._event_for_recorded_verdict(response)

    def _event_for_recorded_verdict(self, response: Verdict | None) -> Event:
        return ProposalRejected() if response is None else Resolved(response)

    async def _commit(self, action: Commit) -> Event:
        branch = action.branch
        return await self._finish_branch(
            branch, lambda: self._get_participant(branch).commit(branch)
        )

    async def _roll_back(self, action: Rollback) -> Event:
        branch = action.branch
        if branch.id in self._preparing:
            preparing = self._preparing[branch.id] or asyncio.get_running_loop().create_future()
            self._preparing[branch.id] = preparing
            # The vote usually arrives soon, and cancelling a prepare loses the connection.
            _, pending = await asyncio.wait({preparing}, timeout=PREPARE_GRACE_SECONDS)
            if pending:
                preparing.cancel()
                await asyncio.wait({preparing})
        # A late vote triggers a second rollback, which must not overlap with the first.
        async with self._rolling_back.setdefault(branch.id, asyncio.Lock()):
            return await self._finish_branch(
                branch, lambda: self._get_participant(branch).rollback(branch)
            )

    async def _finish_branch(
        self, branch: Branch, end: Callable[[], Awaitable[BranchOutcome]]
    ) -> Event:
        return Finished(branch.id, await self._retry(branch.participant, end))

    async def _report_heuristic(self, action: ReportHeuristic) -> Event | None:
        branch, ending = action.branch, action.ending
        self.context.stats.heuristics[branch.participant, ending.kind] += 1
        self.event_logger.heuristic(branch, ending)
        gid, noticed_ms = str(branch.xid), int(time.time() * 1000)
        incident = Incident(gid, branch.participant, ending.kind, ending.evidence, noticed_ms)
        await self._retry(LOG_TARGET, lambda: self.context.log.report(incident))
        return None

    def _get_participant(self, branch: Branch) -> Participant:
        here = self.context.participants.get(branch.participant)
        participant = self.remote_branches.get(branch.id, here)
        if participant is None:
            raise ConfigurationError(
                f"no participant {branch.participant!r} here: a process that has it must end "
                f"branch {branch.xid}"
            )
        return participant

    async def _retry(
        self, target: str, attempt: Callable[[], Awaitable[_T]], failure: Exception | None = None
    ) -> _T:
        backoff = (self.context.initial_backoff, self.context.max_backoff)
        return await retry_with_backoff(
            target, attempt, self.retry_policy, backoff, self._on_attempt_failed, failure
        )

    def _on_attempt_failed(self, target: str, attempt: int, error: Exception) -> None:
        if target == LOG_TARGET:
            self.log_error = f" ({error})"
        self.event_logger.attempt_failed(target, attempt, error)


_ActionHandler = Callable[[ActionExecutor, Any], Awaitable[Event | None]]
ACTION_HANDLERS: dict[type, tuple[str, _ActionHandler]] = {
    Prepare: ("prepare", ActionExecutor._prepare),
    Decide: ("decide", ActionExecutor._decide),
    CommitWithDecision: ("carry", ActionExecutor._commit_with_decision),
    CommitOnePhase: ("one-phase", ActionExecutor._commit_one_phase),
    AskLastResource: ("ask", ActionExecutor._ask_last_resource),
    RecordAnswer: ("record-answer", ActionExecutor._record_answer),
    Commit: ("commit", ActionExecutor._commit),
    Rollback: ("rollback", ActionExecutor._roll_back),
    ReportHeuristic: ("report", ActionExecutor._report_heuristic),
}
