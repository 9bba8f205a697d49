"""Operator decisions: resolve transactions, quarantined branches and lost branches.

Used by `syncpoint resolve` and the dashboard. A whole transaction can only be proposed for abort,
and an existing decision always wins. A *quarantined* branch is one that recovery has left prepared,
because its decision may have been purged. It is resolved by an operator decision, which is recorded
irrevocably before the branch is touched. A dry run performs the same checks and changes nothing.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.description import AbortCause, AbortReason
from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.engine.recovery.rules import (
    RecoveryCase,
    get_sole_last_resource,
    list_pending,
)
from syncpoint.coordinator.engine.recovery.sweeps import read_record, scan_participants
from syncpoint.coordinator.errors import (
    ConfigurationError,
    LogUnavailable,
    OutcomeUnknown,
    TransactionError,
    one_line,
)
from syncpoint.coordinator.log.base import (
    DecisionRecord,
    Incident,
    Log,
    OperatorDecision,
    Proposal,
    Recorded,
    UndecodableRecord,
)
from syncpoint.coordinator.model import (
    ABORT,
    Branch,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    Phase,
    TransactionId,
    Verdict,
    Xid,
)
from syncpoint.coordinator.participant import OptionalLastResource, Participant
from syncpoint.coordinator.passwords import mask_passwords
from syncpoint.coordinator.runtime.commands import complete_commands, format_command
from syncpoint.coordinator.runtime.log_setup import log_transaction
from syncpoint.coordinator.runtime.scheduling import now_ms, stop_tasks
from syncpoint.coordinator.time_format import format_age

from .collect import strip_unreachable_prefix, take_snapshot
from .detail import parse_id
from .lock_holders import LockHolder, describe_holders, free_locks, free_locks_later
from .next_action import DECLARED_LOST, LOST, forget_command
from .transaction_views import ClusterSnapshot

logger = logging.getLogger("syncpoint.commands")

MAX_REASON_LENGTH = 1_000
"""Reasons are stored indefinitely, and a drain order's reason is in every heartbeat."""


class InvalidReason(ConfigurationError):
    """An operator's reason is invalid. `problem` says why, and `fix` how to correct it."""

    def __init__(self, problem: str, fix: str) -> None:
        super().__init__(f"--reason {problem}: {fix}")
        self.problem = problem
        self.fix = fix


def parse_reason(text: str) -> str:
    """Return a reason as one masked line; raise `InvalidReason` if it is empty or too long."""
    reason = one_line(text)
    if not reason:
        raise InvalidReason("is empty", "say why: the reason is recorded")
    if len(reason) > MAX_REASON_LENGTH:
        raise InvalidReason(
            f"has {len(reason)} characters",
            f"use at most {MAX_REASON_LENGTH}, and link to the rest",
        )
    return mask_passwords(reason)


async def record_decision(
    log: Log, subject: str, verdict: Verdict | None, reason: str, by: str
) -> OperatorDecision:
    """Record an operator's decision, and log it so that it appears next to its effects.

    Args:
        log: The decision log.
        subject: A transaction id or a branch gid.
        verdict: The outcome to apply, or None to acknowledge an incident.
        reason: The operator's reason.
        by: The operator's name.

    Returns:
        The stored decision, which is an earlier one if the subject already had one.
    """
    proposed = OperatorDecision(subject, verdict, reason, by, now_ms())
    recorded = await log.record_operator_decision(proposed)
    if recorded == proposed:
        _log_decision(proposed)
    return recorded


def _log_decision(decision: OperatorDecision) -> None:
    xid = Xid.parse(decision.subject)
    transaction = TransactionId(decision.subject) if xid is None else xid.transaction
    branch = None if xid is None else xid.branch
    fields = {
        "branch": branch,
        "verdict": decision.verdict,
        "by": decision.by,
        "reason": decision.reason,
    }
    message = "operator decision: {action}, by {by}: {reason}"
    log_transaction(
        logger,
        logging.WARNING,
        transaction,
        "word",
        message,
        action=_describe_action(decision),
        **fields,
    )


