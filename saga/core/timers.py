"""Match the timer firings in a journal to the timers of a saga function that may have changed.

A deploy can add, remove or change a sleep or a timeout while a saga is running. A replay must then
deliver each recorded firing to the right timer of the new code, or report a mismatch. A sleep is
recorded when it ends, and counts from the time of the function's last response.

A *turn* is everything that the function does between two recorded responses. A timer is identified
by the turn that set it, its kind and its duration, so timers that are added or removed elsewhere do
not affect it.

A firing without such a timer may belong to one whose duration was changed. That is accepted only if
the turns before and after the firing are otherwise as recorded. A firing without an `origin` has
only a timer's position; the recorded times show whether a firing needs that confirmation.

Concurrent timers of different durations may be reordered, and a sleep that is added directly before
a pending one does not restart it. The journal has only the timers that a saga has reached, so
swapping one with a later one counts as a change of both durations.

This module is pure: it reads no clock and does no I/O.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import takewhile

import msgspec

from .model import (
    EventAwaited,
    EventReceived,
    JournalEvent,
    SagaIdle,
    StepEnded,
    StepId,
    StepStarted,
    TimerFired,
    TimerOrigin,
    TimerSpec,
    TimersSet,
)

MAX_RECORDED_PER_TURN = 1000
"""Keeps a `TimersSet` far below the size limit of an entry."""

MAX_EARLY_MS = 50
MAX_EARLY_FRACTION = 0.001
"""Timers follow the monotonic clock, so a firing can be recorded slightly before it is due."""

SAGA_TIMEOUT_TURN = -1
"""The turn under which the saga's own timeout is recorded, for the replay check."""


