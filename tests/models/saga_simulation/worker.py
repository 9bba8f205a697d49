"""Simulated workers that run sagas, crash, pause, and take over from each other."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING, Any

from syncpoint.coordinator.model import MemberId, RunId, TransactionId, id_time_ms
from syncpoint.saga.core.events import (
    ActivationCompleted,
    AppendEntry,
    BeginCall,
    CallAdmitted,
    CallCompleted,
    CallDeferred,
    CallStep,
    CallWaiting,
    CancelOperation,
    CheckMark,
    EndBackoff,
    EntryRecorded,
    FenceStep,
    FunctionRaised,
    JournalLoaded,
    JournalPurged,
    MarkChecked,
    ReleaseSaga,
    ReportOutcome,
    ResumeFunction,
    SagaInput,
    StartFunction,
    StartTimer,
    StepCommand,
    StepFenced,
    TimerDue,
)
from syncpoint.saga.core.model import (
    UNLOADED,
    JournalEntry,
    MarkValidated,
    OperationKind,
    StepAbandoned,
    StepFailure,
    StepId,
    StepMode,
    StepOutcome,
)
from syncpoint.saga.core.protocol import SagaPhase, SagaStateMachine
from syncpoint.saga.journal import codec
from syncpoint.saga.journal.store import DUE_AT_EVENT
from tests.models.saga_simulation.checker import BY_HAND
from tests.models.saga_simulation.function import SimulatedFunction
from tests.models.saga_simulation.services import Unavailable

if TYPE_CHECKING:
    from tests.models.saga_simulation.world import World

SAGA = "order-42"
NEWEST_CODE = 2
LOST = Unavailable("no answer came")


class Worker:
    """A worker process, which restarts as a new member after each crash."""

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        self.name = f"W{number}"
        self.member = MemberId("")
        self.sessions: dict[RunId, Session] = {}
        self.is_alive = False
        self.awake_at = 0.0
        self.code = 1 if world.chance("old-code", 1.0) else NEWEST_CODE
        self._scan_counts: dict[RunId, int] = {}

    def begin(self) -> None:
        """Start the process."""
        self.is_alive = True
        self.member = MemberId(self.world.token())
        self.sessions = {}
        self._scan_counts = {}
        self.world.at(0.5 + self.world.random(), self.scan, self.member)
        if self.world.chance("crash", 1.0):
            self.world.at(6.0 * self.world.random() ** 2, self.crash, self.member)

    def crash(self, member: MemberId) -> None:
        if member != self.member or not self.is_alive or self.world.healed:
            return
        self.world.trace_event(self.name, "crashes")
        self.is_alive = False
        self.world.at(2.0 * self.world.random(), self.begin)

    def heal(self) -> None:
        self.awake_at = 0.0
        self.code = NEWEST_CODE
        if not self.is_alive:
            self.begin()

    def start(self) -> None:
        """Start the saga under its id, as a caller does."""
        if self.is_alive:
            run = self.world.new_run()
            session = self.sessions[run] = Session(self, run, begins=True)
            session.post(JournalLoaded(()))

    def take_existing_run(self) -> None:
        """Take over the run that already holds the saga's id."""
        saga = self.world.register.sagas.find(SAGA)
        if saga is not None and saga.ended_ms is None and saga.start.run not in self.sessions:
            self.take(saga.start.run)

    def take(self, run: RunId) -> None:
        self.sessions[run] = Session(self, run)
        self.sessions[run].open()

    def scan(self, member: MemberId) -> None:
        """Scan for sagas whose owner is dead or has stalled."""
        world = self.world
        if member != self.member or not self.is_alive:
            return
        if world.now < self.awake_at:
            world.at(self.awake_at - world.now, self.scan, member)
            return
        for saga in world.register.sagas.runnable(world.clock_ms, None, 10, None):
            run = saga.start.run
            session = self.sessions.get(run)
            if session is not None and not session.has_left:
                session.poll_journal()
                if not world.chance("members-wrong", 0.5):
                    continue  # otherwise this process takes the saga over from itself
            scans = self._scan_counts[run] = self._scan_counts.get(run, 0) + 1
            if not world.is_owner_alive(run) or world.random() < 0.02 * scans:
                self._scan_counts[run] = 0
                self.take(run)
        world.at(0.5 + world.random(), self.scan, member)


