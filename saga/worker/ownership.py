"""Derive from a journal who owns a saga, and how many processes died after taking it over.

Workers need both facts before a takeover. A saga whose code crashes its process would otherwise
crash every worker in turn, so it must be identified and *parked*: stopped until an operator acts.

A live owner may stay silent for ten to twenty minutes, and each successor for twice as long, so
that two processes do not take over from each other indefinitely. A plain step that runs longer
without a heartbeat is thus called again, with the same key. A parked saga has no owner until an
operator writes an entry.

A member notes a takeover before it runs any code of the saga, and again if it closes cleanly. The
other notes of dead members count as crashes until the saga makes progress. Every saga of a process
collects the same crashes, so these only make it a *suspect*.

Suspects are resumed half at a time, each group for a trial period. A death in that period makes the
group the first to be halved next time, and counts as a *strike* if the group is a single saga.
Consecutive strikes park the saga. A trial that is survived clears them, and makes the next one
longer, since a step may crash late. A process that outlives the longest trial clears all crashes,
so that the kills of separate deploys do not add up.

A step that blocks the event loop makes each owner seem dead in turn. Its third owner therefore gets
a *grace period*, unless there is more evidence than silence that one of them has ended.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from itertools import groupby, takewhile
from math import inf
from typing import NamedTuple

from syncpoint.coordinator.model import MemberId

from ..core import model
from ..core.marks import list_active_steps
from ..core.model import (
    CompensationEnded,
    CompensationSkipped,
    JournalEntry,
    OwnerChanged,
    SagaParked,
    SagaResumed,
    StepId,
    StepMarked,
)
from ..core.state import SagaJournalState
from ..serialization.signature import RecordedFunction

SUSPECT_CRASHES = 2
"""Crashes that make a suspect. The death of the last owner that made progress is not counted."""
MAX_STRIKES = 3
INITIAL_TRIAL_SECONDS = 5.0
MAX_TRIAL_EXTENSIONS = 4
MAX_TRIAL_SECONDS = INITIAL_TRIAL_SECONDS * 4.0**MAX_TRIAL_EXTENSIONS

MAX_STALLED_CALLS = 3
"""Calls after which a step that stalls heartbeats must have finished, or is parked."""
BLOCKING_FIX = (
    "declare a step that blocks with `def`, or use `asyncio.to_thread`; run code that holds the "
    "GIL in another process"
)
"""Also identifies the reason for which such a saga is parked, so it must not change."""

_PROGRESS = (
    *(model.StepStarted, model.StepEnded, model.AttemptFailed, model.SagaIdle, model.TimerFired),
    *(model.EventReceived, model.SagaCompensating, model.CompensationStarted, model.SagaFinished),
    *(CompensationEnded, CompensationSkipped, SagaParked, SagaResumed, StepMarked),
)


class Ownership(NamedTuple):
    """The owner of a saga.

    Attributes:
        owner: The owning member; empty while the saga is parked.
        takeovers: The number of owners so far, or since the request if one is pending.
        has_request: An operator waits for the owner to retry or to apply a mark.
    """

    owner: MemberId
    takeovers: int
    has_request: bool = False


def find_owner(entries: Iterable[JournalEntry]) -> Ownership:
    """Return the ownership that a whole journal records."""
    owner = MemberId("")
    takeovers = 0
    at_request = 0
    is_unconfirmed = False
    for entry in entries:
        before = owner, takeovers
        for event in entry.events:
            match event:
                case model.UNLOADED:  # the next owner only loads it
                    owner = MemberId("")
                    takeovers = takeovers - 1
                case OwnerChanged(member, is_renewal):
                    owner = member
                    takeovers = takeovers + (not is_renewal)
                    is_unconfirmed = False
                case SagaParked(_, None):
                    owner = MemberId("")
                case SagaResumed(is_retry=True):
                    at_request = takeovers
                    is_unconfirmed = True
                case StepMarked():
                    owner, takeovers = before  # its `NO_OWNER` does not remove the owner
                    at_request = takeovers
                    is_unconfirmed = True
    if is_unconfirmed:
        return Ownership(owner, takeovers - at_request, has_request=True)
    return Ownership(owner, takeovers)


class Crashes(NamedTuple):
    """The takeovers since a saga's last progress: all `members`, and counts of the dead ones."""

    members: Container[MemberId]
    total: int
    failed_trials: int  # consecutive ones, in a group or alone
    strikes: int
    survived_trials: int

    @property
    def is_suspect(self) -> bool:
        return self.total >= SUSPECT_CRASHES

    @property
    def backoff(self) -> float:
        """Seconds before a trial, in which ordinary takeovers run first."""
        return 3.0**self.strikes

    def trial(self, *, others_wait: bool) -> float:
        """Return a trial's seconds. While others wait, it is at most 80, or 320 after a strike."""
        limit = (3 if self.strikes else 2) if others_wait else MAX_TRIAL_EXTENSIONS
        return INITIAL_TRIAL_SECONDS * 4.0 ** min(self.survived_trials, limit)

    def needs_note(self, state: SagaJournalState, member: MemberId, now_ms: int) -> bool:
        """Return whether a takeover would run code that no earlier owner has survived."""
        is_stuck = state.parked or state.state is model.SagaState.FAILED_TO_COMPENSATE
        if state.has_only_parked_steps:
            return False
        return not (is_stuck or member in self.members or is_waiting(state, now_ms))

    def explain_parking(self, state: SagaJournalState) -> str:
        """Return why the saga must be parked, or an empty string."""
        if BLOCKING_FIX in state.parked:
            return state.parked  # a replay in each worker would block them all
        if self.strikes < MAX_STRIKES:
            return ""
        places = {
            f"{'the compensation of' if step.compensation else 'step'} {step.started.name}"
            for step in list_active_steps(state)
        } | ({"the saga function"} if state.cause is None else set())
        return (
            f"{self.total} processes died after taking it over: look for a crash or an "
            f"out-of-memory kill in {' or '.join(sorted(places)) or 'a compensation'}, fix it, "
            "and run `syncpoint sagas resume`"
        )