def format_decision(decision: OperatorDecision) -> str:
    """Format an operator decision with its author, age and reason on one line."""
    ago = format_age(max(now_ms() - decision.given_ms, 0) / 1000)
    return f"{_describe_action(decision)}, by {decision.by} {ago} ago: {one_line(decision.reason)}"


def _describe_action(decision: OperatorDecision) -> str:
    """Describe a decision in a few words, such as "roll back branch 7f3a"."""
    xid = Xid.parse(decision.subject)
    about = "" if xid is None else f" branch {xid.branch}"
    verb = {None: "acknowledge", Verdict.COMMIT: "commit"}.get(decision.verdict, "roll back")
    return f"{verb}{about}"


# Resolve orders.

_BRANCH_ID = re.compile("[0-9a-f]{16}")
_BRANCH_VERDICTS = {"commit": Verdict.COMMIT, "rollback": Verdict.ABORT}


class ResolveOrder(msgspec.Struct, frozen=True):
    """An operator's request to resolve a transaction or one of its branches.

    If `branch` is None, it applies to the whole transaction, which can only be aborted.
    """

    transaction: TransactionId
    verb: str
    branch: BranchId | None
    reason: str
    by: str
    dry_run: bool = False

    @property
    def verdict(self) -> Verdict:
        return _BRANCH_VERDICTS.get(self.verb, Verdict.ABORT)


class Resolution(msgspec.Struct, frozen=True):
    """Result of an order: `summary` is what was or would be done, `left` what remains."""

    summary: str
    branches: list[Branch] = []
    left: str = ""
    outcome: BranchOutcome | None = None
    decision: OperatorDecision | None = None
    holders: list[LockHolder] = []


class ResolveRejected(Exception):
    """The order conflicts with the recorded state. Nothing was done."""


def parse_order(
    transaction: str,
    verb: str,
    branch: str | None,
    reason: str,
    *,
    by: str,
    dry_run: bool = False,
) -> ResolveOrder:
    """Validate an operator's input and build an order, or raise `ConfigurationError`."""
    transaction_id = parse_id(transaction)
    reason = parse_reason(reason)
    if branch is None and verb == LOST:
        raise ConfigurationError(
            complete_commands(
                f"resolve {LOST}: add --branch B, as shown by `syncpoint show {transaction_id}`"
            )
        )
    if branch is None and verb != "abort":
        raise ConfigurationError(
            f"resolve {verb}: a transaction can only be proposed for abort, since a commit needs "
            "the votes of all its branches; to end one quarantined branch, add --branch B"
        )
    if branch is not None and verb not in (*_BRANCH_VERDICTS, LOST):
        raise ConfigurationError(
            f"resolve --branch {branch} {verb}: write commit or rollback, or {LOST} if its "
            "database will not return"
        )
    if branch is not None and not _BRANCH_ID.fullmatch(branch):
        raise ConfigurationError(
            complete_commands(
                f"--branch {branch}: write its sixteen hexadecimal digits, as shown by `syncpoint "
                f"show {transaction_id}`"
            )
        )
    branch_id = None if branch is None else BranchId(branch)
    return ResolveOrder(transaction_id, verb, branch_id, reason, by, dry_run)


async def resolve(
    coordinator: Coordinator,
    order: ResolveOrder,
    snapshot: ClusterSnapshot | None = None,
    *,
    waits_for_locks: bool = True,
) -> Resolution:
    """Carry out an order on an open coordinator.

    Aborts that share a recent `snapshot` take their branches from it, instead of scanning again.
    Without `waits_for_locks`, the locks of a running function are released in the background.

    Raises:
        ResolveRejected: The order conflicts with the recorded state.
        TransactionError: The log or a participant did not respond. The message says whether
            anything was recorded.
    """
    engine = coordinator._require_engine()
    if order.branch is None:
        return await _abort(coordinator, engine, order, snapshot, waits_for_locks)
    if order.verb == LOST:
        return await _declare_lost(coordinator, engine.log, order)
    return await _resolve_branch(coordinator, engine, order)