class TimerTracker:
    """The timers of one execution of a saga function, and their counterparts in the journal."""

    def __init__(self, history: Iterable[JournalEvent] = ()) -> None:
        self.open: dict[StepId, OpenTimer] = {}
        self._recorded = _read_turns(history)
        self._turn = 0
        self._set: dict[int, list[TimerSpec]] = {}
        self._keys: dict[TimerOrigin, StepId] = {}
        self._ranks: defaultdict[TimerSpec, int] = defaultdict(int)
        self._unsaved: set[int] = set()
        self._unconfirmed: _UnconfirmedFiring | None = None
        self._fired_changes: set[tuple[TimerSpec, TimerSpec]] = set()
        self._displaced: Counter[TimerSpec] = Counter()
        self._lag_ms = 0

    @property
    def has_unconfirmed_firing(self) -> bool:
        """True if the current turn must confirm that the last firing went to the right timer."""
        return self._unconfirmed is not None

    @property
    def is_first_turn(self) -> bool:
        """True until the function gets its first result, event or timer."""
        return not self._turn

    @property
    def is_turn_recorded(self) -> bool:
        """True if an earlier execution finished the current turn and then waited for a timer."""
        evidence = self._evidence(self._turn)
        return bool(evidence.versions) or evidence.until_ms is not None

    @property
    def recorded_timeout_ms(self) -> int | None:
        """The saga's timeout under its last owner. An old journal does not record it."""
        return next((timer.duration_ms for timer in self._evidence(SAGA_TIMEOUT_TURN).timers), None)

    def set_saga_timeout(self, timeout_ms: int | None) -> None:
        """Have `unsaved` return the saga's timeout, unless the journal has it."""
        if timeout_ms != self.recorded_timeout_ms:
            timers = [] if timeout_ms is None else [TimerSpec("timeout", timeout_ms)]
            self._set[SAGA_TIMEOUT_TURN] = timers
            self._unsaved.add(SAGA_TIMEOUT_TURN)

    def postpone_first_timeouts(self, queued_ms: int) -> None:
        """Let the timeouts of the first turn count from the end of the wait for a worker."""
        self._recorded.setdefault(0, _RecordedTurn()).queued_ms = queued_ms

    def start(self, key: StepId, timer: TimerSpec, time_ms: int) -> int:
        """Register a timer that the function sets at `time_ms`, and return its due time."""
        origin = TimerOrigin(self._turn, timer, self._ranks[timer])
        self._ranks[timer] += 1
        self._set.setdefault(self._turn, []).append(timer)
        self._keys[origin] = key
        self._unsaved.add(self._turn)
        lag_ms = 0
        if self._displaced[timer] > 0:
            # New code sleeps before a wait that was in progress. That wait does not start over.
            self._displaced[timer] -= 1
            lag_ms = self._lag_ms
        due_ms = time_ms + timer.duration_ms - lag_ms
        if timer.kind == "timeout":
            due_ms += self._evidence(self._turn).queued_ms
        self.open[key] = OpenTimer(origin, due_ms, is_early=lag_ms > 0)
        return due_ms

    def cancel(self, key: StepId) -> None:
        """Forget a timer, if `key` names one."""
        self.open.pop(key, None)

    def next_turn(self) -> None:
        """Begin the turn that follows the result of a step or an event."""
        self._displaced.clear()
        self._lag_ms = 0
        self._advance()

    def fire(self, key: StepId, time_ms: int) -> OpenTimer:
        """End a timer at `time_ms` and begin the next turn."""
        fired = self.open[key]
        if fired.origin.turn == self._turn:
            self._displaced += self._missing_timers(fired)
        del self.open[key]
        self._lag_ms = self._lag_ms + max(time_ms - fired.due_ms, 0) if self._displaced else 0
        self._advance()
        return fired

    def earliest_due_ms(self) -> int | None:
        """Return the earliest due time of the open timers, or None if there is none."""
        return min((timer.due_ms for timer in self.open.values()), default=None)

    def has_overdue_timeout(self, time_ms: int) -> bool:
        """Return whether an open timeout was due before `time_ms`."""
        return any(
            timer.origin.timer.kind == "timeout" and timer.due_ms < time_ms
            for timer in self.open.values()
        )

    def unsaved(self) -> list[TimersSet]:
        """Return the records that the journal lacks for turns that set timers, each only once."""
        turns = self._unsaved
        self._unsaved = set()
        if not turns:
            return []
        records = []
        first = min(turns)
        newest = (timer.origin.turn for timer in reversed(self.open.values()))
        pending = {SAGA_TIMEOUT_TURN, *takewhile(lambda turn: turn >= first, newest)}
        for turn in sorted(turns & pending):
            timers = self._current(turn)
            evidence = self._evidence(turn)
            if timers != evidence.timers:
                records.append(TimersSet(turn, timers, evidence.queued_ms))
        return records

    def explain_expired(self, time_ms: int) -> str:
        """Describe an open timeout that the journal lacks and that was due before `time_ms`."""
        until_ms = self._evidence(self._turn).until_ms
        for timer in self._unrecorded():
            is_overdue = timer.due_ms < time_ms and timer.due_ms != until_ms
            if is_overdue and timer.origin.timer.kind == "timeout":
                return f"the function sets {_describe([timer.origin.timer])} that has expired"
        return ""

    def explain_moved(self, *, exceeds_journal: bool) -> str:
        """Describe pending timers that have a new duration, or now follow a new step or event."""
        added = {(timer.origin.turn, timer.origin.timer.kind) for timer in self._unrecorded()}
        for turn, evidence in self._recorded.items():
            missing = list(Counter(evidence.timers) - Counter(self._current(turn)))
            is_delayed = exceeds_journal and turn == self._turn
            if any(is_delayed or (turn, timer.kind) in added for timer in missing):
                current = _describe(self._current(turn))
                return f"the journal has {_describe(missing)} where the function sets {current}"
        return ""

    def match(self, firing: TimerFired) -> StepId:
        """Return the key of the open timer to which a recorded firing belongs.

        Raises:
            TimerMismatch: No open timer is certain to be the one that fired.
        """
        origin = firing.origin
        if origin is None:
            return self._match_by_position(firing)
        versions = self._evidence(origin.turn).versions
        current = self._current(origin.turn)
        recorded = next((timers for timers in reversed(versions) if origin.timer in timers), ())
        key = self._keys.get(origin)
        if key is None:
            key = self._match_changed(origin, recorded, current)
        elif recorded and recorded.count(origin.timer) != current.count(origin.timer):
            key = None  # equal timers differ only in their order, which has changed
        if key is None or key not in self.open:
            raise _mismatch(
                f"the journal has the end of {_describe([origin.timer])} next, and at that point "
                f"the function sets {_describe(current)}"
            )
        return key

    def verify_turn(self, *, exceeds_journal: bool = False) -> None:
        """Check a finished turn against the journal, as far as changed durations require it.

        Args:
            exceeds_journal: True if the function ended, or asked for a step or an event that the
                journal does not have.

        Raises:
            TimerMismatch: A firing may have been given to the wrong timer.
        """
        unconfirmed = self._unconfirmed
        self._unconfirmed = None
        if unconfirmed is not None and (exceeds_journal or not self._confirms(unconfirmed)):
            fired = _describe([unconfirmed.recorded]) if unconfirmed.recorded else "another timer"
            raise _mismatch(
                f"the journal has the end of {fired} where the function sets "
                f"{_describe([unconfirmed.current])}, and it continues differently from there"
            )
        if self._fired_changes:
            changes = _changes(self._evidence(self._turn).timers, self._current(self._turn))
            for old, new in changes or ():
                if any(old == replacement for _, replacement in self._fired_changes):
                    raise _mismatch(
                        f"the journal has {_describe([old])} where the function sets "
                        f"{_describe([new])}, and the function sets the former earlier"
                    )

    def _unrecorded(self) -> list[OpenTimer]:
        turns = {timer.origin.turn for timer in self.open.values()}
        added = {turn: {*self._current(turn)} - {*self._evidence(turn).timers} for turn in turns}
        timers = self.open.values()
        return [timer for timer in timers if timer.origin.timer in added[timer.origin.turn]]

    def _missing_timers(self, fired: OpenTimer) -> Counter[TimerSpec]:
        """Return the timers that the first version of the code set in this turn, and this lacks."""
        evidence = self._evidence(self._turn)
        missing: Counter[TimerSpec] = Counter(evidence.versions[0] if evidence.versions else ())
        until_ms = evidence.first_until_ms
        if until_ms is not None and all(timer.due_ms != until_ms for timer in self.open.values()):
            # Such a journal has the due time, but not the kind.
            duration_ms = until_ms - (fired.due_ms - fired.origin.timer.duration_ms)
            missing |= Counter(TimerSpec(kind, duration_ms) for kind in ("sleep", "timeout"))
        return missing - Counter(self._set[self._turn])

    def _match_changed(
        self, origin: TimerOrigin, recorded: Sequence[TimerSpec], current: Sequence[TimerSpec]
    ) -> StepId | None:
        """Find the timer in the same position, if the turn differs only in durations."""
        changes = _changes(recorded, current)
        positions = [index for index, timer in enumerate(recorded) if timer == origin.timer]
        if not changes or origin.rank >= len(positions):
            return None
        if len(changes) > 1 and not self._evidence(self._turn + 1).has_requests:
            return None  # no recorded step shows which of the changed timers fired
        position = positions[origin.rank]
        timer = current[position]
        key = self._keys[TimerOrigin(origin.turn, timer, current[:position].count(timer))]
        if key in self.open:
            self.open[key].is_early = True
            self._unconfirmed = _UnconfirmedFiring(origin.timer, timer)
            self._fired_changes |= changes
        return key

    def _match_by_position(self, firing: TimerFired) -> StepId:
        candidate = self.open.get(firing.sleep)
        if candidate is None:
            raise _mismatch(
                f"the journal has the end of sleep {firing.sleep} next, and the function does not "
                "wait for it"
            )
        timer = candidate.origin.timer
        tolerance_ms = max(MAX_EARLY_MS, timer.duration_ms * MAX_EARLY_FRACTION)
        is_early = candidate.due_ms - firing.clock_ms > tolerance_ms
        until_ms = self._evidence(self._turn).until_ms
        is_doubtful = is_early if until_ms is None else until_ms != self.earliest_due_ms()
        if is_doubtful or (is_early and until_ms != candidate.due_ms):
            self._unconfirmed = _UnconfirmedFiring(None, timer)
        return firing.sleep

    def _confirms(self, unconfirmed: _UnconfirmedFiring) -> bool:
        evidence = self._evidence(self._turn)
        current = self._current(self._turn)
        if unconfirmed.recorded is not None:
            changes = _changes(evidence.timers, current)
            if changes is None:
                return False
            if evidence.has_requests:
                return True  # a recorded step or event wait marks the place
            # An unchanged next timer with either duration suggests an added or removed timer.
            change = unconfirmed.recorded, unconfirmed.current
            unchanged = set(evidence.timers) & set(current)
            return changes <= {change} and unchanged.isdisjoint(change)
        if evidence.has_requests:
            return True
        if evidence.until_ms is not None:
            is_repeated = unconfirmed.current in current
            return evidence.until_ms == self.earliest_due_ms() and not is_repeated
        return not current

    def _advance(self) -> None:
        self._turn += 1
        self._ranks.clear()

    def _current(self, turn: int) -> tuple[TimerSpec, ...]:
        return tuple(self._set.get(turn, ())[:MAX_RECORDED_PER_TURN])

    def _evidence(self, turn: int) -> _RecordedTurn:
        return self._recorded.get(turn) or _RecordedTurn()


