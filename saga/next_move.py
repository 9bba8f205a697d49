"""Pure functions that derive a step's next action from the journal state.

The state machine calls them after every event. They use no other state, so a process that takes
over a saga continues exactly where the previous owner stopped.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum

from syncpoint.saga.course import Course, Step, Work
from syncpoint.saga.dialogue import StepAsked
from syncpoint.saga.events import Call
from syncpoint.saga.model import DeclaredError, GivenUp, Manner, Result, StepAnswer

STEPS_MAX = 10_000
"""Limit per saga, because every takeover replays all steps."""


class Move(StrEnum):
    """The next action for a step. `next_action` returns it with the step's outcome, if any."""

    WAIT = "wait"
    CALL = "call"
    """Call the step's function or its compensation."""
    CLOSE = "close"
    """Prevent any call from still taking effect, and find out whether one did."""
    RETRY = "retry"
    """Record the next attempt of a transactional operation."""
    STOP = "stop"
    """Cancel the running call, whose result is no longer needed."""
    COMPENSATE = "compensate"
    END = "end"
    """End the step with its outcome."""


def refusal(state: Course, command: StepAsked, batch: Sequence[StepAsked]) -> str:
    """Return why the step may not start now, or an empty string if it may.

    `batch` holds all steps that the function requested in this activation, including this one.
    """
    name, kind = command.name, command.kind
    if command.forgotten:
        return command.forgotten
    if len(state.steps) >= STEPS_MAX:
        return (
            f"{name} would exceed the limit of {STEPS_MAX:,} steps per saga: end the loop, or let "
            "the last step start another saga that continues the work"
        )
    if state.is_in_pivot:
        return f"{name} cannot run concurrently with the pivot: await the pivot first"
    if kind.pivot and state.is_past_pivot:
        return f"{name} is a pivot, but the saga is already past its pivot: only one is allowed"
    if kind.pivot:
        concurrent = {other.step: other.name for other in batch if other is not command}
        concurrent |= {step.id: step.started.name for step in state.open.values()}
        if concurrent:
            names = ", ".join(concurrent.values())
            return f"{name} is the pivot and cannot run concurrently with {names}: await that first"
        return ""
    if kind.compensatable or kind.harmless or state.is_past_pivot:
        return ""
    return (
        f"{name} has no compensation, and the saga may still have to be compensated: give it one, "
        "declare it harmless=True, or call it after the pivot"
    )


def holds_cancellation_back(state: Course, step: Step) -> bool:
    """Return whether the step must run to its result even if the awaiting task is cancelled."""
    return step.started.kind.retriable or is_irrevocable(state, step)


def is_irrevocable(state: Course, step: Step) -> bool:
    """Return whether the step is retried until its outcome is known, and never compensated."""
    return step.started.kind.pivot or state.is_past_pivot


def next_move(state: Course, step: Step) -> tuple[Move, StepAnswer | None]:
    """Return the next action for a step that has not ended, or whose compensation has started."""
    if step.undone:
        return Move.END, GivenUp() if step.is_given_up else step.answer
    if step.undo is not None:
        return (Move.WAIT if step.is_parked else _attempt(step, step.undo)), None
    operation = step.work
    if operation.out is not None:
        stops = isinstance(operation.out, Call) and _is_unwanted(state, step)
        return (Move.STOP if stops else Move.WAIT), None
    if not operation.stands:
        return Move.WAIT, None
    outcome = _ending(state, step)
    if step.result is not None:
        is_wanted = outcome is None or isinstance(outcome, DeclaredError)
        if is_wanted or is_irrevocable(state, step):
            return Move.END, Result(step.result)
    elif outcome is None:
        return _attempt(step, operation), None
    elif not _may_have_happened(state, step):
        return Move.END, outcome
    elif step.manner is not Manner.PLAIN:
        return Move.CLOSE, None
    return (Move.COMPENSATE if step.started.kind.compensatable else Move.END), outcome


def _attempt(step: Step, operation: Work) -> Move:
    """Return the action for an attempt. A transaction is retried only after it has been fenced."""
    if operation.out is not None or not operation.stands:
        return Move.WAIT
    if step.manner is not Manner.TRANSACTIONAL or not operation.called:
        return Move.CALL
    return Move.RETRY if operation.closed else Move.CLOSE


def _ending(state: Course, step: Step) -> StepAnswer | None:
    """Return the step's outcome unless it proves to have taken effect; None to keep trying."""
    if _is_unwanted(state, step):
        return GivenUp()
    if step.declared is not None or step.failure is None:
        return step.declared
    return step.failure if _is_exhausted(state, step) else None


def _is_unwanted(state: Course, step: Step) -> bool:
    return state.cause is not None or step.is_given_up


def _is_exhausted(state: Course, step: Step) -> bool:
    kind = step.started.kind
    if kind.retriable or state.is_past_pivot:
        return False
    if kind.pivot and kind.manner is Manner.PLAIN:
        return False  # its effect cannot be determined, and it must not be compensated
    return 0 < kind.attempts <= step.work.counted


def _may_have_happened(state: Course, step: Step) -> bool:
    if not step.work.called or step.work.closed:
        return False
    if step.manner is not Manner.PLAIN or step.declared is None:
        return True
    # A declared error is definite for the key, but an earlier call may have caused it.
    return step.unsure and not is_irrevocable(state, step)
