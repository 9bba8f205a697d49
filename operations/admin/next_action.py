"""Explain what happens next to a transaction: who acts, when, and with which commands.

These pure functions apply the rules of the sweep, the engine and the log to a snapshot.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

import msgspec

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.log.base import DecisionRecord, Incident, OperatorDecision
from syncpoint.coordinator.log.incidents import is_repaired
from syncpoint.coordinator.model import MemberId, TransactionId, Verdict, Xid
from syncpoint.coordinator.runtime.commands import complete_commands, format_command

from .lock_holders import describe_holders
from .transaction_views import (
    AwaitedService,
    BranchViewState,
    ClusterSnapshot,
    TransactionView,
    TransactionViewState,
)

MISSED_HEARTBEATS = 3
"""A live member has finished a transaction if this many of its heartbeats do not list it."""
LOST = "lost"
"""The verb of `syncpoint resolve` for a branch whose database will not return."""
DECLARED_LOST = "declared lost by"
"""The start of the evidence in such a branch's stored incident."""


class NextActor(StrEnum):
    """The party that acts next on a transaction."""

    OWNER = "owner"
    SWEEP = "sweep"
    PERSON = "person"
    NOBODY = "nobody"


class IncidentChoice(msgspec.Struct, frozen=True):
    """An operator's option for an incident: commit or rollback of `branch`, or forget."""

    verb: str
    branch: str = ""

    def command(self, transaction: TransactionId) -> str:
        """Return the CLI command for this choice."""
        if self.verb == "forget":
            return forget_command(transaction)
        words = (transaction, "--branch", self.branch, self.verb, "--reason", "TEXT")
        return format_command("resolve", *words)


class NextTransactionAction(msgspec.Struct, frozen=True):
    """What happens next to a transaction.

    `within_seconds` is the longest delay, or null if unknown. `commands` are CLI commands to run in
    order or to choose from. `choices` are the incident commands in structured form.
    """

    text: str
    actor: NextActor
    within_seconds: float | None = None
    commands: Sequence[str] = ()
    choices: Sequence[IncidentChoice] = ()


def predict_next_action(
    view: TransactionView,
    record: DecisionRecord | None,
    snapshot: ClusterSnapshot,
    settings: Settings,
    *,
    forgotten: bool = False,
    has_other_resources: bool = False,
) -> NextTransactionAction:
    """Describe what will happen to a transaction.

    `forgotten` means that it has no record and is older than the log's horizon.
    `has_other_resources` means that the log has participants which are not configured here.
    """
    if view.why_unreadable:
        return NextTransactionAction(
            f"nothing: its record cannot be read ({view.why_unreadable}); run a version of "
            "syncpoint that can, or restore the log from its backup",
            NextActor.PERSON,
        )
    if view.state is TransactionViewState.NEEDS_PERSON:
        return _next_for_incidents(view, snapshot)
    verdict = None if record is None else record.answer or record.decision.verdict
    if view.state is TransactionViewState.FINISHED:
        text = _describe_finished(view, verdict, snapshot, has_other_resources)
        return NextTransactionAction(text, NextActor.NOBODY)
    is_overdue = view.transaction in snapshot.overdue
    if verdict is None and is_overdue:  # an owner needs no record to roll back
        verdict = Verdict.ABORT
    outcome = {
        None: "is rolled back, unless a commit is recorded first",
        Verdict.ABORT: "is rolled back",
        Verdict.COMMIT: "is committed",
        Verdict.DELEGATED: "follows the outcome of its last resource",
    }[verdict]
    if forgotten:
        outcome = (
            "is quarantined for an operator, since the log has purged transactions of that age"
        )
    missing = sorted(
        branch.participant
        for branch in view.branches
        if branch.state == BranchViewState.NOT_CONFIGURED
    )
    awaited = [each for each in snapshot.awaited_services if view in each.transactions]
    if missing or awaited:
        return _next_for_unconfigured(missing, awaited, outcome)
    unreachable = sorted(
        {branch.participant for branch in view.branches} & snapshot.unreachable.keys()
    )
    if view.state is TransactionViewState.IN_FLIGHT or (is_overdue and view.has_live_process):
        return _next_for_in_flight(
            view, verdict, outcome + _once_reachable(unreachable), snapshot, settings
        )
    return _next_for_in_doubt(outcome, unreachable, snapshot.services, settings)


