"""Decide when and how a worker takes over a saga, without I/O, a clock or randomness.

These rules only choose which process tries. If two do, the journal accepts the entry of one, and
the other stops.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from enum import Enum, auto

import msgspec

from syncpoint.coordinator.log.journal import SagaRun
from syncpoint.coordinator.model import MemberId

from ...core.model import CancelRequested, EventSent, JournalEntry
from ...core.state import SagaJournalState
from ..ownership import MAX_STALLED_CALLS, Ownership, find_crashes, find_owner
from .watch_list import JournalInactivity

INITIAL_TAKEOVER_TIMEOUT = 600.0
"""Seconds for which a live owner may write nothing. It doubles with each takeover.

A plain step that takes longer is called a second time elsewhere, with the same key.
"""

REQUEST_TIMEOUT = 5.0
"""Seconds in which a live owner must react to a retry or a mark. It doubles with each takeover."""

MAX_DOUBLINGS = 10


class Takeover(Enum):
    """The ways to continue an abandoned saga."""

    PASS_ON = auto()
    """Put it into the queue, from which a process with room claims it."""
    DRIVE = auto()
    NOTE_AND_DRIVE = auto()
    """Write a takeover note first, so that a crash of this process is counted."""
    TRIAL = auto()
    """Resume it after a delay, because it may be the cause of several crashes."""
    PARK = auto()


def decide_takeover(
    entries: Sequence[JournalEntry],
    state: SagaJournalState,
    *,
    member: MemberId,
    alive: Container[MemberId],
    now_ms: int,
    prefers_queue: bool,
) -> Takeover:
    """Return how `member` continues an abandoned saga that is due, and whose code it has.

    Args:
        entries: The whole journal.
        state: The state that the journal records.
        member: This process.
        alive: The live members.
        now_ms: The time on the saga clock.
        prefers_queue: This process has no room, or another one ranks first for the saga.
    """
    if prefers_queue and _may_pass_on(entries, state, alive):
        return Takeover.PASS_ON
    crashes = find_crashes(entries, alive)
    if crashes.explain_parking(state):
        return Takeover.PARK
    if not crashes.needs_note(state, member, now_ms):
        return Takeover.DRIVE
    return Takeover.TRIAL if crashes.is_suspect else Takeover.NOTE_AND_DRIVE


def _may_pass_on(
    entries: Sequence[JournalEntry], state: SagaJournalState, alive: Container[MemberId]
) -> bool:
    if state.parked or find_owner(entries).owner in alive:
        return False
    # The queue counts every open note as a crash, and would hand a suspect back to the scans.
    return not find_crashes(entries, ()).is_suspect


def are_from_senders(entries: Sequence[JournalEntry]) -> bool:
    """Return whether entries contain only sent events and cancellations, which need no owner."""
    events = (event for entry in entries for event in entry.events)
    return all(isinstance(event, EventSent | CancelRequested) for event in events)


def refresh_run(listed: SagaRun, entries: Sequence[JournalEntry]) -> SagaRun | None:
    """Return a listed run with its journal's present length, or None if it may have a new owner."""
    if len(entries) < listed.entries or not are_from_senders(entries[listed.entries :]):
        return None
    return msgspec.structs.replace(listed, entries=len(entries))


def is_abandoned(inactivity: JournalInactivity, alive: Container[MemberId], now: float) -> bool:
    """Return whether a saga has no live owner, or one that has written nothing for too long."""
    return inactivity.owner not in alive or now - inactivity.since > inactivity.takeover_timeout


def compute_grace_period(claimants: Sequence[MemberId], alive: Container[MemberId]) -> float:
    """Return the seconds for which the last of a saga's claimants may send no heartbeat.

    The third one gets them on suspicion, since its predecessors may still be blocked. Later ones do
    only if a predecessor has proved to be alive, so that a crash loop is delayed just once.
    """
    excess = len(claimants) - MAX_STALLED_CALLS
    if excess < 0 or claimants[-1] in alive:
        return 0.0
    if excess and not any(member in alive for member in claimants):
        return 0.0
    return INITIAL_TAKEOVER_TIMEOUT * 2.0 ** min(excess, MAX_DOUBLINGS)


def compute_takeover_timeout(ownership: Ownership) -> float:
    """Return the most seconds for which a live owner may write nothing.

    They grow, so that two processes do not take a slow step from each other indefinitely.
    """
    timeout = REQUEST_TIMEOUT if ownership.has_request else INITIAL_TAKEOVER_TIMEOUT
    return timeout * 2.0 ** min(ownership.takeovers, MAX_DOUBLINGS)