async def _read_record(log: Log, transaction: TransactionId) -> DecisionRecord | None:
    record = await read_record(log, transaction)
    if isinstance(record, UndecodableRecord):
        raise ResolveRejected(
            f"the record of {transaction} cannot be read: {record.reason}; run a version of "
            "syncpoint that can, or restore the log from its backup"
        )
    return record


# A whole transaction.


async def _abort(
    coordinator: Coordinator,
    engine: TransactionEngine,
    order: ResolveOrder,
    snapshot: ClusterSnapshot | None,
    waits_for_locks: bool,
) -> Resolution:
    async def find_branches() -> tuple[list[Branch], Mapping[str, str]]:
        if snapshot is not None:
            return list(snapshot.held.get(order.transaction, ())), snapshot.unreachable
        scans, unreachable = await scan_participants(engine)
        held = [
            x for scan in scans.values() for x in scan if x.xid.transaction == order.transaction
        ]
        return held, {**coordinator.unreachable, **unreachable}

    record = await _read_record(engine.log, order.transaction)
    decision = None
    if record is None:
        await _check_above_horizon(engine.log, order.transaction)
        if not order.dry_run:
            description = await _describe_abort(engine, order, (await find_branches())[0])
            proposal = Proposal(order.transaction, ABORT, description=description)
            decision = await record_decision(
                engine.log, order.transaction, Verdict.ABORT, order.reason, order.by
            )
            record = await _propose_abort(engine.log, proposal)
    if record is not None:
        # The log keeps the first decision, which may be the owner's commit.
        _ensure_aborted(record)
    is_running = snapshot is not None and order.transaction in snapshot.in_flight
    freeing = None
    if waits_for_locks and not order.dry_run:  # not delayed by a participant that hangs
        freeing = asyncio.create_task(free_locks(engine, order.transaction))
    elif is_running and not order.dry_run:
        engine.run_until_closed(free_locks_later(engine, order.transaction))
    try:
        held, unreachable = await find_branches()
        pending = "" if order.dry_run else await _roll_back(engine, order.transaction, held)
        holders: list[LockHolder] = []
        try:
            holders = await freeing if freeing else []
        except LogUnavailable as error:
            pending = pending or f"it is unknown whether its locks are free: {one_line(error)}"
    finally:
        await stop_tasks([freeing] if freeing else [])
    for name, cause in sorted(unreachable.items()):
        pending = pending or (
            f"{_describe_unreachable(name, cause)}; its branches of {order.transaction} "
            f"are rolled back by the sweep of a service, or by `{format_command('recover')}`"
        )
    names = ", ".join(sorted(branch.participant for branch in held))
    abort = "would be proposed" if record is None else "is recorded"
    done = "to be rolled back" if order.dry_run or pending else "rolled back"
    ended = f"{done} in {names}" if names else "nothing of it is prepared"
    if holders:
        pending = "; ".join(filter(None, (describe_holders(holders), pending)))
    elif is_running and freeing is None:
        ended += f"; its locks {'would be' if order.dry_run else 'are being'} released"
    summary = f"transaction {order.transaction}: abort {abort}; {ended}"
    return Resolution(summary, held, pending, decision=decision, holders=holders)


async def _check_above_horizon(log: Log, transaction: TransactionId) -> None:
    if transaction < (await log.read(transaction)).horizon:
        raise ResolveRejected(
            complete_commands(
                f"the log has purged transactions as old as {transaction}, so its outcome cannot "
                "be decided any more: compare the databases, then resolve each branch that "
                f"`syncpoint show {transaction}` lists with --branch B commit, or --branch B "
                "rollback"
            )
        )


