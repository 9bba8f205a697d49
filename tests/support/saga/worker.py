"""The saga state machine and a saga function in one thread, with a list as the journal.

The order of events and the crashes are random. After a crash, a new process resumes from the
journal.
"""

from __future__ import annotations

from collections import deque
from random import Random
from typing import Any

from syncpoint import Sagas
from syncpoint.coordinator.model import MemberId
from syncpoint.saga.core.events import (
    ActivationCompleted,
    AppendEntry,
    CallCompleted,
    CallStep,
    CancelOperation,
    EntryRecorded,
    JournalLoaded,
    ReleaseSaga,
    ReportOutcome,
    ResumeFunction,
    SagaAction,
    SagaInput,
    StartFunction,
    StartTimer,
    TimerDue,
)
from syncpoint.saga.core.model import (
    DeclaredError,
    JournalEntry,
    OperationKind,
    SagaFinished,
    SagaResumed,
    StepAbandoned,
    StepFailure,
    StepId,
    StepOutcome,
    StepResult,
    WriterToken,
)
from syncpoint.saga.core.protocol import SagaStateMachine
from syncpoint.saga.definition.saga import SagaFunction
from syncpoint.saga.replay.runner import FunctionRunner
from syncpoint.saga.serialization.signature import get_definition
from tests.support.saga.history import START_MS


class SimulatedWorker:
    """Successive processes that run one saga to completion."""

    def __init__(
        self,
        sagas: Sagas,
        saga: SagaFunction[..., Any, Any],
        arguments: bytes,
        chance: Random,
    ) -> None:
        self.journal: list[JournalEntry] = []
        self.crashes = 0
        self.parked = ""
        self._sagas = sagas
        self._saga = saga
        self._arguments = arguments
        self._chance = chance
        self._clock_ms = START_MS

    def run(self, crash_rate: float) -> SagaFinished | None:
        """Return the saga's final event, or None if it was parked."""
        while True:
            ended = self._process(crash_rate)
            if isinstance(ended, SagaFinished):
                return ended
            if isinstance(ended, ReleaseSaga):
                self.parked = ended.parked
                return None
            self.crashes += 1
            crash_rate /= 2

    def _process(self, crash_rate: float) -> SagaFinished | ReleaseSaga | None:
        self._token = WriterToken(f"{self._chance.getrandbits(64):016x}")
        self._core = SagaStateMachine(self._token, MemberId("a" * 16), START_MS)
        self._function = FunctionRunner(get_definition(self._saga), self._arguments, "run")
        self._open: dict[object, SagaInput] = {}
        try:
            ended = self._perform(self._core.step(JournalLoaded(tuple(self.journal))))
            while ended is None:
                if self._chance.random() < crash_rate:
                    return None
                self._clock_ms += self._chance.randrange(1000)
                if "journal" not in self._open and self._core.journal_state.parked_steps:
                    self._resume()
                key = self._chance.choice(list(self._open))
                ended = self._perform(self._core.step(self._open.pop(key)))
            return ended
        finally:
            self._function.drop()

    def _resume(self) -> None:
        """Resume the parked steps, as an operator does."""
        entry = JournalEntry(WriterToken("0" * 16), self._clock_ms, (SagaResumed("ada", "fixed"),))
        self._open["journal"] = EntryRecorded(len(self.journal), entry)
        self.journal.append(entry)

    def _perform(self, actions: list[SagaAction]) -> SagaFinished | ReleaseSaga | None:
        pending = deque(actions)
        while pending:
            match pending.popleft():
                case StartFunction(clock_ms):
                    activation = ActivationCompleted(
                        tuple(self._function.start(clock_ms)), self._function.outcome
                    )
                    pending.extendleft(reversed(self._core.step(activation)))
                case ResumeFunction(key, response, clock_ms, defers):
                    commands = self._function.resume(key, response, clock_ms, defers)
                    activation = ActivationCompleted(tuple(commands), self._function.outcome)
                    pending.extendleft(reversed(self._core.step(activation)))
                case AppendEntry(number, events):
                    if number == len(self.journal):  # otherwise an operator has taken it
                        self.journal.append(JournalEntry(self._token, self._clock_ms, events))
                    assert number == len(self.journal) - 1
                    self._open["journal"] = EntryRecorded(number, self.journal[-1])
                case CallStep(started, operation):
                    response = self._random_response(started.name, operation)
                    event = CallCompleted(started.step, operation, response, self._clock_ms)
                    self._open[started.step, operation] = event
                case StartTimer(sleep, due_ms):
                    self._open[sleep] = TimerDue(sleep, max(due_ms, self._clock_ms))
                case CancelOperation(key):
                    self._stop(key)
                case ReportOutcome(done):
                    return done
                case ReleaseSaga() as leave:
                    return leave
                case other:
                    raise AssertionError(f"nothing here needs {other}")
        return None

    def _stop(self, key: StepId) -> None:
        if self._open.pop(key, None) is None:
            called = (key, OperationKind.STEP)
            self._open[called] = CallCompleted(
                key, OperationKind.STEP, StepAbandoned(), self._clock_ms
            )

    def _random_response(self, name: str, operation: OperationKind) -> StepOutcome:
        chance, step = self._chance, self._sagas._registry.get_step(name)
        if chance.random() < 0.2:
            return StepFailure("OSError", "gone")
        if operation is OperationKind.COMPENSATION:
            return StepResult(b"")
        if step.error_codec.classes and chance.random() < 0.2:
            return DeclaredError(step.error_codec.encode(step.error_codec.classes[0]("no")))
        return StepResult(step.result_codec.encode(str(chance.randrange(100))))
