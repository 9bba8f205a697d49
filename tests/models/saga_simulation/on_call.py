"""A simulated operator who retries, marks and terminates sagas at arbitrary moments."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from syncpoint.saga.core import marks
from syncpoint.saga.core.interventions import InterventionResult
from syncpoint.saga.core.state import SagaJournalState
from tests.models.saga_simulation.checker import BY_HAND, WRONG_TYPE

if TYPE_CHECKING:
    from tests.models.saga_simulation.world import World


class OnCall:
    """Acts until the world heals. Its own generator leaves the world's choices unchanged."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.draw = Random(f"operator {world.options.seed} {world.options.salt}")

    def act(self) -> None:
        if not self.world.healed:
            for run in list(self.world.checkers):
                self.world.intervene(run, self._choose)
            self.world.at(0.02 + self.draw.random() ** 3, self.act)

    def _choose(self, state: SagaJournalState) -> InterventionResult:
        roll, active = self.draw.random(), marks.list_active_steps(state)
        if roll < 0.04:
            return marks.terminate(state, "ada", "a test order")
        if roll < 0.3 or not active:
            return marks.retry(state, "ada", "the service is back")
        step = self.draw.choice(active)
        if roll < 0.55:
            return marks.fail(state, step.id, "ada", "it will never work")
        result = b"null" if step.compensation else WRONG_TYPE if roll < 0.7 else BY_HAND
        return marks.succeed(state, step.id, result, "ada", "done by hand")


def correct_rejected_mark(state: SagaJournalState) -> InterventionResult | None:
    """Return a valid mark for a step whose result was rejected, if there is one."""
    for step in state.open.values():
        if step.is_parked and step.compensation is None and not step.awaits_resume:
            return marks.succeed(state, step.id, BY_HAND, "ada", "corrected")
    return None