async def _describe_abort(
    engine: TransactionEngine, order: ResolveOrder, held: list[Branch]
) -> bytes:
    """Return the description for the abort's record, which outlasts branches and heartbeats."""
    engine.names.observe(await engine.members.peek())  # a frozen owner must not delay the abort
    xids = [branch.xid for branch in held]
    reason = AbortReason(AbortCause.OPERATOR, message=f"{order.by}: {order.reason}")
    return await engine.names.describe_abort(order.transaction, reason, xids)


async def _propose_abort(log: Log, proposal: Proposal) -> DecisionRecord:
    transaction = proposal.transaction
    result = await log.propose(proposal)
    if isinstance(result, Recorded):
        return result.record
    await _check_above_horizon(log, transaction)
    raise TransactionError(f"the log returned {result} for an abort of {transaction}")


def _ensure_aborted(record: DecisionRecord) -> None:
    if record.unresolved:
        last = record.decision.last_resource
        raise ResolveRejected(
            complete_commands(
                f"the decision on {record.transaction} is delegated to its last resource, "
                f"{last and last.participant}, which has not answered yet: the sweep asks it, or "
                "`syncpoint recover`"
            )
        )
    if (record.answer or record.decision.verdict) is Verdict.COMMIT:
        raise ResolveRejected(
            complete_commands(
                f"{record.transaction} is committed, which cannot be undone: the sweep of a "
                "service commits it everywhere, or `syncpoint recover` does it now"
            )
        )


async def _roll_back(
    engine: TransactionEngine, transaction: TransactionId, held: list[Branch]
) -> str:
    """Roll back branches through recovery; return what remains, or an empty string."""
    if not held:
        return ""
    # This process's sweep may already be recovering it.
    driver = engine.drivers.get(transaction)
    if driver is None:
        driver = await engine.recover(RecoveryCase(transaction, tuple(held), None))
    else:
        await driver.wait_done(engine.settings.max_timeout)
    if driver.core.phase is Phase.ENDED:
        return ""
    cause = (
        "; ".join(driver.abandoned_reasons)
        or driver.fatal_error
        or f"left while {driver.core.phase}"
    )
    return f"{cause}; the sweep of a service tries again, or `{format_command('recover')}`"


# One quarantined branch.


async def _resolve_branch(
    coordinator: Coordinator, engine: TransactionEngine, order: ResolveOrder
) -> Resolution:
    record = await _read_record(engine.log, order.transaction)
    last = None if record is None else get_sole_last_resource(record)
    if last is not None and last.id == order.branch:
        resource = _get_participant(coordinator, last.participant)
        if isinstance(resource, OptionalLastResource) and await engine.locator.drop_foreign([last]):
            return await _record_lost_outcome(engine.log, resource, last, order)
    incident = await _find_quarantined(engine.log, order)
    xid = Xid.parse(incident.gid)
    assert xid is not None
    if record is not None:
        _check_against_record(record, order)
    # A decision is final, so it is recorded only for a branch that is reachable and prepared.
    participant = _get_participant(coordinator, incident.participant)
    await _ensure_prepared(engine, xid, participant.name)
    conflicts = await _check_earlier_decisions(engine.log, incident.gid, order)
    label = f"branch {xid.branch} of {participant.name}"
    branch = Branch(xid, participant.name)
    if order.dry_run:
        return Resolution(f"{label} would be resolved by {order.verb}{conflicts}", [branch])
    decision = await record_decision(
        engine.log, incident.gid, order.verdict, order.reason, order.by
    )
    # Another operator may have decided since the check above; the log returns the first decision.
    _check_against_decision(decision, order)
    outcome = await _complete_branch(participant, branch, order)
    # Deleted last: after a failure, a repeated order finds the branch by its incident.
    await engine.log.acknowledge(incident.gid)
    how = f"resolved by {order.verb}, as {decision.by} ordered"
    if outcome.kind is not BranchOutcomeKind.FINISHED:
        how = f"{order.verb} was ordered by {decision.by}, and it ended otherwise: {outcome.kind}"
    evidence = f" ({outcome.evidence})" if outcome.evidence else ""
    return Resolution(f"{label}: {how}{evidence}{conflicts}", [branch], "", outcome, decision)


