"""Decide whether a completed child saga has left an effect that its parent does not undo.

A child that completes keeps its steps, so only a compensation of the parent's step can undo them.
The parent records in `ChildEnded.effect` whether there is anything to undo.
"""

from __future__ import annotations

from .model import CHILD_STEP_PREFIX, CompensationSkipped, StepId, StepMode
from .state import SagaJournalState, StepState


def declares_no_effect(step: StepState) -> bool:
    """Return whether the application states that a step, which nothing will undo, has no effect."""
    kind = step.started.kind
    may_be_compensated = kind.compensatable and kind.mode is StepMode.PLAIN
    return kind.harmless or (step.declared is not None and not may_be_compensated)


def find_effect(state: SagaJournalState, *, is_declared_harmless: bool) -> str:
    """Return the name of a step whose effect remains in a completed saga, or an empty string.

    The sagas that are still attached to its steps are not examined.

    Args:
        state: The completed saga.
        is_declared_harmless: `declares_no_effect` holds for a step above the saga. Only a step with
            a compensation contradicts that, so a harmless step may start a saga that sends a mail.
    """
    for step in state.steps_to_undo():
        kind = step.started.kind
        if kind.harmless or step.started.name.startswith(CHILD_STEP_PREFIX):
            continue
        if kind.compensatable or not is_declared_harmless:
            return step.started.name
    return next((step.started.name for step in _list_uncompensated(state)), "")


def list_kept_effects(state: SagaJournalState) -> tuple[CompensationSkipped, ...]:
    """Return the effects of children that keep an undone saga from being `COMPENSATED`."""
    return tuple(
        CompensationSkipped(
            StepId(f"the compensation of a child of {step.started.name}"),
            "that step",
            f"{state.children.effects[step.id]}. Call the child from the saga function or from a "
            "plain step with a compensation, or start it with detached()",
        )
        for step in _list_uncompensated(state)
    )


def _list_uncompensated(state: SagaJournalState) -> list[StepState]:
    """Return the steps whose child left an effect, and that no compensation or operator settled."""
    steps = (state.steps[step] for step in state.children.effects)
    return [step for step in steps if step.compensation is None and step.forward.mark is None]
