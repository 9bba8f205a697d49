"""The saga state machine: `SagaStateMachine.step(event) -> actions`.

As in the two-phase commit state machine, a pair of phase and input that is absent from `RULES` is
illegal: it raises `ProtocolError` and changes nothing. There is no clock, randomness or I/O, and
steps are only names and bytes. The caller performs the actions in order and feeds each result back
as an input. The result of `StartFunction` or `ResumeFunction` must be the very next input.

Each new journal event is applied to `journal_state` and buffered in `_pending`. One append is in
flight at a time, and the next one carries everything buffered meanwhile.

`CallStep` is emitted only for a start that is durable, and only after this owner's `OwnerChanged`
is durable. A step's next action depends on the journal state alone (`next_action`), so a takeover
uses the same code as the first run.

The saga function receives one response at a time, in journal order. During replay, each of its
commands must match the next event in the journal.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from enum import StrEnum

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.model import MemberId
from syncpoint.coordinator.values.stored import to_text
from syncpoint.saga.arrivals import Arrivals
from syncpoint.saga.child_rules import children_to_stop, should_record, waits_for_children
from syncpoint.saga.children import StopSchedule
from syncpoint.saga.course import Course, Step, Work
from syncpoint.saga.dialogue import (
    Abandoned,
    Answer,
    Arrived,
    Asked,
    EventAsked,
    Outcome,
    Raised,
    Refused,
    Returned,
    SleepAsked,
    StepAsked,
    Told,
    VersionAsked,
    VersionIs,
    Woken,
)
from syncpoint.saga.events import (
    Action,
    Append,
    Begin,
    Call,
    ChildNoted,
    Close,
    Closed,
    Due,
    EntryStands,
    Event,
    Gone,
    Leave,
    MarkerNeeded,
    NotNow,
    Opened,
    Reply,
    Sleep,
    StepAnswered,
    Stop,
    StopChild,
    Tell,
    Turned,
    Unfit,
)
from syncpoint.saga.model import (
    Awaited,
    CancelRequested,
    Cause,
    ChildLinked,
    Compensating,
    CompensationEnded,
    CompensationStarted,
    DeclaredError,
    Done,
    Ended,
    Entry,
    Failed,
    FormatMarker,
    GivenUp,
    JournalEvent,
    Manner,
    Operation,
    Owner,
    Parked,
    Progress,
    Received,
    Resting,
    Result,
    Resumed,
    Retried,
    Sent,
    SentId,
    SetAside,
    Skipped,
    Slept,
    Started,
    State,
    StepAnswer,
    StepFailure,
    StepId,
    Timer,
    Token,
    Validated,
    Version,
)
from syncpoint.saga.next_move import Move, holds_cancellation_back, next_move, refusal
from syncpoint.saga.timers import TimerMismatch, Timers

EVENTS_MAX = 12
"""Each event can hold a value of 64 KiB, and an entry is limited to a megabyte."""

SHOWN_MAX = 200
"""Limit for a step's arguments in messages."""

REST_MS_MIN = 1000
"""A shorter sleep is not recorded as `SagaIdle`: it would end before an operator saw it."""

DEADLINE = StepId("deadline")
"""The timer key of the saga's deadline, and the `by` of the resulting cancellation."""


class Phase(StrEnum):
    """The phase of a `SagaStateMachine`."""

    NEW = "new"
    TURNING = "turning"
    """An activation of the saga function is in progress."""
    FORWARD = "forward"
    BACKWARD = "backward"
    ENDED = "ended"
    PARKED = "parked"
    LEFT = "left"


