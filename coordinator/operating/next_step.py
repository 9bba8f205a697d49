"""Explain what happens next to a transaction: who acts, when, and with which commands.

These pure functions apply the rules of the sweep, the engine and the log to a snapshot.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

import msgspec

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.log.base import Incident, Record, Word
from syncpoint.coordinator.model import MemberId, TransactionId, Verdict, Xid
from syncpoint.coordinator.operating.picture import Picture, State, View

BEATS = 3
"""A live member has finished a transaction if this many of its heartbeats do not list it."""


class Actor(StrEnum):
    """The party that acts next on a transaction."""

    OWNER = "owner"
    SWEEP = "sweep"
    PERSON = "person"
    NOBODY = "nobody"


class Choice(msgspec.Struct, frozen=True):
    """An operator's option for an incident: commit or rollback of `branch`, or forget."""

    verb: str
    branch: str = ""

    def command(self, transaction: TransactionId) -> str:
        """Return the CLI command for this choice."""
        if self.verb == "forget":
            return forget_command(transaction)
        return f"syncpoint resolve {transaction} --branch {self.branch} {self.verb} --reason TEXT"


class Next(msgspec.Struct, frozen=True):
    """What happens next to a transaction.

    `within_seconds` is the longest delay, or null if unknown. `commands` are CLI commands to run in
    order or to choose from. `choices` are the incident commands in structured form.
    """

    text: str
    actor: Actor
    within_seconds: float | None = None
    commands: Sequence[str] = ()
    choices: Sequence[Choice] = ()


def next_step(
    view: View,
    record: Record | None,
    snapshot: Picture,
    settings: Settings,
    *,
    forgotten: bool = False,
) -> Next:
    """Describe what will happen to a transaction.

    `forgotten` means that it has no record and is older than the log's horizon.
    """
    if view.why_unreadable:
        return Next(
            f"nothing: its record cannot be read ({view.why_unreadable}); run a version of "
            "syncpoint that can, or restore the log from its backup. No other transaction waits "
            "for it",
            Actor.PERSON,
        )
    if view.state is State.NEEDS_PERSON:
        return _person(view, snapshot)
    verdict = None if record is None else record.answer or record.decision.verdict
    if view.state is State.FINISHED:
        return Next(_finished(view, verdict, snapshot), Actor.NOBODY)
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
        branch.participant for branch in view.branches if branch.state == "not configured"
    )
    if missing:
        return _not_configured(missing, outcome)
    unreachable = sorted(
        {branch.participant for branch in view.branches} & snapshot.unreachable.keys()
    )
    if view.state is State.IN_FLIGHT:
        return _in_flight(view, verdict, outcome + _once(unreachable), snapshot, settings)
    return _in_doubt(outcome, unreachable, snapshot.services, settings)


def to_type(incident: Incident) -> list[str]:
    """Return the alternative CLI commands for an incident whose branch may still exist."""
    xid = Xid.parse(incident.gid)
    return [choice.command(xid.transaction) for choice in choices_of(incident)] if xid else []


def choices_of(incident: Incident, *, gone: bool = False, word: Word | None = None) -> list[Choice]:
    """Return an operator's options for an incident.

    `gone` means that the participant no longer holds the branch. `decision` is the operator
    decision already recorded for it.
    """
    xid = Xid.parse(incident.gid)
    if xid is None:
        return []
    if incident.kind is not None or gone:
        return [Choice("forget")]
    verdicts = ("commit", "rollback") if word is None else (_verb(word),)
    return [Choice(verb, xid.branch) for verb in verdicts]


def forget_command(transaction: TransactionId) -> str:
    return f"syncpoint forget {transaction} --reason TEXT"


def _verb(decision: Word) -> str:
    return "commit" if decision.verdict is Verdict.COMMIT else "rollback"