class TimerMismatch(Exception):
    """The journal's timers do not fit the function. The message is the reason for parking."""


class OpenTimer(msgspec.Struct):
    """A timer that has neither fired nor been cancelled.

    Attributes:
        origin: The identity that is recorded when the timer fires.
        due_ms: The due time in milliseconds since the epoch.
        is_early: True if it fires before the due time that the function's event loop computed.
    """

    origin: TimerOrigin
    due_ms: int
    is_early: bool = False


class _RecordedTurn(msgspec.Struct):
    """The journal's evidence about one turn.

    Attributes:
        versions: The timers that it set, once for every version of the code that waited for them.
        until_ms: The earliest due time, as last recorded.
        first_until_ms: The earliest due time, as first recorded.
        has_requests: True if it started a step or a wait for an event.
        queued_ms: The time by which its timeouts are postponed.
    """

    versions: list[tuple[TimerSpec, ...]] = []
    until_ms: int | None = None
    first_until_ms: int | None = None
    has_requests: bool = False
    queued_ms: int = 0

    @property
    def timers(self) -> tuple[TimerSpec, ...]:
        return self.versions[-1] if self.versions else ()


class _UnconfirmedFiring(msgspec.Struct, frozen=True):
    """A firing given to a timer of another duration. `recorded` is None in an old journal."""

    recorded: TimerSpec | None
    current: TimerSpec


