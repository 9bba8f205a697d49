"""Real saga functions on the protocol core: every program ends, wherever its workers crash."""

from __future__ import annotations

from collections import Counter
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from syncpoint.saga.core.model import SagaState, StepEnded, StepResult
from syncpoint.saga.core.state import SagaJournalState
from syncpoint.saga.serialization.signature import get_definition
from tests.support.saga.programs import Program, perform, programs, sagas
from tests.support.saga.worker import SimulatedWorker

randoms = st.integers(0, 2**32).map(Random)


def make_worker(program: Program, chance: Random) -> SimulatedWorker:
    arguments, _ = get_definition(perform).arguments_codec.encode((program,), {})
    return SimulatedWorker(sagas, perform, arguments, chance)


@settings(max_examples=150)
@given(programs(), randoms)
def test_every_saga_ends_despite_crashes(program: Program, chance: Random) -> None:
    one = make_worker(program, chance)
    done = one.run(crash_rate=0.2)
    assert done is not None, one.parked
    state = SagaJournalState.from_entries(one.journal)
    assert all(step.has_ended or step.undone for step in state.steps.values())
    if done.state is SagaState.COMPENSATED:
        booked = [step for step in state.steps.values() if step.started.name == "booked"]
        assert all(step.undone for step in booked)


def test_generated_runs_cover_both_outcomes_and_crashes() -> None:
    coverage: Counter[str] = Counter()

    @settings(max_examples=100)
    @given(programs(), randoms)
    def check(program: Program, chance: Random) -> None:
        one = make_worker(program, chance)
        done = one.run(crash_rate=0.2)
        assert done is not None
        events = [event for entry in one.journal for event in entry.events]
        results = [
            e for e in events if isinstance(e, StepEnded) and isinstance(e.outcome, StepResult)
        ]
        coverage[done.state] += 1
        coverage["several crashes"] += one.crashes > 1
        coverage["several results"] += len(results) > 2

    check()
    assert len(coverage) == 4
    assert min(coverage.values()) >= 5, coverage
