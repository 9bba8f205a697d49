"""Properties of the saga rule table: an unlisted pair is rejected and changes nothing."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.saga.core.events import (
    ActivationCompleted,
    ActivationFailed,
    CallAdmitted,
    CallCompleted,
    CallDeferred,
    CallWaiting,
    ChildReported,
    EntryRecorded,
    HeartbeatDue,
    JournalLoaded,
    JournalPurged,
    MarkChecked,
    RowsAwaited,
    SagaInput,
    StepFenced,
    TimerDue,
)
from syncpoint.saga.core.model import (
    ChildEnded,
    JournalEntry,
    MarkValidated,
    OperationKind,
    StepAbandoned,
    StepId,
    WriterToken,
)
from syncpoint.saga.core.protocol import RULES, SagaPhase, SagaStateMachine
from tests.unit.protocol.saga_script import SagaScript

STEP = StepId("nobody")
EVENTS: tuple[SagaInput, ...] = (
    JournalLoaded(),
    ActivationCompleted(),
    ActivationFailed("no such step"),
    CallCompleted(STEP, OperationKind.STEP, StepAbandoned(), 1),
    CallDeferred(STEP, OperationKind.STEP),
    CallWaiting(STEP, OperationKind.STEP),
    CallAdmitted(STEP, OperationKind.STEP, 1),
    StepFenced(STEP, OperationKind.STEP, None, 1),
    TimerDue(STEP, 1),
    EntryRecorded(99, JournalEntry(WriterToken("ab" * 8), 1, ())),
    JournalPurged(),
    HeartbeatDue(STEP, OperationKind.STEP),
    RowsAwaited(STEP, OperationKind.STEP, "transaction 1 to commit in stock"),
    MarkChecked(MarkValidated(STEP, 0, b"1")),
    ChildReported(ChildEnded(STEP, "child")),
)


def _sagas() -> dict[SagaPhase, SagaStateMachine]:
    """Return one saga in each phase, as the transcripts leave them."""
    found: dict[SagaPhase, SagaStateMachine] = {}

    class Collecting(SagaScript):
        def _perform(self, who: str, words: str) -> list[str]:
            answers = super()._perform(who, words)
            if who in self._sagas:
                saga = self._sagas[who]
                found.setdefault(saga.phase, deepcopy(saga))
            return answers

    for story in sorted((Path(__file__).parent / "testdata" / "sagas").glob("*.txt")):
        Collecting().play(story.read_text("utf-8"))
    return found


def _state(value: Any) -> Any:
    """Return a saga's whole state as text."""
    if isinstance(value, msgspec.Struct):
        return repr(value)
    if isinstance(value, dict):
        return {str(key): _state(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set) or type(value).__name__ == "deque":
        return [_state(item) for item in value]
    held = getattr(value, "__dict__", None) or {
        name: getattr(value, name) for name in getattr(type(value), "__slots__", ())
    }
    return _state(held) if held and type(value).__module__.startswith("saga") else repr(value)


def test_every_event_is_tried() -> None:
    assert {type(event) for event in EVENTS} == set(get_args(SagaInput))


@pytest.fixture(scope="module")
def sagas() -> dict[SagaPhase, SagaStateMachine]:
    return {SagaPhase.NEW: SagaStateMachine(WriterToken("ab" * 8), "member", 1), **_sagas()}  # type: ignore[arg-type]


@pytest.mark.parametrize("phase", SagaPhase)
def test_saga_unlisted_pair_is_rejected(
    sagas: dict[SagaPhase, SagaStateMachine], phase: SagaPhase
) -> None:
    saga = sagas[phase]
    refused = 0
    for event in EVENTS:
        if (phase, type(event)) in RULES:
            continue
        before = _state(saga)
        with pytest.raises(ProtocolError):
            saga.step(event)
        assert _state(saga) == before
        refused += 1
    assert refused


@pytest.mark.parametrize("phase", [SagaPhase.FORWARD, SagaPhase.BACKWARD])
def test_saga_unsolicited_result_is_rejected(
    sagas: dict[SagaPhase, SagaStateMachine], phase: SagaPhase
) -> None:
    saga = sagas[phase]
    for event in EVENTS:
        if isinstance(
            event,
            CallCompleted
            | CallDeferred
            | CallWaiting
            | CallAdmitted
            | StepFenced
            | ChildReported
            | EntryRecorded,
        ):
            before = _state(saga)
            with pytest.raises(ProtocolError):
                saga.step(event)
            assert _state(saga) == before
