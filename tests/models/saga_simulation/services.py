"""Simulated targets of steps: a database with barrier rows, and external services.

Each attempt follows the behaviour that the plan specifies for its step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.log.base import BelowHorizon, ClaimHeld, Proposal
from syncpoint.coordinator.log.journal import step_claim
from syncpoint.coordinator.model import ABORT, Decision, MemberId, RunId, TransactionId, Verdict
from syncpoint.saga.core.events import CallStep
from syncpoint.saga.core.model import (
    DeclaredError,
    OperationKind,
    StepFailure,
    StepId,
    StepOutcome,
    StepResult,
)
from tests.models.saga_simulation.plans import DECLARES, DECLARES_LATE, FAILS, FAILS_LATE

if TYPE_CHECKING:
    from tests.models.saga_simulation.world import World

Key = tuple[str, StepId, OperationKind]

DECLARED = DeclaredError(b"sold out")
FAILED = StepFailure("ValueError", "a bug")


class Unavailable(Exception):
    """The server did not respond; the request may or may not have taken effect."""


class Attempts:
    """Counts the attempts of each operation and selects the behaviour of the next one."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._counts: dict[Key, int] = {}

    def next(self, run: RunId, call: CallStep) -> int:
        spec = self.world.plan.steps[call.started.step]
        key = (run, call.started.step, call.operation)
        count = self._counts[key] = self._counts.get(key, -1) + 1
        if call.operation is OperationKind.STEP:
            behaviours = spec.behaviour.attempts
        else:
            behaviours = spec.behaviour.compensation
        return behaviours[min(count, len(behaviours) - 1)]

    def take_effect(self, run: RunId, call: CallStep) -> StepResult:
        spec = self.world.plan.steps[call.started.step]
        self.world.trace_event("effect", f"{call.operation} of {spec.name}")
        self.world.checkers[run].check_effect(spec, call.operation, self.world.now)
        return StepResult(spec.name.encode())


def outcome_after_effect(behaviour: int, result: StepResult) -> StepOutcome:
    """Return the outcome that the caller sees for an attempt that took effect."""
    if behaviour == FAILS_LATE:
        return FAILED
    return DECLARED if behaviour == DECLARES_LATE else result


class Services(Attempts):
    """External services that deduplicate by idempotency key; some forget their keys."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._known: dict[Key, StepOutcome] = {}

    def call(self, run: RunId, call: CallStep) -> StepOutcome:
        key = (run, call.started.step, call.operation)
        known = self._known.get(key)
        spec = self.world.plan.steps[call.started.step]
        if known is not None and (known is DECLARED or not spec.behaviour.forgets_keys):
            return known
        if known is not None and isinstance(known, StepResult) and self.world.random() < 0.5:
            return DECLARED if call.operation is OperationKind.STEP else known
        behaviour = self.next(run, call)
        if behaviour == FAILS:
            return FAILED
        if behaviour == DECLARES:
            return self._known.setdefault(key, DECLARED)
        result = self._known[key] = self.take_effect(run, call)
        return outcome_after_effect(behaviour, result)


class Database(Attempts):
    """A database with barrier rows and transactional steps."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.rows: dict[Key, StepResult | None] = {}
        self._closed_at: dict[Key, float] = {}
        self.forgotten: set[RunId] = set()

    def key(self, run: RunId, step: StepId, operation: OperationKind) -> Key:
        return (run, step, operation)

    # Barrier steps: a row in the step's own local transaction.

    def run_barrier(self, run: RunId, call: CallStep, caller: MemberId, sent: float) -> StepOutcome:
        key = self.key(run, call.started.step, call.operation)
        if run in self.forgotten:
            return StepFailure("Forgotten", "below the horizon of the rows")
        if self._closed_at.get(key, sent) < sent and self.world.owners[run] == caller:
            self.world.checkers[run].report_call_of_fenced_step(call.started.step)
        if key in self.rows:
            return self.rows[key] or StepFailure("Closed", "nothing can happen here any more")
        behaviour = self.next(run, call)
        if behaviour in (FAILS, DECLARES):
            return DECLARED if behaviour == DECLARES else FAILED
        result = self.rows[key] = self.take_effect(run, call)
        return outcome_after_effect(behaviour, result)

    def close_barrier(self, run: RunId, step: StepId, operation: OperationKind) -> bytes | None:
        key = self.key(run, step, operation)
        row = self.rows.setdefault(key, None)
        if row is None:
            self._closed_at[key] = self.world.now
        return None if row is None else row.value

    def forget(self, run: RunId) -> None:
        """Raise the horizon, then delete the run's rows."""
        self.forgotten.add(run)
        self.rows = {key: row for key, row in self.rows.items() if key[0] != run}

    # Transactional steps: they have taken effect exactly if the log holds a commit.

    def run_transaction(self, run: RunId, call: CallStep) -> StepOutcome:
        behaviour = self.next(run, call)
        if behaviour in (FAILS, DECLARES):
            return DECLARED if behaviour == DECLARES else FAILED
        if call.attempt is None:
            raise ProtocolError(f"{call.started.step} is called before its attempt has a name")
        step = call.started.step
        claim = step_claim(RunId(self.key(run, step, call.operation)[0]), step, call.operation)
        proposal = Proposal(call.attempt, Decision(Verdict.COMMIT), (claim,), step.encode())
        response = self.world.register.propose(proposal)
        if isinstance(response, BelowHorizon | ClaimHeld):
            raise Unavailable("refused")
        if response.record.decision.verdict is Verdict.ABORT:
            raise Unavailable("somebody else recorded an abort")
        if response.created:
            self.take_effect(run, call)
        return outcome_after_effect(behaviour, StepResult(response.record.attachment))

    def decide(
        self, run: RunId, step: StepId, operation: OperationKind, attempt: TransactionId
    ) -> bytes | None:
        """Abort an attempt unless it has committed; return its result if it has."""
        register = self.world.register
        response = register.propose(Proposal(attempt, ABORT))
        if isinstance(response, BelowHorizon):
            claim = step_claim(RunId(self.key(run, step, operation)[0]), step, operation)
            held = register.read_key(claim)
            return held.attachment if held.committed else None
        assert not isinstance(response, ClaimHeld)
        committed = response.record.decision.verdict is Verdict.COMMIT
        return response.record.attachment if committed else None