class Saga:
    """The state machine of one saga, for one period of ownership.

    Args:
        token: Identifies this owner's entries. It must be new for each takeover.
        member: The owning member.
        started_ms: The time at which the run's id was generated.
        timeout: Seconds after `started_ms` at which the saga is cancelled.
    """

    def __init__(
        self, token: Token, member: MemberId, began_ms: int, timeout: float | None = None
    ) -> None:
        self.phase = Phase.NEW
        self.course = Course()
        self._token = token
        self._member = member
        self._timeout = timeout
        self._deadline_ms: int | None = None
        """None if there is no deadline, or the journal already says that it has passed."""
        self._is_late = False
        self._follows_timely_event = False
        """The function's last response was an event that was sent before the deadline."""
        self._follows_event = False
        self._held_pivots: dict[StepId, StepAsked] = {}
        """Pivots that wait for overdue timeouts to fire, since a started pivot ignores them."""
        self._sent_ms: dict[SentId, int] = {}
        self._timers = Timers()
        self._owns = False
        self._clock_ms = began_ms
        self._time_ms = began_ms
        """The saga function's clock: the time of its last response."""
        self._number = 0
        self._noted = 0
        self._stood = 0
        """How many of the `_recorded_count` events of this owner are durable."""
        self._pending: list[JournalEvent] = []
        self._sent: tuple[JournalEvent, ...] = ()
        self._history: deque[JournalEvent] = deque()
        self._was_parked = ""
        """The journal's latest reason for parking the saga function."""
        self._replies: deque[tuple[StepId, Answer]] = deque()
        self._ready: dict[StepId, StepAnswer | Woken] = {}
        self._sleeps: dict[StepId, int] = {}
        self._alarms: dict[StepId, int] = {}
        """The due times of the timers that the engine was asked to start."""
        self._awaited: dict[StepId, str] = {}
        """The name of each event that the saga function waits for."""
        self._arrivals = Arrivals()
        self._outcome: Outcome | None = None
        self._unheard: Cause | None = None
        self._child_stops = StopSchedule()
        self._actions: list[Action] = []

    def step(self, event: Event) -> list[Action]:
        """Process one input and return the actions that the caller must perform.

        Raises:
            ProtocolError: The input is illegal in this phase. The state is unchanged.
        """
        rule = RULES.get((self.phase, type(event)))
        if rule is None:
            raise self._refuse(event)
        rule(self, event)
        actions, self._actions = self._actions, []
        return actions

    @property
    def next_entry(self) -> int:
        """The number of the first journal entry that has not been seen yet."""
        return self._number

    @property
    def is_written(self) -> bool:
        """True if everything in `journal_state` is durable."""
        return not self._sent and not self._pending

    @property
    def awaits_events(self) -> bool:
        """True if an external event could resume the saga function."""
        return bool(self._awaited) and self.phase is Phase.FORWARD

    # Replay of the journal.

    def _opened(self, event: Opened) -> None:
        for entry in event.entries:
            self._history.extend(entry.events)
            self._read_times(entry)
        self._clock_ms = max(self._clock_ms, event.clock_ms)
        self._timers = Timers(self._history)
        self._arrivals = Arrivals(self._history)
        self._number = len(event.entries)
        last = self._history[-1] if self._history else None
        if isinstance(last, Done):
            self.phase = Phase.ENDED
            self._do(Tell(last))
            return
        for recorded in self._history:
            if isinstance(recorded, Parked) and recorded.step is None:
                self._was_parked = recorded.reason
            elif isinstance(recorded, Owner | Resumed):
                self._was_parked = ""
        self._pending.append(Owner(self._member))
        self._noted = 1
        if not any(isinstance(recorded, Compensating) for recorded in self._history):
            self.phase = Phase.TURNING
            if self._timeout is not None and not any(map(_is_of_the_deadline, self._history)):
                self._deadline_ms = self._time_ms + round(self._timeout * 1000)
                self._sleeps[DEADLINE] = self._deadline_ms
            self._do(Begin(self._time_ms))
            return
        for recorded in self._history:
            self.course.apply(recorded, standing=True)
        self._history.clear()
        self.phase = Phase.BACKWARD
        self._go_on()

    def _read_times(self, entry: Entry) -> None:
        self._clock_ms = max(self._clock_ms, entry.clock_ms)
        for event in entry.events:
            if isinstance(event, Sent):
                self._sent_ms.setdefault(event.id, entry.clock_ms)

    def _replay(self) -> None:
        """Replay the next event, delivering it to the saga function if it is a response."""
        event = self._history.popleft()
        match event:
            case Ended(step, response, clock_ms):
                if isinstance(response, GivenUp) and not self.course.step(step).is_given_up:
                    return self._changed(event)
                self.course.apply(event, standing=True)
                self._timers.next_turn()
                return self._tell(step, response, clock_ms)
            case Slept():
                return self._replay_firing(event)
            case Received(awaited, sent, clock_ms):
                if self._awaited.pop(awaited, None) is None or sent not in self.course.unheard:
                    return self._changed(event)
                arrived = self._arrival(self.course.unheard[sent])
                self.course.apply(event, standing=True)
                self._timers.next_turn()
                return self._tell(awaited, arrived, clock_ms)
            case Started() | Version() | Awaited():
                return self._changed(event)
        return self._hear(event)

    def _replay_firing(self, firing: Slept) -> None:
        try:
            key = self._timers.match(firing)
        except TimerMismatch as mismatch:
            if isinstance(self._outcome, Raised):
                return self._changed(firing)
            return self._park(str(mismatch))
        del self._sleeps[key]
        self.course.apply(firing, standing=True)
        fired = self._timers.fire(key, firing.clock_ms)
        return self._tell(key, Woken(fired.is_early), firing.clock_ms)

    def _verify_timers(self, *, exceeds_journal: bool) -> bool:
        """Park the saga if a firing may have gone to the wrong timer; return False if parked."""
        if self.phase is Phase.FORWARD:
            try:
                self._timers.verify_turn(exceeds_journal=exceeds_journal)
            except TimerMismatch as mismatch:
                self._park(str(mismatch))
        return self.phase is Phase.FORWARD

    def _expected(self) -> JournalEvent | None:
        """Apply external events up to the function's next command or response, and return that."""
        while self._history and not isinstance(self._history[0], _OF_THE_FUNCTION):
            self._hear(self._history.popleft())
        return self._history[0] if self._history else None

    def _changed(self, expected: JournalEvent, behavior: str = "requests nothing more") -> None:
        if isinstance(self._outcome, Raised):
            behavior = f"raised {_told(self._outcome.cause)}"
        self._park(
            f"the saga function has changed: the journal has {_shown(expected)} next, and the "
            f"function {behavior}; use `sagas.version` where new code takes a different path"
        )

    # Commands of the saga function.

    def _turned(self, event: Turned) -> None:
        steps = [command for command in event.asked if isinstance(command, StepAsked)]
        has_duplicate = any(command.step in self.course.steps for command in steps)
        if has_duplicate or self._outcome is not None:
            raise self._refuse(event)
        self.phase = Phase.FORWARD
        for issued in event.asked:
            if self.phase is Phase.FORWARD:
                self._ask(issued, steps)
        self._outcome = event.outcome
        if not self._replies:  # a version or a rejection is delivered within the activation
            self._verify_timers(exceeds_journal=event.outcome is not None and not self.course.open)
        self._go_on()

    def _unfit(self, event: Unfit) -> None:
        self.phase = Phase.FORWARD
        self._park(event.reason)
        self._go_on()

    def _ask(self, command: Asked, steps: Sequence[StepAsked]) -> None:
        match command:
            case StepAsked():
                self._ask_step(command, steps)
            case SleepAsked(sleep, seconds, kind):
                timer = Timer(kind, round(seconds * 1000))
                self._sleeps[sleep] = self._timers.start(sleep, timer, self._time_ms)
            case EventAsked():
                self._ask_event(command)
            case VersionAsked(key, name, newest):
                self._ask_version(key, name, newest)
            case Abandoned(key):
                self._abandon(key)
            case Told(event):
                self._remark(event)

    def _ask_step(self, command: StepAsked, batch: Sequence[StepAsked]) -> None:
        expected = self._expected()
        if isinstance(expected, Started) and expected.step == command.step:
            self.course.apply(self._history.popleft(), standing=True)
            return
        reason = refusal(self.course, command, batch)
        if reason:
            self._replies.append((command.step, Refused(reason)))
        elif command.kind.pivot and not self._follows_event and self._has_overdue_timeout():
            self._held_pivots[command.step] = command
            if expected is None:  # 0.2.0 would expect the pivot's start here, and park the saga
                self._note_marker()
        elif expected is not None:
            self._changed(expected, f"requests {_call(command)}")
        elif self._may_exceed_journal():
            self._note(
                Started(
                    command.step,
                    command.name,
                    command.arguments,
                    command.kind,
                    context=command.context,
                )
            )

    def _has_overdue_timeout(self) -> bool:
        """Compare recorded times only, so that a replay holds the same pivots."""
        return self._timers.has_overdue_timeout(self._time_ms)

    def _may_exceed_journal(self) -> bool:
        if self._timers.has_unconfirmed_firing:
            return self._verify_timers(exceeds_journal=True)
        return self.phase is Phase.FORWARD

    def _ask_event(self, command: EventAsked) -> None:
        expected = self._expected()
        if isinstance(expected, Awaited) and expected.event == command.event:
            self.course.apply(self._history.popleft(), standing=True)
        elif expected is not None:
            return self._changed(expected, f"waits for event {command.name}")
        elif self._may_exceed_journal():
            self._note(Awaited(command.event, command.name, command.shape))
        self._awaited[command.event] = command.name
        return None

    def _remark(self, event: Progress | SetAside | Validated) -> None:
        """Record an optional event, unless an earlier execution of the function already did."""
        if self._expected() is None and self.phase is Phase.FORWARD:
            if isinstance(event, Progress):
                is_known = event.value == self.course.progress
            else:
                is_known = event.sent in self.course.set_aside
            if not is_known:
                self._note(event)

    def _ask_version(self, key: StepId, name: str, newest: int) -> None:
        expected, number = self._expected(), 0  # 0: older code passed this point without asking
        if isinstance(expected, Version) and expected.key == key:
            self._history.popleft()
            number = expected.number
        elif expected is None and self.phase is Phase.FORWARD:
            number = newest
            self._note(Version(key, name, number))
        self._replies.append((key, VersionIs(number)))

    def _abandon(self, key: StepId) -> None:
        step = self.course.step(key) if key in self.course.steps else None
        if self._held_pivots.pop(key, None) is not None:
            self._replies.append((key, GivenUp()))
        elif step is None:
            self._timers.cancel(key)
            self._sleeps.pop(key, None)
            self._awaited.pop(key, None)
            self._ready.pop(key, None)
            if self._alarms.pop(key, None) is not None:
                self._do(Stop(key))
        elif not holds_cancellation_back(self.course, step):
            step.is_given_up = True
            self._ready.pop(key, None)

    # Responses to the saga function.

    def _tell(self, key: StepId, response: Answer, time_ms: int) -> None:
        self._time_ms = max(self._time_ms, time_ms)
        if not isinstance(response, VersionIs | Refused):
            self._follows_event = isinstance(response, Arrived)
        if self._outcome is None:
            self.phase = Phase.TURNING
            self._do(Reply(key, response, self._time_ms))
        elif isinstance(response, StepFailure):
            self._unheard = self._unheard or Cause(response.error, response.message)
        elif isinstance(response, DeclaredError):
            name = self.course.step(key).started.name
            self._unheard = self._unheard or Cause("", "", name, response.value)

    def _give_answer(self) -> None:
        key = next(iter(self._ready))
        response = self._ready.pop(key)
        time_ms = max(self._time_ms, self._clock_ms)
        self._save_timers()
        self._follows_timely_event = False
        if isinstance(response, Woken):
            fired = self._timers.fire(key, time_ms)
            response = Woken(fired.is_early)
            self._note(Slept(key, time_ms, fired.origin))
        else:
            self._timers.next_turn()
            self._note(Ended(key, response, time_ms))
        self._tell(key, response, time_ms)

    def _next_arrival(self) -> tuple[StepId, Sent] | None:
        """Return the earliest awaited event and its wait, unless a timer was due before it."""
        if self._outcome is None and self._awaited:
            for sent in self.course.unheard.values():
                for key, name in self._awaited.items():
                    if sent.name == name:
                        due_ms = self._timers.earliest_due_ms()
                        is_first = due_ms is None or self._sent_ms[sent.id] <= due_ms
                        return (key, sent) if is_first else None
        return None

    def _save_timers(self) -> None:
        for record in self._timers.unsaved():
            self._note(record)

    def _arrival(self, sent: Sent) -> Arrived:
        return self._arrivals.deliver(sent, self.course.shapes.get(sent.name, b""))

    def _give_event(self, key: StepId, sent: Sent) -> None:
        time_ms = max(self._time_ms, self._clock_ms)
        del self._awaited[key]
        self._save_timers()
        self._timers.next_turn()
        self._follows_timely_event = self._is_timely(sent)
        self._note(Received(key, sent.id, time_ms))
        self._tell(key, self._arrival(sent), time_ms)

    # Inputs from the engine and the log.

    def _answered(self, event: StepAnswered) -> None:
        step, operation_state = self._at_work(event, Call, Stop)
        if event.operation is Operation.COMPENSATION and isinstance(event.answer, DeclaredError):
            raise self._refuse(event)
        operation_state.out = None
        self._clock_ms = max(self._clock_ms, event.clock_ms)
        if not step.undone:  # otherwise an operator has skipped its compensation
            self._take(step, event)
        is_forward = self.phase is Phase.FORWARD
        if event.is_final and is_forward and holds_cancellation_back(self.course, step):
            assert isinstance(event.answer, StepFailure)
            self._park(f"{step.started.name} would be retried indefinitely: {event.answer.message}")
        self._go_on()

    def _take(self, step: Step, event: StepAnswered) -> None:
        match event.answer:
            case StepFailure() as failure:
                self._note(Failed(step.id, event.operation, failure, event.counts))
                self._park_if_hopeless(step, failure)
            case Result(value) if event.operation is Operation.STEP:
                step.result = value
            case Result():
                self._note(CompensationEnded(step.id))
            case DeclaredError() as declared if step.id in self.course.children.attached:
                self._note(Failed(step.id, event.operation, declared, counts=False))
            case DeclaredError() as declared if step.manner is Manner.PLAIN:
                step.declared = declared
            case DeclaredError() as declared:
                self._note(Failed(step.id, event.operation, declared, counts=False))
            case GivenUp():
                step.unsure = True

    def _park_if_hopeless(self, step: Step, failure: StepFailure) -> None:
        limit = step.started.kind.compensation_attempts
        if step.undo is not None and limit and step.undo.counted >= limit:
            last_error = ": ".join(filter(None, (failure.error, failure.message)))
            reason = (
                f"the compensation of {step.started.name} failed {limit} times, last: {last_error}"
            )
            self._note(Parked(reason, step.id))

    def _not_now(self, event: NotNow) -> None:
        """Schedule another call. As after a crash, the first call may have taken effect."""
        step, operation_state = self._at_work(event, Call, Stop)
        operation_state.out = None
        operation_state.failures += 1
        step.unsure |= event.operation is Operation.STEP
        self._go_on()

    def _closed(self, event: Closed) -> None:
        step, operation_state = self._at_work(event, Close)
        operation_state.out = None
        operation_state.closed = True
        self._clock_ms = max(self._clock_ms, event.clock_ms)
        if event.operation is Operation.STEP:
            step.result = event.result
        elif event.result is not None and not step.undone:
            self._note(CompensationEnded(step.id))
        self._go_on()

    def _child_noted(self, event: ChildNoted) -> None:
        record = event.record
        if record.step not in self.course.steps:
            raise self._refuse(event)
        if isinstance(record, ChildLinked):
            if should_record(self.course, record):
                self._note(record)
        elif self.course.children.is_attached((record.step, record.saga)):
            self._note(record)
        self._go_on()

    def _marker_needed(self, event: MarkerNeeded) -> None:
        self._note_marker()
        self._go_on()

    def _note_marker(self) -> None:
        is_ending = bool(self._sent) and isinstance(self._sent[-1], Done)
        if not (self.course.has_marker or is_ending):
            self._note(FormatMarker())

    def _at_work(self, event: StepAnswered | NotNow | Closed, *actions: type) -> tuple[Step, Work]:
        step = self.course.steps.get(event.step)
        operation_state = None if step is None else step.of(event.operation)
        if step is None or operation_state is None or not isinstance(operation_state.out, actions):
            raise self._refuse(event)
        self.course.step(event.step)
        return step, operation_state

    def _due(self, event: Due) -> None:
        self._clock_ms = max(self._clock_ms, event.clock_ms)
        if self._alarms.pop(event.sleep, None) is not None:
            if event.sleep == DEADLINE:
                self._is_late = True
            else:
                self._fire_up_to(event.sleep)
        self._go_on()

    def _fire_up_to(self, sleep: StepId) -> None:
        """Queue a timer behind those due earlier, since overdue timers fire in any order."""
        due_ms = self._timers.open[sleep].due_ms
        earlier = [key for key, ms in self._alarms.items() if ms < due_ms and key != DEADLINE]
        for key in sorted(earlier, key=self._alarms.__getitem__):
            del self._alarms[key]
            self._do(Stop(key))
            self._ready[key] = Woken()
        self._ready[sleep] = Woken()

    def _stands(self, event: EntryStands) -> None:
        is_own = event.entry.token == self._token
        if event.number > self._number or (
            is_own and event.number == self._number and not self._sent
        ):
            raise self._refuse(event)
        if event.number < self._number:
            return  # already seen
        self._number += 1
        self._read_times(event.entry)
        appended, self._sent = self._sent, ()
        if is_own:
            self._confirm(event.entry)
        elif self._is_overtaken_by(event.entry):
            self._leave()
        else:
            self._pending[:0] = [
                journal_event for journal_event in appended if not isinstance(journal_event, Done)
            ]
            for journal_event in event.entry.events:
                self._hear(journal_event)
        if self.phase in (Phase.FORWARD, Phase.BACKWARD):
            self._go_on()

    def _is_overtaken_by(self, entry: Entry) -> bool:
        """Return whether another writer's entry means that this owner must release the saga."""
        if any(isinstance(event, Owner) for event in entry.events):
            return True
        return not self._owns and not _is_message(entry)

    def _stands_parked(self, event: EntryStands) -> None:
        """Release the saga once the park is durable, or once another writer has taken charge."""
        if event.number < self._number:
            return
        self._number += 1
        appended, self._sent = self._sent, ()
        if _is_message(event.entry):  # an event's sender does not check whether the saga is parked
            self._pending[:0] = appended
        if self._pending and (event.entry.token == self._token or _is_message(event.entry)):
            self._write()
        else:
            self._leave(self.course.parked)

    def _confirm(self, entry: Entry) -> None:
        """Handle a durable entry of this owner: the operations that it starts may now run."""
        self._stood += len(entry.events)
        for event in entry.events:
            match event:
                case Ended():
                    pass  # already delivered to the saga function
                case Owner():
                    self._owns = True
                case Started(step, attempt=attempt):
                    self.course.step(step).work.stand(attempt)
                case Retried(step, operation, attempt):
                    self.course.work(step, operation).stand(attempt)
                case CompensationStarted(step, attempt=attempt):
                    self.course.work(step, Operation.COMPENSATION).stand(attempt)
                case ChildLinked(step, saga):
                    self.course.children.written.add((step, saga))
                case FormatMarker():
                    self.course.is_marker_written = True
                case Done():
                    self.course.apply(event, standing=True)
                    self.phase = Phase.ENDED
                    self._do(Tell(event))

    def _hear(self, event: JournalEvent) -> None:
        """Apply a durable event that does not involve the saga function, such as an operator's."""
        self.course.apply(event, standing=True)
        match event:
            case Skipped(step) if self.course.skipped and self.course.skipped[-1] is event:
                self._stop_compensating(self.course.step(step))
                if self.phase is Phase.FORWARD:
                    # The skipped step's effect remains, so the saga must not complete normally.
                    self._go_back(Cause("Skipped", f"{event.by}: {event.reason}"))
            case CancelRequested() if self.phase is Phase.FORWARD:
                pivot = self.course.pivot
                if pivot is None or not pivot.work.stands:
                    self._go_back(_cancelled(event))
            case Compensating() if self.phase is Phase.FORWARD:  # requested by an operator
                self._turn_back()

    def _stop_compensating(self, step: Step) -> None:
        if step.undo is not None and isinstance(step.undo.out, Call):
            step.undo.out = Stop(step.id)
            self._do(step.undo.out)

    def _gone(self, event: Gone) -> None:
        self._leave()

    def _leave(self, parked: str = "") -> None:
        self.phase = Phase.LEFT
        self._do(Leave(parked))

    def _nothing(self, event: Event) -> None:
        pass

    # Deriving the next actions.

    def _go_on(self) -> None:
        """Make all progress that the current state allows."""
        while self.phase is Phase.FORWARD:
            if self._replies:
                key, reply = self._replies.popleft()
                self._tell(key, reply, self._time_ms)
            elif self._held_pivots and self._outcome is None and not self._has_overdue_timeout():
                command = self._held_pivots.pop(next(iter(self._held_pivots)))
                self._ask_step(command, [command])
            elif self._history:
                self._replay()
            elif self._outcome is None and self._must_time_out():
                self._look_at_the_deadline()
            elif arrival := self._next_arrival():
                self._give_event(*arrival)
            elif self._ready:
                self._give_answer()
            else:
                if self._outcome is not None:
                    self._judge(self._outcome)
                if self._must_time_out():
                    self._look_at_the_deadline()
                self._work()
                if not self._ready:
                    break
        if self.phase is Phase.BACKWARD:
            self._work()
        if self.phase in (Phase.FORWARD, Phase.BACKWARD, Phase.PARKED):
            self._write()

    def _judge(self, outcome: Outcome) -> None:
        """Compensate or park the saga if its function ended with a failure."""
        cause = outcome.cause if isinstance(outcome, Raised) else self._unheard
        if cause is None or self.course.is_in_pivot:
            return
        if self.course.is_past_pivot:
            self._park(
                "past the pivot nothing is compensated, but the saga function raised "
                f"{_told(cause)}"
            )
        else:
            self._go_back(cause)

    def _is_timely(self, sent: Sent) -> bool:
        return self._deadline_ms is not None and self._sent_ms[sent.id] <= self._deadline_ms

    def _must_time_out(self) -> bool:
        """Return True if the saga's deadline has passed and nothing takes precedence over it."""
        deadline_ms = self._deadline_ms
        if deadline_ms is None or not (self._is_late or self._clock_ms > deadline_ms):
            return False
        if self._sent and isinstance(self._sent[-1], Done):
            return False
        pivot = self.course.pivot
        if pivot is not None and not pivot.has_ended:
            # Once its start may be in the journal, the pivot's outcome decides.
            return pivot.started in self._pending and not self._follows_timely_event
        if self._outcome is not None:
            return not self._follows_timely_event or bool(self.course.open)
        timely = {sent.name for sent in self.course.unheard.values() if self._is_timely(sent)}
        due_ms = self._timers.earliest_due_ms()
        may_await = due_ms is not None and due_ms <= deadline_ms
        return not (timely and (may_await or timely.intersection(self._awaited.values())))

    def _look_at_the_deadline(self) -> None:
        """Cancel the saga at its deadline. Past the pivot, the request is only recorded."""
        if self.phase is Phase.FORWARD:
            self._deadline_ms = None
            steps = [step.started.name for step in self.course.open.values() if not step.has_ended]
            unfinished = f", and {', '.join(dict.fromkeys(steps))} had not ended" if steps else ""
            request = CancelRequested(
                DEADLINE, f"it took longer than {self._timeout:.10g} s{unfinished}"
            )
            self._note(request)
            if not self.course.is_past_pivot:
                self._go_back(_cancelled(request))

    def _go_back(self, cause: Cause) -> None:
        self._turn_back()
        self._note(Compensating(cause))

    def _turn_back(self) -> None:
        """Stop running the saga function, and withdraw the steps whose start is still buffered."""
        self.phase = Phase.BACKWARD
        for event in self._pending:
            if isinstance(event, Started):
                self.course.withdraw(event.step)
                self._stood += 1
        self._pending = [pending for pending in self._pending if not isinstance(pending, Started)]
        for step in self.course.open.values():
            step.close_after = None
        self._child_stops.forget_positions()
        for sleep in self._alarms:
            self._do(Stop(sleep))
        self._alarms.clear()
        self._sleeps.clear()
        self._awaited.clear()
        self._history.clear()
        self._ready.clear()

    def _park(self, reason: str) -> None:
        self._history.clear()
        if self._was_parked == reason and not self._owns:
            return self._leave(reason)  # the journal already records this reason
        self._note(Parked(reason))
        self.phase = Phase.PARKED
        return None

    def _work(self) -> None:
        """Emit the actions that are due and not yet in flight."""
        if self._sleeps and self.phase is Phase.FORWARD:
            self._save_timers()
            for sleep, due_ms in self._sleeps.items():
                self._do(Sleep(sleep, due_ms))
            self._alarms |= self._sleeps
            self._sleeps.clear()
        if self.phase is Phase.FORWARD and self._outcome is None and not self.course.open:
            self._say_what_is_waited_for()
        if not self._owns:
            return
        is_backward = self.phase is Phase.BACKWARD
        for step in self.course.stir():
            if is_backward and step.undone:
                continue
            if step.id in self.course.children.attached:
                stopped = children_to_stop(self.course, step, *next_move(self.course, step))
                self._child_stops.add(stopped, self._noted)
            if not step.has_ended or (is_backward and step.undo is not None):
                self._work_on(step)
        for step in self.course.compensable() if is_backward else ():
            self._note(CompensationStarted(step.id, step.result))
        for link in self._child_stops.take_due(self._stood):
            self._do(StopChild(link))

    def _say_what_is_waited_for(self) -> None:
        """Record for operators what the function waits for, unless it is only a short sleep."""
        due = [due_ms for sleep, due_ms in self._alarms.items() if sleep != DEADLINE]
        idle = Resting(tuple(dict.fromkeys(self._awaited.values())), min(due, default=None))
        time_ms = max(self._time_ms, self._clock_ms)
        is_long = bool(idle.events) or (due and min(due) - time_ms >= REST_MS_MIN)
        if is_long and idle != self.course.resting:
            self._note(idle)

    def _work_on(self, step: Step) -> None:
        action, response = next_move(self.course, step)
        if action is Move.WAIT or waits_for_children(self.course, step, action, response):
            return
        is_compensating = step.undo is not None
        operation = Operation.COMPENSATION if is_compensating else Operation.STEP
        operation_state = step.undo or step.work
        match action:
            case Move.CALL:
                self._call(step, operation, operation_state)
            case Move.END if self.phase is Phase.BACKWARD:
                self._note(CompensationEnded(step.id, needed=False))
            case Move.END if response is not None:
                self._ready[step.id] = response
            case Move.CLOSE:
                self._close(step, operation, operation_state)
            case Move.RETRY:
                self._note(Retried(step.id, operation))
            case Move.STOP:
                operation_state.out = Stop(step.id)
                self._do(operation_state.out)
            case Move.COMPENSATE:
                outcome = None if self.phase is Phase.BACKWARD else response
                self._note(CompensationStarted(step.id, step.result, answer=outcome))

    def _call(self, step: Step, operation: Operation, operation_state: Work) -> None:
        operation_state.called = True
        result = step.result if operation is Operation.COMPENSATION else None
        operation_state.out = Call(
            step.started, operation, operation_state.attempt, result, operation_state.failures
        )
        self._do(operation_state.out)

    def _close(self, step: Step, operation: Operation, operation_state: Work) -> None:
        """Fence a step once the reason is durable; otherwise a new owner would call it again."""
        if step.close_after is None:
            step.close_after = self._noted
        if self._stood >= step.close_after:
            step.close_after = None
            operation_state.out = Close(step.started, operation, operation_state.attempt)
            self._do(operation_state.out)
        else:
            self.course.step(step.id)  # keep it dirty

    # Writing the journal.

    def _note(self, event: JournalEvent) -> None:
        """Apply an event and buffer it for the next append."""
        self.course.apply(event, standing=False)
        self._pending.append(event)
        self._noted += 1

    def _write(self) -> None:
        """Append as many buffered events as fit in an entry, unless an append is in flight."""
        if self._sent:
            return
        events = self._pending[:EVENTS_MAX]
        self._pending = self._pending[EVENTS_MAX:]
        done = None if self._pending else self._done()
        if done is not None:
            events.append(done)
        if events:
            self._sent = tuple(events)
            self._do(Append(self._number, self._sent))

    def _done(self) -> Done | None:
        """Return the saga's final event if no work remains, or None."""
        if self.phase is Phase.FORWARD and isinstance(self._outcome, Returned):
            if not self.course.open and self._unheard is None:
                return Done(State.COMPLETED, self._outcome.value)
        elif self.phase is Phase.BACKWARD and self.course.is_undone:
            skipped = (*self.course.skipped, *self.course.children.skipped)
            state = State.FAILED_TO_COMPENSATE if skipped else State.COMPENSATED
            return Done(state, cause=self.course.cause, skipped=skipped)
        return None

    def _do(self, action: Action) -> None:
        self._actions.append(action)

    def _refuse(self, event: Event) -> ProtocolError:
        return ProtocolError(f"{event!r} is illegal for {self!r}")

    def __repr__(self) -> str:
        steps = self.course.steps.values()
        ended = sum(step.has_ended for step in steps)
        return f"<Saga {self.phase} entry {self._number}, {ended}/{len(steps)} steps ended>"


