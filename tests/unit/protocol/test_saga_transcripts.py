"""Run every transcript in `testdata/sagas` and compare the output with the recorded one.

`pytest tests/unit/protocol --rewrite` records the current output. Breaking some rules only costs
time or an operator's effort, which the simulation cannot detect but the transcripts do.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from syncpoint.saga.core import protocol
from syncpoint.saga.core.protocol import SagaStateMachine
from syncpoint.saga.core.state import SagaJournalState
from tests.models.saga_simulation.planting import Bug, planted
from tests.unit.protocol.saga_script import SagaScript

TRANSCRIPTS = sorted((Path(__file__).parent / "testdata" / "sagas").glob("*.txt"))


@pytest.mark.parametrize("story", TRANSCRIPTS, ids=lambda story: story.stem)
def test_saga_transcript(story: Path, rewrite: bool) -> None:
    recorded = story.read_text("utf-8")
    played = SagaScript().play(recorded)
    if rewrite:
        story.write_text(played, "utf-8")
        return
    assert played == recorded, f"{story.name} differs from the current output (see --rewrite)"
    assert recorded.startswith("# ")


def _counts_always(self: Any, event: Any) -> None:
    _failed(self, event)
    self.touch_operation(event.step, event.operation).counted_failures += not event.counts


def _waits_for_all(self: Any) -> Any:
    return [] if any(step.is_parked for step in self.steps_to_undo()) else _compensable(self)


_failed, _compensable = SagaJournalState._apply_failure, SagaJournalState.take_compensable

BUGS = {
    "cancelled": Bug(
        "any-entry-stops",
        "only another owner's entry stops an owner",
        ((SagaStateMachine, "_is_overtaken_by", lambda self, entry: True),),
    ),
    "outage": Bug(
        "outage-counts",
        "an outage uses up no attempt",
        ((SagaJournalState, "_apply_failure", _counts_always),),
    ),
    "parked_compensation": Bug(
        "parked-holds-all",
        "a parked compensation holds up only what it depends on",
        ((SagaJournalState, "take_compensable", _waits_for_all),),
    ),
    "held_back": Bug(
        "retriable-given-up",
        "a retriable step holds a cancellation back",
        ((protocol, "defers_cancellation", lambda course, step: False),),
    ),
}


@pytest.mark.parametrize("story", BUGS)
def test_saga_transcript_detects_planted_bug(story: str) -> None:
    recorded = next(path for path in TRANSCRIPTS if path.stem == story).read_text("utf-8")
    with planted(BUGS[story]):
        assert SagaScript().play(recorded) != recorded
