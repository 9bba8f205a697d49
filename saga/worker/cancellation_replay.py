"""Replay a saga function that was cancelled in its owner's absence, to find its cleanup steps.

Usually a cancellation is a request, which the next owner reaches by its ordinary replay. But while
the function is parked or a pivot waits for its first call, the operator's entry starts the
compensation by itself.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.model import MemberId

from ..core.events import (
    ActivationCompleted,
    JournalLoaded,
    ResumeFunction,
    SagaInput,
    StartFunction,
)
from ..core.model import (
    CompensationEnded,
    JournalEntry,
    SagaCompensating,
    SagaParked,
    StepStarted,
    TakeoverNoted,
    WriterToken,
)
from ..core.protocol import SagaPhase, SagaStateMachine
from ..core.state import SagaJournalState
from .evictable_function import EvictableFunction


def cancel_function(
    function: EvictableFunction, entries: Sequence[JournalEntry], started_ms: int
) -> list[str]:
    """Cancel a function after replaying `entries`, if any, and return the steps that this skips."""
    if entries:
        machine = SagaStateMachine(WriterToken("0" * 16), MemberId("replay"), started_ms)
        try:
            _replay(machine, function, entries)
        except TransactionError:  # compensation must also work if the function does not replay
            function.drop()
        if machine.phase is not SagaPhase.FORWARD and function.outcome is None:
            # It has left the recorded path, on which its cleanup may have run.
            events = (event for entry in entries for event in entry.events)
            started = {event.name for event in events if isinstance(event, StepStarted)}
            return [name for name in function.cancel() if name not in started]
    return function.cancel()


def find_entries_to_replay(entries: Sequence[JournalEntry]) -> Sequence[JournalEntry]:
    """Return the entries before an operator's compensation, unless an owner has acted on it."""
    for number in reversed(range(len(entries))):
        kinds = [type(event) for event in entries[number].events]
        if CompensationEnded in kinds:
            break
        if kinds == [SagaCompensating]:
            earlier = entries[:number]
            state = SagaJournalState.from_entries(earlier)
            if state.parked:
                return () if any(map(_is_park_after_crashes, earlier)) else earlier
            return earlier if state.is_in_pivot else ()
    return ()


def _is_park_after_crashes(entry: JournalEntry) -> bool:
    """Return whether the saga was parked for crashing its workers, which a replay might repeat."""
    return {TakeoverNoted, SagaParked} <= set(map(type, entry.events))


def _replay(
    machine: SagaStateMachine, function: EvictableFunction, entries: Sequence[JournalEntry]
) -> None:
    inputs: deque[SagaInput] = deque([JournalLoaded(tuple(entries))])
    while inputs:
        for action in machine.step(inputs.popleft()):
            if isinstance(action, StartFunction | ResumeFunction):
                commands = tuple(function.activate(action))
                inputs.append(ActivationCompleted(commands, function.outcome))
