"""One simulated world: the real saga core and log state, with everything else simulated.

A phase with faults comes first. Then the faults stop, an operator handles parked sagas, and every
saga must end. The same options give the same history, event by event.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from heapq import heappop, heappush
from random import Random
from typing import Any

from syncpoint.coordinator.log.base import LogIdentity
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.model import LogId, MemberId, RunId, SagaStart, TransactionId, id_floor
from syncpoint.saga.core import interventions
from syncpoint.saga.core.deadline import DEADLINE
from syncpoint.saga.core.events import AppendEntry
from syncpoint.saga.core.interventions import InterventionResult
from syncpoint.saga.core.model import (
    AttemptRetried,
    CancelRequested,
    EventSent,
    JournalEntry,
    OwnerChanged,
    SagaFinished,
    SagaParked,
    StepId,
    WriterToken,
)
from syncpoint.saga.core.state import SagaJournalState
from syncpoint.saga.journal import codec
from tests.models.saga_simulation.checker import Checker
from tests.models.saga_simulation.faults import Options
from tests.models.saga_simulation.function import FunctionBug, SimulatedFunction
from tests.models.saga_simulation.on_call import OnCall, correct_rejected_mark
from tests.models.saga_simulation.plans import Plan
from tests.models.saga_simulation.services import Database, Services
from tests.models.saga_simulation.worker import SAGA, Worker
from tests.support.saga.formatting import format_saga_value

EPOCH_MS = 1_760_000_000_000
RECOVERY_SECONDS = 120.0
"""The time allowed for all sagas to end after the faults have stopped."""


def _is_final(entry: JournalEntry) -> bool:
    return any(isinstance(event, SagaFinished) for event in entry.events)


class World:
    """The complete state of the simulation for one seed."""

    def __init__(self, options: Options, trace: list[str] | None = None) -> None:
        self.options = options
        self.trace = trace
        self.queue: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self.sequence = 0
        self.now = 0.0
        self.random = Random(f"saga events {options.seed} {options.salt}").random
        self.healed = False
        self._drawn = 0
        self.register = LogState(LogIdentity(LogId("10" * 8), EPOCH_MS - 60_000))
        self.database = Database(self)
        self.services = Services(self)
        self.down_until = {"log": 0.0, "database": 0.0}
        draw = Random(f"saga plan {options.seed}")
        self.plan = Plan(draw, options.size, parks=not options.compensates)
        if options.rate("function-bug", 1.0) > 0.5:
            self.plan.insert_bug(draw, lambda: self.healed)
        self.checkers: dict[RunId, Checker] = {}
        self._unstarted: dict[RunId, Checker] = {}
        self.owners: dict[RunId, MemberId] = {}
        self.functions: list[SimulatedFunction] = []
        self.coverage: Counter[str] = Counter()
        """Coverage counters for situations that a run of many worlds must reach."""
        self.workers = [Worker(self, number) for number in range(options.workers)]

    def trace_event(self, actor: str, what: object) -> None:
        """Add a line to the trace; `what` is formatted only if tracing is on."""
        if self.trace is not None:
            text = what if isinstance(what, str) else format_saga_value(what)
            self.trace.append(f"{self.now:8.3f} {actor:8} {text}")

    # Time and numbers.

    def at(self, delay: float, call: Callable[..., None], *arguments: Any) -> None:
        self.sequence += 1
        heappush(self.queue, (self.now + delay, self.sequence, call, arguments))

    def chance(self, kind: str, max_rate: float) -> bool:
        rate = self.options.rate(kind, max_rate)
        return rate > 0.0 and not self.healed and self.random() < rate

    def delay(self) -> float:
        """Return a random message latency."""
        if self.chance("slow-wire", 0.15):
            return 8.0 * self.random() ** 2
        return 0.002 + 0.02 * self.random()

    @property
    def clock_ms(self) -> int:
        return EPOCH_MS + int(1000 * self.now)

    def draw(self) -> TransactionId:
        """Return a new UUIDv7 for the current simulated time."""
        self._drawn += 1
        return TransactionId(f"{id_floor(self.clock_ms)[:24]}{self._drawn:012x}")

    def token(self) -> WriterToken:
        self._drawn += 1
        return WriterToken(f"{self._drawn:016x}")

    # The log.

    def new_run(self) -> RunId:
        run = RunId(self.draw())
        self._unstarted[run] = Checker(run, self.plan)
        return run

    def checker_for(self, run: RunId) -> Checker:
        """Return the checker of a run, whether or not it has started."""
        return self.checkers.get(run) or self._unstarted[run]

    def start(
        self, run: RunId, written: bytes, asked_after: dict[StepId, tuple[StepId, ...]]
    ) -> JournalEntry | None:
        """Start the saga with its first entry; return None if another run holds its id."""
        entry = codec.decode_entry(written, run=run, number=0)
        if run in self.checkers and self.checkers[run].is_deleted:
            return None  # messages are never delayed beyond the retention of a finished saga
        ended_ms = self.clock_ms if _is_final(entry) else None
        start = SagaStart(SAGA, run, "plan")
        if self.register.sagas.start(start, written, ended_ms=ended_ms).start.run != run:
            return None
        if run in self._unstarted:
            self.checkers[run] = self._unstarted.pop(run)
            self.trace_event("log", f"saga begins as run {run[-4:]}")
            self._wrote(run, 0, entry)
            self.checkers[run].check_entry(entry, asked_after)
        return entry

    def start_until_recorded(self, calls: int = 0) -> None:
        """Retry the start on another worker until it is recorded."""
        if not self.checkers:
            self.workers[calls % len(self.workers)].start()
            self.at(1.0, self.start_until_recorded, calls + 1)

    def append(
        self,
        run: RunId,
        number: int,
        written: bytes,
        asked_after: dict[StepId, tuple[StepId, ...]],
    ) -> JournalEntry | None:
        """Write an entry unless one exists, and return the stored entry."""
        entry = codec.decode_entry(written, run=run, number=number)
        ended_ms = self.clock_ms if _is_final(entry) else None
        sagas = self.register.sagas
        is_new = not sagas.entries(run, number, 1)
        stored = sagas.append(run, number, written, ended_ms=ended_ms)
        if stored is None:
            return None
        if is_new:
            self._wrote(run, number, entry)
            self.checkers[run].check_entry(entry, asked_after)
        return codec.decode_entry(stored, run=run, number=number)

    def _wrote(self, run: RunId, number: int, entry: JournalEntry) -> None:
        self.trace_event("log", AppendEntry(number, entry.events))
        for event in entry.events:
            match event:
                case OwnerChanged("", True):
                    self.coverage["unloaded"] += 1
                    self.owners.pop(run, None)
                case OwnerChanged(member, True):
                    self.coverage["a live owner confirmed a request"] += 1
                    self.owners[run] = member
                case OwnerChanged(member):
                    self.coverage["taken over"] += run in self.owners
                    self.owners[run] = member
                case AttemptRetried():
                    self.coverage["repeated a step"] += 1
                case SagaParked(reason) if "ran out of attempts" in reason:
                    self.coverage["parked a step"] += 1
                case SagaParked(reason) if FunctionBug.__name__ in reason:
                    self.coverage["parked a function with a bug"] += 1
                case SagaParked():
                    self.coverage["parked"] += 1
                case CancelRequested(by):
                    self.coverage["too late" if by == DEADLINE else "cancelled"] += 1

    def entries(self, run: RunId, first: int = 0) -> list[JournalEntry]:
        read = self.register.sagas.entries(run, first, 1_000_000)
        return [codec.decode_entry(data, run=run, number=first + n) for n, data in enumerate(read)]

    # Operators and housekeeping.

    def intervene(
        self, run: RunId, intervention: Callable[[SagaJournalState], InterventionResult]
    ) -> None:
        """Evaluate an intervention against the journal and append the resulting event."""
        saga = self.register.sagas.find(SAGA)
        if saga is None or saga.start.run != run or saga.ended_ms is not None:
            return
        events = intervention(SagaJournalState.from_entries(self.entries(run))).events
        if events:
            entry = JournalEntry(self.token(), self.clock_ms, events)
            self.append(
                run, saga.entries, codec.encode_entry(entry, run=run, number=saga.entries), {}
            )

    def cancel(self) -> None:
        """Cancel as an operator does, or unconditionally as a deadline does."""
        event = CancelRequested("ada", "the customer called")
        for run in list(self.checkers):
            if self.random() < 0.5:
                self.intervene(run, lambda _: InterventionResult("too late, perhaps", event))
            else:
                self.intervene(
                    run, lambda state: interventions.cancel(state, event.by, event.reason)
                )

    def send(self, number: int = 0) -> None:
        """Send an event: usually a new one, sometimes a duplicate."""
        draw = Random(f"event {self.options.seed} {number}")
        key = number if draw.random() < 0.7 else int(number * draw.random())
        event = EventSent("ab"[key % 2], f"{key}", b"true", "eve")
        for run in list(self.checkers):
            self.intervene(run, lambda state: interventions.send(state, event))
        self.at(0.2 + draw.random(), self.send, number + 1)

    def handle_parked(self) -> None:
        """Resume, skip or compensate parked sagas, as an operator would."""
        for run in list(self.checkers):
            self.intervene(run, self._choose_intervention)
        self.at(5.0, self.handle_parked)

    def _choose_intervention(self, state: SagaJournalState) -> InterventionResult:
        if correction := correct_rejected_mark(state):
            return correction
        parked = [step.id for step in state.steps_to_undo() if step.is_parked]
        roll = self.random()
        if state.parked_steps:
            action = interventions.compensate if roll < 0.4 else interventions.resume
            return action(state, "ada", "the deploy was bad")
        if parked and roll < 0.5:
            return interventions.skip(state, parked[0], "ada", "refunded by hand")
        if state.parked and roll < 0.5:
            return interventions.compensate(state, "ada", "nobody will mend it")
        if parked or FunctionBug.__name__ in state.parked:
            return interventions.resume(state, "ada", "mended")
        return InterventionResult("nothing to do")

    def run_housekeeping(self) -> None:
        """Raise the log's horizon and purge sagas whose retention has expired."""
        if self.chance("horizon", 0.5):
            self.register.raise_horizon(id_floor(self.clock_ms - int(1000 * self.random())))
            self.register.forget(100)
            self.register.forget_keys(100, since_ms=0, before_ms=self.clock_ms)
        if self.chance("deletion", 1.0):
            before = set(self.checkers)
            self.register.forget_sagas(10, ended_before_ms=self.clock_ms - 200)
            saga = self.register.sagas.find(SAGA)
            for run in before - ({saga.start.run} if saga else set()):
                if not self.checkers[run].is_deleted and self.checkers[run].done is not None:
                    self.trace_event("log", f"{run[-4:]} is forgotten")
                    self.checkers[run].is_deleted = True
                    self.coverage["forgotten"] += 1
                    self.database.forget(run)
        self.at(0.7, self.run_housekeeping)

    def inject_outages(self) -> None:
        for server in self.down_until:
            if self.chance(f"{server}-down", 0.4):
                self.down_until[server] = self.now + 3.0 * self.random()
                self.trace_event(server, "is down")
        self.at(1.0, self.inject_outages)

    def is_owner_alive(self, run: RunId) -> bool:
        """Return the failure detector's verdict, which may be wrong."""
        if self.chance("members-wrong", 0.3):
            return False
        return any(w.is_alive and w.member == self.owners.get(run) for w in self.workers)

    def is_down(self, server: str) -> bool:
        return self.now < self.down_until.get(server, 0.0)

    # Running the simulation.

    def run(self) -> None:
        """Run the fault phase, heal, and wait for all sagas to end. Raises `Violation`."""
        try:
            self._simulate()
        finally:
            for function in self.functions:
                function.drop()

    def _simulate(self) -> None:
        for worker in self.workers:
            worker.begin()
        self.at(0.0, self.start_until_recorded)
        if "deletion" in self.options.rates:
            self.at(self.options.safety * 0.6, self.workers[-1].start)
        if self.chance("cancel", 1.0):
            self.at(self.options.safety * self.random() ** 2, self.cancel)
        if self.options.rate("operator", 1.0) > 0.5:
            self.at(0.05, OnCall(self).act)
        if self.plan.events:
            self.at(0.1, self.send)
        self.at(0.7, self.run_housekeeping)
        self.at(1.0, self.inject_outages)
        self._run_until(self.options.safety, lambda: False)
        self.heal()
        self._run_until(self.now + RECOVERY_SECONDS, self._all_finished)
        for run, checker in self.checkers.items():
            checker.check_end(SagaJournalState.from_entries(self.entries(run)).parked)

    def heal(self) -> None:
        self.trace_event("world", "everything heals")
        self.healed = True
        self.down_until = dict.fromkeys(self.down_until, 0.0)
        for worker in self.workers:
            worker.heal()
        self.handle_parked()

    def _all_finished(self) -> bool:
        ended = [checker.done is not None for checker in self.checkers.values()]
        return bool(ended) and all(ended)

    def _run_until(self, end: float, is_over: Callable[[], bool]) -> None:
        queue = self.queue
        while queue and queue[0][0] <= end:
            self.now, _, call, arguments = heappop(queue)
            call(*arguments)
            if is_over():
                return
        self.now = end
