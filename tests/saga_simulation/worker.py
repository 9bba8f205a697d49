"""Workers: processes that run sagas, crash, pause, and take over from each other."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from syncpoint.coordinator.model import MemberId, RunId, TransactionId, id_time_ms
from syncpoint.saga.core.commands import FunctionRaised, StepCommand
from syncpoint.saga.core.events import (
    ActivationCompleted,
    AppendEntry,
    CallCompleted,
    CallDeferred,
    CallStep,
    CancelOperation,
    EntryRecorded,
    FenceStep,
    JournalLoaded,
    JournalPurged,
    ReleaseSaga,
    ReportOutcome,
    ResumeFunction,
    SagaInput,
    StartFunction,
    StartTimer,
    StepFenced,
    TimerDue,
)
from syncpoint.saga.core.model import (
    JournalEntry,
    OperationKind,
    StepAbandoned,
    StepFailure,
    StepId,
    StepMode,
    StepOutcome,
)
from syncpoint.saga.core.protocol import SagaPhase, SagaStateMachine
from syncpoint.saga.journal import codec
from tests.saga_simulation.function import Function
from tests.saga_simulation.services import Unavailable

if TYPE_CHECKING:
    from tests.saga_simulation.world import World

SAGA = "order-42"
NEWEST_CODE = 2
LOST = Unavailable("no answer came")


class Worker:
    """One process at a time: a crash begins the next one."""

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        self.name = f"W{number}"
        self.member = MemberId("")
        self.sessions: dict[RunId, Session] = {}
        self.is_alive = False
        self.awake_at = 0.0
        self.code = 1 if world.chance("old-code", 1.0) else NEWEST_CODE
        self._looks: dict[RunId, int] = {}

    def begin(self) -> None:
        """A process starts."""
        self.is_alive = True
        self.member = MemberId(self.world.token())
        self.sessions = {}
        self._looks = {}
        self.world.at(0.5 + self.world.random(), self.look, self.member)
        if self.world.chance("crash", 1.0):
            self.world.at(6.0 * self.world.random() ** 2, self.crash, self.member)

    def crash(self, member: MemberId) -> None:
        if member != self.member or not self.is_alive or self.world.healed:
            return
        self.world.say(self.name, "crashes")
        self.is_alive = False
        self.world.at(2.0 * self.world.random(), self.begin)

    def heal(self) -> None:
        self.awake_at = 0.0
        self.code = NEWEST_CODE
        if not self.is_alive:
            self.begin()

    def start(self) -> None:
        """A caller comes with the saga's id."""
        if self.is_alive:
            run = self.world.draw_run()
            session = self.sessions[run] = Session(self, run, begins=True)
            session.post(JournalLoaded(()))

    def take_what_stands(self) -> None:
        """The saga had begun already when a caller came with its id."""
        found = self.world.register.sagas.find(SAGA)
        if found is not None and found.ended_ms is None and found.start.run not in self.sessions:
            self.take(found.start.run)

    def take(self, run: RunId) -> None:
        self.sessions[run] = Session(self, run)
        self.sessions[run].open()

    def look(self, member: MemberId) -> None:
        """Look for sagas whose owner is dead, or has been silent for long."""
        world = self.world
        if member != self.member or not self.is_alive:
            return
        if world.now < self.awake_at:
            world.at(self.awake_at - world.now, self.look, member)
            return
        for found in world.register.sagas.page(None, 10).runs:
            run = found.start.run
            session = self.sessions.get(run)
            if session is not None and not session.has_left:
                session.look_for_entries()
                if not world.chance("members-wrong", 0.5):
                    continue  # else this very process begins a second time
            looks = self._looks[run] = self._looks.get(run, 0) + 1
            if not world.is_owner_alive(run) or world.random() < 0.02 * looks:
                self._looks[run] = 0
                self.take(run)
        world.at(0.5 + world.random(), self.look, member)


