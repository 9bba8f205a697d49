"""Replay a saga function that was cancelled in its owner's absence, to find its cleanup steps.

Usually a cancellation is a request, which the next owner reaches by its ordinary replay. But while
a pivot waits for its first call, the operator's entry starts the compensation by itself.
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
from ..core.model import CompensationEnded, JournalEntry, SagaCompensating, WriterToken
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
        if machine.phase is not SagaPhase.FORWARD:
            function.drop()
    return function.cancel()


def find_entries_to_replay(entries: Sequence[JournalEntry]) -> Sequence[JournalEntry]:
    """Return the entries before a waiting pivot's cancellation, unless an owner has acted on it."""
    for number in reversed(range(len(entries))):
        kinds = [type(event) for event in entries[number].events]
        if CompensationEnded in kinds:
            break
        if kinds == [SagaCompensating]:
            state = SagaJournalState.from_entries(entries[:number])
            return entries[:number] if state.is_in_pivot and not state.parked else ()
    return ()


def _replay(
    machine: SagaStateMachine, function: EvictableFunction, entries: Sequence[JournalEntry]
) -> None:
    inputs: deque[SagaInput] = deque([JournalLoaded(tuple(entries))])
    while inputs:
        for action in machine.step(inputs.popleft()):
            if isinstance(action, StartFunction | ResumeFunction):
                commands = tuple(function.activate(action))
                inputs.append(ActivationCompleted(commands, function.outcome))