async def _record_lost_outcome(
    log: Log, resource: OptionalLastResource, branch: Branch, order: ResolveOrder
) -> Resolution:
    """Record how a last resource ended, if only an operator can tell. No data changes."""
    label = f"branch {branch.id} of {branch.participant}"
    with suppress(OutcomeUnknown):
        verdict = await resource._ask_as_last_resource(branch, commit=True)
        raise ResolveRejected(
            complete_commands(
                f"the database reports {verdict} for {label}: the sweep records that, or "
                "`syncpoint recover`"
            )
        )
    await _check_earlier_decisions(log, str(branch.xid), order)
    if order.dry_run:
        return Resolution(f"{label} would be recorded as ended by {order.verb}", [branch])
    decision = await record_decision(log, str(branch.xid), order.verdict, order.reason, order.by)
    _check_against_decision(decision, order)
    if await log.record_answer(order.transaction, order.verdict) is not order.verdict:
        raise ResolveRejected(f"another outcome of {label} was recorded first")
    return Resolution(f"{label} is recorded as ended by {order.verb}", [branch], decision=decision)


async def _check_earlier_decisions(log: Log, gid: str, order: ResolveOrder) -> str:
    """Reject a conflicting decision on this branch; describe conflicts with other branches."""
    conflicts = ""
    for decision in await log.operator_decisions():
        xid = Xid.parse(decision.subject)
        if xid is None or xid.transaction != order.transaction:
            continue
        if decision.subject == gid:
            _check_against_decision(decision, order)
        elif decision.verdict not in (None, order.verdict):
            conflicts += (
                f"; it conflicts with an earlier operator decision: {format_decision(decision)}"
            )
    return conflicts


async def _find_quarantined(log: Log, order: ResolveOrder) -> Incident:
    label = f"branch {order.branch} of transaction {order.transaction}"
    for incident in await log.incidents():
        xid = Xid.parse(incident.gid)
        if xid is None or (xid.transaction, xid.branch) != (order.transaction, order.branch):
            continue
        if incident.kind is None or incident.evidence.startswith(DECLARED_LOST):
            return incident
        raise ResolveRejected(
            f"{label} has ended already, a {incident.kind}: repair the databases manually, then "
            f"acknowledge it with `{forget_command(order.transaction)}`"
        )
    raise ResolveRejected(
        complete_commands(
            f"{label} is not quarantined: as long as the log can decide, only the log does. "
            f"`syncpoint show {order.transaction}` shows what happens next"
        )
    )


def _check_against_record(record: DecisionRecord, order: ResolveOrder) -> None:
    verdict = record.answer or record.decision.verdict
    named = any(branch.id == order.branch for branch in record.decision.branches)
    # A commit covers only the branches that it names.
    allowed = Verdict.ABORT if verdict is Verdict.COMMIT and not named else verdict
    if allowed is not order.verdict:
        recorded = str(verdict) if named or verdict is not Verdict.COMMIT else "commit without it"
        raise ResolveRejected(
            f"{order.verb} of branch {order.branch} contradicts the record of "
            f"{order.transaction}, which says {recorded}; ask for that"
        )


def _check_against_decision(decision: OperatorDecision, order: ResolveOrder) -> None:
    if decision.verdict is not order.verdict:
        raise ResolveRejected(
            f"a different decision is already recorded for branch {order.branch}: "
            f"{format_decision(decision)}; a decision is final, and can only be repeated"
        )