class Session:
    """One worker at one saga: performs the core's actions, feeds the answers back."""

    def __init__(self, worker: Worker, run: RunId, *, begins: bool = False) -> None:
        self.worker = worker
        self.begins = begins
        """Its first entry is written together with the start record."""
        self.world = worker.world
        self.run = run
        self.token = self.world.token()
        began_ms = id_time_ms(TransactionId(run))
        self.core = SagaStateMachine(
            self.token, worker.member, began_ms, self.world.options.timeout
        )
        self.function = Function()
        self.world.functions.append(self.function)
        self.has_left = False
        self._calls: dict[tuple[StepId, OperationKind], object] = {}
        self._events: deque[SagaInput] = deque()

    def open(self) -> None:
        self.ask("log", lambda: tuple(self.world.entries(self.run)), self._opened)

    def _opened(self, entries: tuple[JournalEntry, ...] | Unavailable) -> None:
        if isinstance(entries, Unavailable):
            self.has_left = True
        else:
            self.world.say(self.worker.name, f"opens {self.run[-4:]} with {len(entries)} entries")
            self.post(JournalLoaded(entries))

    def look_for_entries(self) -> None:
        """Has a person written something?"""
        if self.core.phase is SagaPhase.NEW:
            return
        number = self.core.next_entry
        self.ask("log", lambda: self.world.entries(self.run, number)[:1], self._found, number)

    def _found(self, found: list[JournalEntry] | Unavailable, number: int) -> None:
        if isinstance(found, list) and found:
            self.post(EntryRecorded(number, found[0]))

    # Messages.

    def ask(
        self, server: str, operation: Callable[[], Any], then: Callable[..., None], *more: Any
    ) -> None:
        """Have a server do something, then hear the answer; `Unavailable` if none comes."""
        member, world = self.worker.member, self.world

        def arrive(*, again: bool) -> None:
            if world.is_down(server):
                answer: Any = LOST
            else:
                try:
                    answer = operation()
                except Unavailable as refused:
                    answer = refused
            if again:
                return
            if world.chance("duplicate", 0.2):
                world.at(world.delay() + 2.0 * world.random(), lambda: arrive(again=True))
            if world.chance("lost-answer", 0.2):
                answer = LOST
            world.at(world.delay() + (0.3 if answer is LOST else 0.0), hear, answer)

        def hear(answer: Any) -> None:
            worker = self.worker
            if worker.member != member or not worker.is_alive or self.has_left:
                return
            if world.now < worker.awake_at:
                world.at(worker.awake_at - world.now + 0.001, hear, answer)
            elif world.chance("pause", 0.03):
                worker.awake_at = world.now + 10.0 * world.random()
                world.say(worker.name, f"sleeps until {worker.awake_at:.3f}")
                world.at(worker.awake_at - world.now, hear, answer)
            else:
                then(answer, *more)

        world.at(world.delay(), lambda: arrive(again=False))

    def insist(self, server: str, operation: Callable[[], Any], then: Callable[..., None]) -> None:
        """Ask until an answer comes."""

        def heard(answer: Any) -> None:
            if isinstance(answer, Unavailable):
                self.insist(server, operation, then)
            else:
                then(answer)

        self.ask(server, operation, heard)

    # The loop.

    def post(self, event: SagaInput) -> None:
        self._events.append(event)
        while self._events and not self.has_left:
            self.world.say(self.worker.name, self._events[0])
            for action in self.core.step(self._events.popleft()):
                self.perform(action)

    def perform(self, action: Any) -> None:
        match action:
            case StartFunction():
                plan = self.world.plan
                self._events.appendleft(
                    self._turn(self.function.begin(plan.main(self.function, self.worker.code)))
                )
            case ResumeFunction(key, answer):
                self._events.appendleft(self._turn(self.function.reply(key, answer)))
            case AppendEntry():
                self._append(action)
            case CallStep():
                self._call(action)
            case FenceStep():
                self._close(action)
            case StartTimer(sleep, due_ms):
                self._wait(max(due_ms - self.world.clock_ms, 0) / 1000, self._ring, sleep)
            case CancelOperation(key):
                self._stop(key)
            case ReportOutcome(done):
                self.world.checkers[self.run].tells(done)
                self.has_left = True
            case ReleaseSaga():
                self.world.say(self.worker.name, f"leaves {action.parked}")
                self.world.seen["overtaken"] += not action.parked
                self.has_left = True

    def _turn(self, turned: ActivationCompleted) -> ActivationCompleted:
        checker = self.world.checker_of(self.run)
        for asked in turned.commands:
            if isinstance(asked, StepCommand) and self.core._history:
                checker.asked(asked.step, self.function.asked_after[asked.step])
        if isinstance(turned.outcome, FunctionRaised):
            checker.may_park = True
        return turned

    def _wait(self, seconds: float, then: Callable[..., None], *more: Any) -> None:
        """Call after a while, unless the worker has crashed or sleeps by then."""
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

    def _ring(self, sleep: StepId) -> None:
        self.post(TimerDue(sleep, self.world.clock_ms))

    def _append(self, action: AppendEntry) -> None:
        events = self.core.journal_state.assign_attempt_ids(action.events, self.world.draw)
        entry = JournalEntry(self.token, self.world.clock_ms, events)
        written = codec.encode_entry(entry, run=self.run, number=action.number)

        begins = self.begins and action.number == 0

        def appended(standing: JournalEntry | None) -> None:
            self.post(
                JournalPurged() if standing is None else EntryRecorded(action.number, standing)
            )
            if standing is None and begins:
                self.worker.take_what_stands()

        if self.world.chance("crash-at-append", 0.15):
            if self.world.random() < 0.5:
                self.worker.crash(self.worker.member)
                return
            self.world.at(0.03 * self.world.random(), self.worker.crash, self.worker.member)
        asked_after = self.function.asked_after
        if begins:
            self.insist("log", lambda: self.world.start(self.run, written, asked_after), appended)
            return
        self.insist(
            "log",
            lambda: self.world.append(self.run, action.number, written, asked_after),
            appended,
        )

    # Steps.

    def _call(self, call: CallStep) -> None:
        key = (call.started.step, call.operation)
        mark = self._calls[key] = object()
        pause = 0.0 if not call.failures else 0.1 * 2 ** min(call.failures, 5) * self.world.random()
        self._wait(pause, self._send, call, mark)

    def _send(self, call: CallStep, mark: object) -> None:
        if self._calls.get((call.started.step, call.operation)) is not mark:
            return  # it was stopped before it began
        world = self.world
        if call.operation is OperationKind.COMPENSATION:
            world.checkers[self.run].compensates_with(
                world.plan.steps[call.started.step], call.result
            )
        run, database, sent = self.run, world.database, world.now
        caller = self.worker.member
        server, work = {
            StepMode.PLAIN: ("service", lambda: world.services.call(run, call)),
            StepMode.BARRIER: ("database", lambda: database.run_barrier(run, call, caller, sent)),
            StepMode.TRANSACTIONAL: ("log", lambda: database.run_transaction(run, call)),
        }[call.started.kind.mode]
        self.ask(server, work, self._answered, call, mark)

    def _answered(self, answer: StepOutcome | Unavailable, call: CallStep, mark: object) -> None:
        key = (call.started.step, call.operation)
        if self._calls.get(key) is not mark:
            return
        del self._calls[key]
        if self.world.chance("short", 0.3):
            self.world.seen["ran short"] += 1
            self.post(CallDeferred(*key))
            return
        counts = True
        if isinstance(answer, Unavailable):
            # A plain function's exception is its own; the others' resources are known to be away.
            counts = call.started.kind.mode is StepMode.PLAIN
            answer = StepFailure("Unavailable", str(answer))
        self.post(CallCompleted(*key, answer, self.world.clock_ms, counts))

    def _stop(self, step: StepId) -> None:
        for operation in OperationKind:
            if self._calls.pop((step, operation), None) is not None:
                mark = self._calls[step, operation] = object()
                self._wait(0.001, self._stopped, step, operation, mark)

    def _stopped(self, step: StepId, operation: OperationKind, mark: object) -> None:
        if self._calls.get((step, operation)) is mark:
            del self._calls[step, operation]
            self.post(CallCompleted(step, operation, StepAbandoned(), self.world.clock_ms))

    def _close(self, action: FenceStep) -> None:
        step, operation, attempt = action.started.step, action.operation, action.attempt
        database = self.world.database

        def closed(result: bytes | None) -> None:
            self.world.seen["closed a step that had happened"] += result is not None
            self.post(StepFenced(step, operation, result, self.world.clock_ms))

        if attempt is None:
            self.insist(
                "database", lambda: database.close_barrier(self.run, step, operation), closed
            )
        else:
            self.insist("log", lambda: database.decide(self.run, step, operation, attempt), closed)