def to_timeout_ms(seconds: float | None) -> int | None:
    """Convert a saga's timeout to milliseconds that a journal can store."""
    return None if seconds is None else round(min(seconds * 1000, 2**62))


def _read_turns(history: Iterable[JournalEvent]) -> dict[int, _RecordedTurn]:
    turns: dict[int, _RecordedTurn] = {}
    turn = 0
    for event in history:
        match event:
            case StepEnded() | TimerFired() | EventReceived():
                turn += 1
            case StepStarted() | EventAwaited():
                turns.setdefault(turn, _RecordedTurn()).has_requests = True
            case SagaIdle(_, until_ms):
                recorded = turns.setdefault(turn, _RecordedTurn())
                recorded.until_ms = until_ms
                recorded.first_until_ms = recorded.first_until_ms or until_ms
            case TimersSet(number, timers, queued_ms):
                recorded = turns.setdefault(number, _RecordedTurn())
                recorded.versions.append(timers)
                recorded.queued_ms = queued_ms
    return turns


def _changes(
    recorded: Sequence[TimerSpec], current: Sequence[TimerSpec]
) -> set[tuple[TimerSpec, TimerSpec]] | None:
    """Return the (old, new) pairs that differ in duration, or None if more than that differs."""
    if [timer.kind for timer in recorded] != [timer.kind for timer in current]:
        return None
    return {(old, new) for old, new in zip(recorded, current, strict=True) if old != new}


def _describe(timers: Sequence[TimerSpec]) -> str:
    descriptions = [f"a {timer.kind} of {timer.duration_ms / 1000:.10g} s" for timer in timers[:3]]
    more = [f"{len(timers) - 3} more"] if len(timers) > 3 else []
    return " and ".join(descriptions + more) or "no timer"


def _mismatch(difference: str) -> TimerMismatch:
    return TimerMismatch(
        f"the saga function has changed: {difference}; use `sagas.version` to keep the previous "
        "sleeps and timeouts for sagas that have passed them"
    )