def find_crashes(entries: Iterable[JournalEntry], alive: Container[MemberId]) -> Crashes:
    """Return the crashes that a whole journal records."""
    stages: dict[MemberId, model.TakeoverStage] = {}
    cleared_at_ms = inf
    queued = set[MemberId]()  # their last call waited for a limit, so it cannot have killed them
    for entry in entries:
        for event in entry.events:
            if isinstance(event, model.LimitAwaited) and stages:
                (queued.discard if event.has_ended else queued.add)(next(reversed(stages)))
        match entry.events:
            case (model.TakeoverNoted(member, stage), *_):  # also precedes a park for crashes
                if entry.clock_ms > cleared_at_ms:
                    stages.clear()
                stages[member] = stage
                seconds = MAX_TRIAL_SECONDS if stage == "survived" else inf
                cleared_at_ms = entry.clock_ms + seconds * 1000
            case (model.UNLOADED,):
                stages.clear()
            case events if any(isinstance(event, _PROGRESS) for event in events):
                stages.clear()
    stages = {member: stage for member, stage in stages.items() if stage != "closed"}
    dead = [stage for name, stage in stages.items() if name not in alive and name not in queued]
    strikes = len(list(takewhile(lambda stage: stage == "on trial", reversed(dead))))
    failed = len(list(takewhile(lambda stage: stage in ("in group", "on trial"), reversed(dead))))
    return Crashes(stages, len(dead), failed, strikes, dead.count("survived"))


def list_claimants(entries: Iterable[JournalEntry], alive: Container[MemberId]) -> list[MemberId]:
    """Return the owner at a saga's last progress, and each member that has taken it over since.

    A member that has only noted a takeover counts while it is silent: another saga may block it.
    """
    claimants: list[MemberId] = []
    owner = MemberId("")
    is_recovering = False  # the owner has not begun an attempt of its own
    transactional = set[StepId]()
    for entry in entries:
        match entry.events:
            case (model.StepEnded(ended), model.StepStarted(step, attempt=attempt)) if (
                is_recovering and attempt and ended in transactional
            ):
                # The previous owner may have called this step already; see `find_early_call`.
                claimants = claimants[-2:]
                transactional.add(step)
                is_recovering = False
                continue
        for event in entry.events:
            match event:
                case OwnerChanged("") | SagaParked(_, None):
                    owner = MemberId("")
                    claimants = []
                case model.TakeoverNoted(member, "closed"):
                    claimants = drop_until_ended(claimants, {member})
                case OwnerChanged(member, True):
                    owner = member
                case OwnerChanged(member, False):
                    owner = member
                    claimants.append(member)
                    is_recovering = True
                case model.TakeoverNoted(member) if member not in alive:
                    claimants.append(member)
                case model.AttemptRetried():
                    is_recovering = False
                case model.StepStarted(step, attempt=attempt) if attempt:
                    transactional.add(step)
            if isinstance(event, _PROGRESS):
                claimants = [owner] if owner else []
                is_recovering = False
    return [member for member, _ in groupby(claimants)]


def drop_until_ended(claimants: list[MemberId], ended: Container[MemberId]) -> list[MemberId]:
    """Return the claimants after the last one that is known to have died or shut down."""
    return [*takewhile(lambda member: member not in ended, reversed(claimants))][::-1]


def is_waiting(state: SagaJournalState, now_ms: int) -> bool:
    """Return whether the saga function waits for a time or an event that has not come yet."""
    if state.idle is None or any(name in state.idle.events for name, _ in state.undelivered):
        return False
    return (state.idle.until_ms or inf) > now_ms


def explain_newer_step(
    state: SagaJournalState, find_step: Callable[[str], RecordedFunction | None]
) -> str:
    """Return why this code cannot call or replay a recorded step, or an empty string.

    Without this check, a replay would park the saga because the step's digest differs.
    """
    remaining = {step.id for step in state.steps_to_undo()}
    for step in state.steps.values():
        definition = find_step(step.started.name)
        may_be_called = step.id in remaining and (
            not step.has_ended or step.started.kind.compensatable
        )
        if definition is None or not (may_be_called or state.cause is None):
            continue
        digest = None if may_be_called else step.id.rpartition(":")[0].rpartition(":")[2]
        reason = definition.arguments_codec.explain_newer_call(step.started.arguments, digest)
        if not reason and may_be_called and step.result is not None:
            reason = definition.result_codec.explain_newer_value(step.result)
        if reason:
            return reason
    return ""