class Session:
    """One worker's driver for one saga: performs the core's actions and posts the results."""

    def __init__(self, worker: Worker, run: RunId, *, begins: bool = False) -> None:
        self.worker = worker
        self.begins = begins
        """True if the first entry is written together with the start record."""
        self.world = worker.world
        self.run = run
        self.token = self.world.token()
        began_ms = id_time_ms(TransactionId(run))
        self.core = SagaStateMachine(
            self.token, worker.member, began_ms, self.world.options.timeout
        )
        self.function = SimulatedFunction(parks=self.world.plan.parks)
        self.world.functions.append(self.function)
        self.has_left = False
        self._deadline_ms = began_ms + 1000 * (self.world.options.timeout or inf)
        self._is_late = False
        """The last call was requested before the saga's deadline, and admitted after it."""
        self._calls: dict[tuple[StepId, OperationKind], object] = {}
        self._in_backoff: dict[StepId, tuple[CallStep, object]] = {}
        self._events: deque[SagaInput] = deque()

    def open(self) -> None:
        self.request("log", lambda: tuple(self.world.entries(self.run)), self._on_loaded)

    def _on_loaded(self, entries: tuple[JournalEntry, ...] | Unavailable) -> None:
        if isinstance(entries, Unavailable):
            self.has_left = True
        else:
            self.world.trace_event(
                self.worker.name, f"opens {self.run[-4:]} with {len(entries)} entries"
            )
            self.post(JournalLoaded(entries))

    def poll_journal(self) -> None:
        """Poll the journal for entries that an operator has written."""
        if self.core.phase is SagaPhase.NEW:
            return
        number = self.core.next_entry
        self.request(
            "log", lambda: self.world.entries(self.run, number)[:1], self._on_polled, number
        )

    def _on_polled(self, entries: list[JournalEntry] | Unavailable, number: int) -> None:
        if isinstance(entries, list) and entries:
            self.post(EntryRecorded(number, entries[0]))

    # Messages.

    def request(
        self, server: str, operation: Callable[[], Any], then: Callable[..., None], *more: Any
    ) -> None:
        """Run `operation` on a server and pass its response, or `Unavailable`, to `then`."""
        member, world = self.worker.member, self.world

        def arrive(*, again: bool) -> None:
            if world.is_down(server):
                response: Any = LOST
            else:
                try:
                    response = operation()
                except Unavailable as refused:
                    response = refused
            if again:
                return
            if world.chance("duplicate", 0.2):
                world.at(world.delay() + 2.0 * world.random(), lambda: arrive(again=True))
            if world.chance("lost-answer", 0.2):
                response = LOST
            world.at(world.delay() + (0.3 if response is LOST else 0.0), receive, response)

        def receive(response: Any) -> None:
            worker = self.worker
            if worker.member != member or not worker.is_alive or self.has_left:
                return
            if world.now < worker.awake_at:
                world.at(worker.awake_at - world.now + 0.001, receive, response)
            elif world.chance("pause", 0.03):
                worker.awake_at = world.now + 10.0 * world.random()
                world.trace_event(worker.name, f"sleeps until {worker.awake_at:.3f}")
                world.at(worker.awake_at - world.now, receive, response)
            else:
                then(response, *more)

        world.at(world.delay(), lambda: arrive(again=False))

    def request_with_retries(
        self, server: str, operation: Callable[[], Any], then: Callable[..., None]
    ) -> None:
        """Repeat the request until a response arrives."""

        def on_response(response: Any) -> None:
            if isinstance(response, Unavailable):
                self.request_with_retries(server, operation, then)
            else:
                then(response)

        self.request(server, operation, on_response)

    # The loop.

    def post(self, event: SagaInput) -> None:
        self._events.append(event)
        while self._events and not self.has_left:
            self.world.trace_event(self.worker.name, self._events[0])
            for action in self.core.step(self._events.popleft()):
                self.perform(action)
        is_idle = not self.has_left and self.core.idle_until_ms > self.world.clock_ms
        if is_idle and self.world.chance("unload", 0.5):
            self._unload()

    def _unload(self) -> None:
        """Give the saga up with an entry, and mark it in a second request. Neither is retried."""
        world, run, number = self.world, self.run, self.core.next_entry
        due_ms = int(min(self.core.idle_until_ms, DUE_AT_EVENT))
        entry = JournalEntry(world.token(), world.clock_ms, (UNLOADED,))
        written = codec.encode_entry(entry, run=run, number=number)

        def mark() -> bool:
            return world.register.sagas.set_due_time(run, number + 1, due_ms)

        def appended(stored: JournalEntry | Unavailable | None) -> None:
            if stored == entry:
                self.request("log", mark, lambda _: None)
                self.has_left = True
            elif isinstance(stored, JournalEntry):
                world.coverage["an entry overtook an unloading"] += 1

        self.request("log", lambda: world.append(run, number, written, {}), appended)

    def perform(self, action: Any) -> None:
        match action:
            case StartFunction():
                plan = self.world.plan
                self._events.appendleft(
                    self._turn(self.function.begin(plan.main(self.function, self.worker.code)))
                )
            case ResumeFunction(key, response):
                self._events.appendleft(self._turn(self.function.reply(key, response)))
            case AppendEntry():
                self._append(action)
            case CallStep():
                self._call(action)
            case BeginCall(call):
                self.world.checkers[self.run].check_admission(call, is_late=self._is_late)
                self._begin(call, self._calls[call.started.step, call.operation])
            case EndBackoff(step) if step in self._in_backoff:
                self._send(*self._in_backoff[step])
            case CheckMark(_, mark):
                outcome = (BY_HAND, "") if mark.result == BY_HAND else (None, "wrong type")
                self._events.append(MarkChecked(MarkValidated(mark.step, mark.number, *outcome)))
            case FenceStep():
                self._fence(action)
            case StartTimer(sleep, due_ms):
                self._wait(max(due_ms - self.world.clock_ms, 0) / 1000, self._fire_timer, sleep)
            case CancelOperation(key):
                self._stop(key)
            case ReportOutcome(done):
                self.world.checkers[self.run].check_reported_outcome(done)
                self.has_left = True
            case ReleaseSaga():
                self.world.trace_event(self.worker.name, f"leaves {action.parked}")
                self.world.coverage["overtaken"] += not action.parked
                seen = self.world.entries(self.run)[: self.core.next_entry]
                self.world.checker_for(self.run).check_release(action, self.worker.member, seen)
                self.has_left = True

    def _turn(self, activation: ActivationCompleted) -> ActivationCompleted:
        checker = self.world.checker_for(self.run)
        for command in activation.commands:
            if isinstance(command, StepCommand) and self.core._history:
                checker.check_replayed_step(command.step, self.function.asked_after[command.step])
        if isinstance(activation.outcome, FunctionRaised) and not activation.outcome.is_undeclared:
            checker.may_park = True
        return activation

    def _wait(self, seconds: float, then: Callable[..., None], *more: Any) -> None:
        """Call `then` after a delay: never if the worker crashes, and later if it is paused."""
        member = self.worker.member

        def awake() -> None:
            worker = self.worker
            if worker.member != member or not worker.is_alive or self.has_left:
                return
            if self.world.now < worker.awake_at:
                self.world.at(worker.awake_at - self.world.now + 0.001, awake)
            else:
                then(*more)

        self.world.at(seconds, awake)

    def _fire_timer(self, sleep: StepId) -> None:
        self.post(TimerDue(sleep, self.world.clock_ms))

    def _append(self, action: AppendEntry) -> None:
        events = self.core.journal_state.assign_attempt_ids(action.events, self.world.draw)
        entry = JournalEntry(self.token, self.world.clock_ms, events)
        written = codec.encode_entry(entry, run=self.run, number=action.number)

        begins = self.begins and action.number == 0

        def appended(stored: JournalEntry | None) -> None:
            self.post(JournalPurged() if stored is None else EntryRecorded(action.number, stored))
            if stored is None and begins:
                self.worker.take_existing_run()

        if self.world.chance("crash-at-append", 0.15):
            if self.world.random() < 0.5:
                self.worker.crash(self.worker.member)
                return
            self.world.at(0.03 * self.world.random(), self.worker.crash, self.worker.member)
        asked_after = self.function.asked_after
        if begins:
            self.request_with_retries(
                "log", lambda: self.world.start(self.run, written, asked_after), appended
            )
            return
        self.request_with_retries(
            "log",
            lambda: self.world.append(self.run, action.number, written, asked_after),
            appended,
        )

    # Steps.

    def _call(self, call: CallStep) -> None:
        key = (call.started.step, call.operation)
        mark = self._calls[key] = object()
        if not self.world.chance("backlog", 0.8):
            self._begin(call, mark)
            return
        was_timely = self.world.clock_ms < self._deadline_ms

        def note() -> None:
            if self._calls.get(key) is mark:
                if self.world.random() < 0.7:
                    self.post(CallWaiting(*key, "limit"))
                self._wait(2.0 * self.world.random(), admit)

        def admit() -> None:
            if self._calls.get(key) is mark:
                self._is_late = was_timely and self.world.clock_ms > self._deadline_ms + 1
                is_stale = call.attempt is not None and self.world.random() < 0.3
                self.post(CallAdmitted(*key, self.world.clock_ms, is_stale))

        self._events.append(CallWaiting(*key))
        self._wait(0.2 * self.world.random(), note)

    def _begin(self, call: CallStep, mark: object) -> None:
        key = (call.started.step, call.operation)
        delay = 0.0 if not call.failures else 0.1 * 2 ** min(call.failures, 5) * self.world.random()
        self.world.checkers[self.run].check_call(*key, self.core.next_entry)
        self._in_backoff[call.started.step] = call, mark
        self._wait(0.0 if call.skip_backoff else delay, self._send, call, mark)

    def _send(self, call: CallStep, mark: object) -> None:
        if self._calls.get((call.started.step, call.operation)) is not mark:
            return  # it was stopped before it began
        if self._in_backoff.pop(call.started.step, None) is None:
            return  # an operator has ended its backoff
        world = self.world
        if call.operation is OperationKind.COMPENSATION:
            world.checkers[self.run].check_compensation_input(
                world.plan.steps[call.started.step], call.result
            )
        run, database, sent = self.run, world.database, world.now
        caller = self.worker.member
        server, work = {
            StepMode.PLAIN: ("service", lambda: world.services.call(run, call)),
            StepMode.BARRIER: ("database", lambda: database.run_barrier(run, call, caller, sent)),
            StepMode.TRANSACTIONAL: ("log", lambda: database.run_transaction(run, call)),
        }[call.started.kind.mode]
        self.request(server, work, self._on_response, call, mark)

    def _on_response(
        self, response: StepOutcome | Unavailable, call: CallStep, mark: object
    ) -> None:
        key = (call.started.step, call.operation)
        if self._calls.get(key) is not mark:
            return
        del self._calls[key]
        if self.world.chance("short", 0.3):
            self.world.coverage["ran short"] += 1
            self.post(CallDeferred(*key))
            return
        counts = True
        if isinstance(response, Unavailable):
            # An outage counts only for a plain step, and not for one with the default options.
            kind = call.started.kind
            has_defaults = kind.parks_after == 1 and call.operation is OperationKind.STEP
            counts = kind.mode is StepMode.PLAIN and not has_defaults
            response = StepFailure("Unavailable", str(response))
        self.post(CallCompleted(*key, response, self.world.clock_ms, counts))

    def _stop(self, step: StepId) -> None:
        for operation in OperationKind:
            if self._calls.pop((step, operation), None) is not None:
                mark = self._calls[step, operation] = object()
                self._wait(0.001, self._stopped, step, operation, mark)

    def _stopped(self, step: StepId, operation: OperationKind, mark: object) -> None:
        if self._calls.get((step, operation)) is mark:
            del self._calls[step, operation]
            self.post(CallCompleted(step, operation, StepAbandoned(), self.world.clock_ms))

    def _fence(self, action: FenceStep) -> None:
        step, operation, attempt = action.started.step, action.operation, action.attempt
        database = self.world.database

        def closed(result: bytes | None) -> None:
            self.world.coverage["closed a step that had happened"] += result is not None
            self.post(StepFenced(step, operation, result, self.world.clock_ms))

        if attempt is None:
            self.request_with_retries(
                "database", lambda: database.close_barrier(self.run, step, operation), closed
            )
        else:
            self.request_with_retries(
                "log", lambda: database.decide(self.run, step, operation, attempt), closed
            )