def _get_participant(coordinator: Coordinator, name: str) -> Participant:
    participant = coordinator._require_engine().participants.get(name)
    if participant is not None:
        return participant
    cause = coordinator.unreachable.get(name)
    problem = f"participant {name} is not configured here"
    if cause is not None:
        problem = _describe_unreachable(name, cause)
    raise TransactionError(f"{problem}; nothing was recorded: run it again where it can be reached")


def _describe_unreachable(name: str, reason: str) -> str:
    cause = strip_unreachable_prefix(name, complete_commands(one_line(reason)))
    return f"participant {name} cannot be reached: {cause}"


async def _ensure_prepared(engine: TransactionEngine, xid: Xid, name: str) -> None:
    scans, unreachable = await scan_participants(engine)
    if name in unreachable:
        raise TransactionError(
            f"{_describe_unreachable(name, unreachable[name])}; nothing "
            "was recorded: run it again once it can"
        )
    if all(branch.xid != xid for branch in scans[name]):
        raise ResolveRejected(
            f"branch {xid.branch} is not prepared in {name} any more: compare the databases, then "
            f"acknowledge it with `{forget_command(xid.transaction)}`"
        )


async def _complete_branch(
    participant: Participant, branch: Branch, order: ResolveOrder
) -> BranchOutcome:
    end = participant.commit if order.verdict is Verdict.COMMIT else participant.rollback
    try:
        return await end(branch)
    except Exception as error:
        raise TransactionError(
            f"could not resolve branch {branch.id} on {participant.name}: {one_line(error)}. Your "
            "decision has been recorded; run the same command again to retry"
        ) from error


# One branch of a commit, in a database that will not return.


async def _declare_lost(coordinator: Coordinator, log: Log, order: ResolveOrder) -> Resolution:
    """Report a branch's outcome as unknown, which releases the work that waits for its rows.

    The commit stays unfinished in the log until an operator acknowledges the incident.
    """
    snapshot = await take_snapshot(coordinator, only=order.transaction)
    branch = _find_pending(await _read_record(log, order.transaction), order)
    name = branch.participant
    label = f"branch {branch.id} of {name}"
    repair = f"redo its writes if they are missing, then run `{forget_command(order.transaction)}`"
    if any(each.gid == str(branch.xid) for each in snapshot.incidents.get(order.transaction, ())):
        return Resolution(f"{label} already has an incident: {repair}", [branch])
    if not snapshot.is_configured(name, branch.id):
        problem = "is not configured here, so it was not checked"
    elif name in snapshot.unreachable:
        problem = "cannot be reached"
    else:
        raise ResolveRejected(
            complete_commands(
                f"{name} can be reached, so branch {branch.id} cannot be declared lost: `syncpoint "
                "recover` commits it, or reports that it is missing"
            )
        )
    effect = "The work that follows this commit then runs without that branch's rows"
    if order.dry_run:
        return Resolution(f"{label} would be declared lost; {name} {problem}. {effect}", [branch])
    # Not an operator decision: a branch has only one, which its acknowledgement needs.
    evidence = f"{DECLARED_LOST} {order.by}: {order.reason}"
    kind = BranchOutcomeKind.HEURISTIC_HAZARD
    await log.report(Incident(str(branch.xid), name, kind, evidence, now_ms()))
    summary = f"{label} is declared lost, and no work waits for it any more: {repair}"
    return Resolution(summary, [branch], outcome=BranchOutcome(kind, evidence))


def _find_pending(record: DecisionRecord | None, order: ResolveOrder) -> Branch:
    if record is not None and not record.unresolved:
        for branch in list_pending(record):
            if branch.id == order.branch:
                return branch
    raise ResolveRejected(
        complete_commands(
            f"branch {order.branch} is not an unfinished branch of a recorded commit, so it cannot "
            f"be declared lost: `syncpoint show {order.transaction}` shows what happens next"
        )
    )