def _person(view: View, snapshot: Picture) -> Next:
    held = {str(branch.xid) for branch in snapshot.held.get(view.transaction, ())}
    decisions = {
        item.subject: item
        for item in snapshot.words.get(view.transaction, ())
        if item.verdict is not None
    }
    incidents = snapshot.incidents.get(view.transaction, ())
    parts: list[str] = []
    choices: list[Choice] = []
    for incident in incidents:
        gone = incident.gid not in held and snapshot.answered(incident.participant)
        where = f"branch {incident.gid.rpartition(':')[2]} of {incident.participant}"
        if incident.kind is not None:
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
        choices += choices_of(incident, gone=gone, word=decisions.get(incident.gid))
    text = f"nothing automatically: {'; '.join(parts)}"
    if held - {item.gid for item in incidents}:
        text += "; its other branches are resolved by the sweep"
    choices = list(dict.fromkeys(choices))
    commands = [item.command(view.transaction) for item in choices]
    return Next(text, Actor.PERSON, commands=commands, choices=choices)


def _finished(view: View, verdict: Verdict | None, snapshot: Picture) -> str:
    if verdict is None:
        return "nothing: it has finished, and only the operator's decision is retained"
    ended = "committed" if verdict is Verdict.COMMIT else "rolled back"
    participants = {branch_view.branch: branch_view.participant for branch_view in view.branches}
    where = " and ".join(
        f"in {participants.get(branch, f'branch {branch}')} (acknowledged by "
        f"{decision.by}: {decision.reason})"
        for branch, decision in snapshot.acknowledged(view.transaction).items()
    )
    where = f", except perhaps {where}" if where else " everywhere"
    return f"nothing: it has {ended}{where}, and its record is kept for a while"


def _not_configured(missing: list[str], outcome: str) -> Next:
    names = " and ".join(missing)
    return Next(
        f"it {outcome} by a process that has {names}, which is not configured here: if no "
        "process has "
        "it any more, put it back into the configuration and recover. No other transaction waits "
        "for it",
        Actor.SWEEP,
        commands=["syncpoint recover"],
    )


def _in_flight(
    view: View, verdict: Verdict | None, outcome: str, snapshot: Picture, settings: Settings
) -> Next:
    if view.phase == "aborted" and view.seconds_left is not None:
        return Next(
            "it cannot commit any more. Its owner keeps its locks until its function returns, for "
            f"at most {view.seconds_left:.0f} s; to free them now end its database sessions",
            Actor.OWNER,
            view.seconds_left,
        )
    if verdict is not None:
        return Next(
            f"its owner retries with a backoff of up to {settings.retry_most:g} s, and a sweep "
            f"every {settings.sweep_interval:g} s, until it {outcome}",
            Actor.OWNER,
            settings.retry_most,
        )
    abort = [f"syncpoint resolve {view.transaction} abort --reason TEXT"]
    if view.seconds_left is not None:
        remaining = view.seconds_left
        return Next(
            f"its owner continues it for at most {remaining:.0f} s; then it {outcome}. It "
            "can be aborted "
            "now",
            Actor.OWNER,
            remaining,
            abort,
        )
    max_delay = BEATS * settings.beat_interval + 2 * settings.sweep_interval
    if view.age_seconds > max_delay:
        owner = snapshot.members[MemberId(view.owner)]
        return Next(
            f"its owner, process {owner.process} of {owner.host}, is alive but does not report it "
            f"as running: it may hang. {settings.timeout_max:g} s after a sweep has first seen "
            f"it, it {outcome}. To free its locks now, abort it or stop that process",
            Actor.SWEEP,
            commands=abort,
        )
    return Next(
        f"its owner continues it if it is younger than a second; if it was abandoned, it {outcome} "
        f"within about {max_delay:g} s. It can be aborted now",
        Actor.OWNER,
        max_delay,
        abort,
    )


def _in_doubt(outcome: str, unreachable: list[str], services: int, settings: Settings) -> Next:
    interval = settings.sweep_interval
    if not services:
        wait = " --wait 60" if unreachable else ""
        return Next(
            "no service runs: with `syncpoint recover`, or once one does, it "
            f"{outcome}{_once(unreachable)}",
            Actor.PERSON,
            commands=[f"syncpoint recover{wait}"],
        )
    if unreachable:
        return Next(
            f"it is tried again by the sweep of a service, every {interval:g} s: it {outcome}"
            f"{_once(unreachable)}",
            Actor.SWEEP,
        )
    return Next(
        f"with a sweep of a service, every {interval:g} s, it {outcome}", Actor.SWEEP, interval
    )


def _once(unreachable: list[str]) -> str:
    return f", once {' and '.join(unreachable)} can be reached" if unreachable else ""
