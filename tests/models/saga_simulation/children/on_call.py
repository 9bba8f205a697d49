"""A simulated operator, who acts at random at first and later resolves every stuck saga."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from syncpoint import LogUnavailable
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.saga.core import interventions, marks
from syncpoint.saga.core.interventions import InterventionResult
from syncpoint.saga.core.state import SagaJournalState
from syncpoint.saga.journal.store import intervene
from tests.models.saga_simulation.children.checker import get_action_name

if TYPE_CHECKING:
    from tests.models.saga_simulation.children.world import World

_SIGNATURE = "ada", "on call"
_NOTHING = InterventionResult("is left alone")


class OnCall:
    """Writes to the journals as the command line does."""

    def __init__(self, world: World, log: MemoryLog) -> None:
        self.world, self.log = world, log

    async def run(self) -> None:
        world = self.world
        while True:
            await asyncio.sleep(world.draw.uniform(0.2, 2.0))
            sagas = world.checker.list_unfinished()
            if world.is_active("operator") and sagas:
                actions = ["cancel", "terminate", "fail", "skip", "succeed", "retry", "resume"]
                await self._apply(world.draw.choice(actions), world.draw.choice(sagas))
            for saga in sagas:
                if world.is_healed or world.draw.random() < 0.3:
                    await self._resolve(saga)

    async def _resolve(self, saga: str) -> None:
        state, world = self.world.checker.states[saga], self.world
        parked = [step for step in state.steps_to_undo() if step.is_parked and step.compensation]
        is_unrepaired = saga in world.checker.buggy - world.repaired
        has_diverged = saga in world.with_bug_in_task and "has changed" in state.parked
        if parked and world.checker.is_kept(get_action_name(parked[0])):
            await self._apply("skip", saga)
        elif parked and world.is_broken(get_action_name(parked[0])):
            await self._apply(world.draw.choice(["skip", "skip", "succeed"]), saga)
        elif (is_unrepaired and world.draw.random() < 0.3) or has_diverged:
            await self._apply("cancel", saga)
        elif parked or state.parked or state.parked_steps:
            world.repaired.add(saga)
            await self._apply("resume", saga)

    async def _apply(self, action: str, saga: str) -> None:
        with suppress(LogUnavailable):
            saga_id = self.world.ids.get(saga, saga)
            result = await intervene(self.log, saga_id, partial(self._validate, action, saga))
            if result is not None and result.event is not None:
                self.world.count(f"an operator used {action}")

    def _validate(self, action: str, saga: str, state: SagaJournalState) -> InterventionResult:
        result, checker = self._choose(action, saga, state), self.world.checker
        if result.event is not None and action in ("cancel", "terminate", "fail"):
            checker.stopped.add(saga)
        if result.event is not None and action in ("skip", "succeed"):
            checker.overruled.add(saga)
        return result

    def _choose(self, action: str, saga: str, state: SagaJournalState) -> InterventionResult:
        active = marks.list_active_steps(state)
        parked = [step for step in active if step.is_parked and step.compensation]
        # The saga would be parked forever if a step failed after the pivot.
        running = [step for step in active if not (step.compensation or state.pivot)]
        match action:
            case "cancel":
                cancel = interventions.compensate if state.parked else interventions.cancel
                return cancel(state, *_SIGNATURE)
            case "terminate":
                return marks.terminate(state, *_SIGNATURE)
            case "retry":
                return marks.retry(state, *_SIGNATURE)
            case "resume":
                return interventions.resume(state, *_SIGNATURE)
            case "fail" if running:
                return marks.fail(state, running[0].id, *_SIGNATURE)
            case "skip" if undoing := parked or [step for step in active if step.compensation]:
                return interventions.skip(state, undoing[0].id, *_SIGNATURE)
            case "succeed" if parked:
                self.world.checker.undo_effect(saga, get_action_name(parked[0]))
                return marks.succeed(state, parked[0].id, b"null", *_SIGNATURE)
        return _NOTHING