def incident_commands(incident: Incident) -> list[str]:
    """Return the alternative CLI commands for an incident whose branch may still exist."""
    xid = Xid.parse(incident.gid)
    return [choice.command(xid.transaction) for choice in incident_choices(incident)] if xid else []


def incident_choices(
    incident: Incident, *, gone: bool = False, decision: OperatorDecision | None = None
) -> list[IncidentChoice]:
    """Return an operator's options for an incident.

    `gone` means that the participant no longer holds the branch. `decision` is the operator
    decision already recorded for it.
    """
    xid = Xid.parse(incident.gid)
    if xid is None:
        return []
    if incident.kind is not None or gone:
        return [IncidentChoice("forget")]
    verdicts = ("commit", "rollback") if decision is None else (_decision_verb(decision),)
    return [IncidentChoice(verb, xid.branch) for verb in verdicts]


def has_returned(incident: Incident, snapshot: ClusterSnapshot) -> bool:
    """Return whether a branch that was declared lost is prepared. Recovery leaves it alone."""
    return incident.evidence.startswith(DECLARED_LOST) and any(
        str(branch.xid) == incident.gid for branch in snapshot.scanned
    )


def forget_command(transaction: TransactionId) -> str:
    return format_command("forget", transaction, "--reason", "TEXT")


def _decision_verb(decision: OperatorDecision) -> str:
    return "commit" if decision.verdict is Verdict.COMMIT else "rollback"


def _next_for_incidents(view: TransactionView, snapshot: ClusterSnapshot) -> NextTransactionAction:
    held = {str(branch.xid) for branch in snapshot.held.get(view.transaction, ())}
    decisions = {
        item.subject: item
        for item in snapshot.decisions.get(view.transaction, ())
        if item.verdict is not None
    }
    incidents = snapshot.incidents.get(view.transaction, ())
    parts: list[str] = []
    choices: list[IncidentChoice] = []
    for incident in incidents:
        gone = incident.gid not in held and snapshot.was_scanned(incident)
        branch_id = incident.gid.rpartition(":")[2]
        where = f"branch {branch_id} of {incident.participant}"
        if has_returned(incident, snapshot):
            parts.append(f"{where} was declared lost, but is still prepared: commit it")
            choices.append(IncidentChoice("commit", branch_id))
            continue
        if is_repaired(incident):
            parts.append(f"{where} lost its end marker, which recovery wrote: acknowledge it")
        elif incident.kind is not None:
            parts.append(
                f"{where} may have ended against the decision: compare the databases, repair them "
                "manually, then acknowledge it"
            )
        elif gone:
            parts.append(f"{where} is not prepared any more: compare, then acknowledge it")
        elif incident.gid in decisions:
            parts.append(
                f"{where} has not yet applied the decision of "
                f"{decisions[incident.gid].by}: run the "
                "command again"
            )
        else:
            parts.append(f"compare the databases, then give {where} the same outcome as the others")
        choices += incident_choices(incident, gone=gone, decision=decisions.get(incident.gid))
    text = f"nothing automatically: {'; '.join(parts)}"
    if held - {item.gid for item in incidents}:
        text += "; its other branches are resolved by the sweep"
    choices = list(dict.fromkeys(choices))
    commands = [item.command(view.transaction) for item in choices]
    return NextTransactionAction(text, NextActor.PERSON, commands=commands, choices=choices)


def _describe_finished(
    view: TransactionView,
    verdict: Verdict | None,
    snapshot: ClusterSnapshot,
    has_other_resources: bool,
) -> str:
    if verdict is None:
        return "nothing: it has finished, and only the operator's decision is retained"
    ended = "committed" if verdict is Verdict.COMMIT else "rolled back"
    participants = {branch_view.branch: branch_view.participant for branch_view in view.branches}
    where = " and ".join(
        f"in {participants.get(branch, f'branch {branch}')} (acknowledged by "
        f"{decision.by}: {decision.reason})"
        for branch, decision in snapshot.acknowledged(view.transaction).items()
    )
    if verdict is Verdict.ABORT and snapshot.unreachable:  # an abort record names no branches
        return (
            "nothing: it has rolled back in every participant that could be reached; recovery "
            f"rolls back any branch in {' and '.join(sorted(snapshot.unreachable))}"
        )
    if has_other_resources and not where:
        return (
            "nothing: it has rolled back in the participants that are configured here. A service "
            "that is down rolls back its own branch when it restarts"
        )
    where = f", except perhaps {where}" if where else " everywhere"
    return f"nothing: it has {ended}{where}, and its record is kept for a while"