_OF_THE_FUNCTION = (Started, Ended, Slept, Version, Awaited, Received)


def _is_message(entry: Entry) -> bool:
    """Return whether the entry only sends events, and so comes from no owner or operator."""
    return all(isinstance(event, Sent) for event in entry.events)


def _is_of_the_deadline(event: JournalEvent) -> bool:
    return isinstance(event, CancelRequested) and event.by == DEADLINE


def _cancelled(request: CancelRequested) -> Cause:
    return Cause("Cancelled", f"{request.by}: {request.reason}")


def _told(cause: Cause) -> str:
    return ": ".join(filter(None, (cause.error or cause.step, cause.message)))


def _call(step: Started | StepAsked) -> str:
    return f"step {step.name} with {to_text(step.arguments):.{SHOWN_MAX}}"


def _shown(event: JournalEvent) -> str:
    match event:
        case Started():
            return _call(event)
        case Ended(step, response):
            return f"{type(response).__name__} of step {step}"
        case Slept(sleep):
            return f"the end of sleep {sleep}"
        case Version(_, name):
            return f"the version check {name!r}"
        case Awaited(_, name):
            return f"the wait for event {name}"
        case Received(_, (name, _)):
            return f"event {name}"
    return type(event).__name__


_S = Saga

RULES: dict[tuple[Phase, type], Callable[..., None]] = {
    (Phase.NEW, Opened): _S._opened,
    # No other input is accepted until the activation has ended.
    (Phase.TURNING, Turned): _S._turned,
    (Phase.TURNING, Unfit): _S._unfit,
    (Phase.FORWARD, StepAnswered): _S._answered,
    (Phase.FORWARD, NotNow): _S._not_now,
    (Phase.FORWARD, Closed): _S._closed,
    (Phase.FORWARD, ChildNoted): _S._child_noted,
    (Phase.FORWARD, MarkerNeeded): _S._marker_needed,
    (Phase.FORWARD, Due): _S._due,
    (Phase.FORWARD, EntryStands): _S._stands,
    (Phase.FORWARD, Gone): _S._gone,
    # ActivationCompleted is absent: a compensating saga never runs its function again.
    (Phase.BACKWARD, StepAnswered): _S._answered,
    (Phase.BACKWARD, NotNow): _S._not_now,
    (Phase.BACKWARD, Closed): _S._closed,
    (Phase.BACKWARD, ChildNoted): _S._child_noted,
    (Phase.BACKWARD, MarkerNeeded): _S._marker_needed,
    (Phase.BACKWARD, Due): _S._nothing,
    (Phase.BACKWARD, EntryStands): _S._stands,
    (Phase.BACKWARD, Gone): _S._gone,
    (Phase.PARKED, StepAnswered): _S._nothing,
    (Phase.PARKED, NotNow): _S._nothing,
    (Phase.PARKED, Closed): _S._nothing,
    (Phase.PARKED, ChildNoted): _S._nothing,
    (Phase.PARKED, MarkerNeeded): _S._nothing,
    (Phase.PARKED, Due): _S._nothing,
    (Phase.PARKED, EntryStands): _S._stands_parked,
    (Phase.PARKED, Gone): _S._gone,
}
"""The handler of every legal pair of phase and input. The final phases ignore late inputs."""

for _phase in (Phase.ENDED, Phase.LEFT):
    RULES |= {
        (_phase, event): _S._nothing
        for event in (
            StepAnswered,
            NotNow,
            Closed,
            ChildNoted,
            MarkerNeeded,
            Due,
            EntryStands,
            Gone,
        )
    }