def _next_for_unconfigured(
    missing: list[str], awaited: Sequence[AwaitedService], outcome: str
) -> NextTransactionAction:
    names = " and ".join(dict.fromkeys(missing or (each.participant for each in awaited)))
    advice = "; ".join(dict.fromkeys(each.advice for each in awaited))
    subject = f"{advice}. The transaction" if advice else "it"
    return NextTransactionAction(
        f"{subject} {outcome} by a process that has {names}, which is not configured here: if no "
        "process has it any more, put it back into the configuration and recover",
        NextActor.SWEEP,
        commands=[format_command("recover")],
    )


def _next_for_in_flight(
    view: TransactionView,
    verdict: Verdict | None,
    outcome: str,
    snapshot: ClusterSnapshot,
    settings: Settings,
) -> NextTransactionAction:
    abort = [format_command("resolve", view.transaction, "abort", "--reason", "TEXT")]
    if view.keeps_locks:
        return NextTransactionAction(
            f"it cannot commit any more, but {describe_holders(view.holders)}. Its owner releases "
            "them within seconds if it responds. Otherwise abort it again, or end those sessions",
            NextActor.PERSON,
            commands=abort,
        )
    if view.holders:
        return NextTransactionAction(
            f"its process is silent, and {describe_holders(view.holders)}. Recovery ends its "
            "sessions after its deadline. It can be aborted now",
            NextActor.SWEEP,
            commands=abort,
        )
    if verdict is not None:
        return NextTransactionAction(
            f"its owner retries with a backoff of up to {settings.max_backoff:g} s, and a sweep "
            f"every {settings.sweep_interval:g} s, until it {outcome}",
            NextActor.OWNER,
            settings.max_backoff,
        )
    if view.seconds_left is not None:
        remaining = view.seconds_left
        return NextTransactionAction(
            f"its owner continues it for at most {remaining:.0f} s; then it {outcome}. It "
            "can be aborted "
            "now",
            NextActor.OWNER,
            remaining,
            abort,
        )
    max_delay = MISSED_HEARTBEATS * settings.heartbeat_interval + 2 * settings.sweep_interval
    if view.age_seconds > max_delay:
        owner = snapshot.members[MemberId(view.owner)]
        return NextTransactionAction(
            f"its owner, process {owner.process} of {owner.host}, is alive but does not report it "
            f"as running: it may hang. {settings.max_timeout:g} s after a sweep has first seen "
            f"it, it {outcome}. To free its locks now, abort it or stop that process",
            NextActor.SWEEP,
            commands=abort,
        )
    return NextTransactionAction(
        f"its owner continues it if it is younger than a second; if it was abandoned, it {outcome} "
        f"within about {max_delay:g} s. It can be aborted now",
        NextActor.OWNER,
        max_delay,
        abort,
    )


def _next_for_in_doubt(
    outcome: str, unreachable: list[str], services: int, settings: Settings
) -> NextTransactionAction:
    interval = settings.sweep_interval
    if not services:
        wait = ("--wait", "60") if unreachable else ()
        return NextTransactionAction(
            complete_commands(
                "no service runs: with `syncpoint recover`, or once one does, it "
                f"{outcome}{_once_reachable(unreachable)}"
            ),
            NextActor.PERSON,
            commands=[format_command("recover", *wait)],
        )
    if unreachable:
        return NextTransactionAction(
            f"it is tried again by the sweep of a service, every {interval:g} s: it {outcome}"
            f"{_once_reachable(unreachable)}",
            NextActor.SWEEP,
        )
    return NextTransactionAction(
        f"with a sweep of a service, every {interval:g} s, it {outcome}", NextActor.SWEEP, interval
    )


def _once_reachable(unreachable: list[str]) -> str:
    return f", once {' and '.join(unreachable)} can be reached" if unreachable else ""
