"""Simulated worlds in which one database has prepared transactions disabled."""

from __future__ import annotations

from collections import Counter

import pytest

from syncpoint.coordinator.model import VoteKind
from syncpoint.coordinator.protocol import TransactionStateMachine
from tests.models.simulation.checkers import Violation
from tests.models.simulation.faults import Options
from tests.models.simulation.planting import mutant
from tests.models.simulation.world import REAL, World

SCENARIOS = (
    "a writer cannot prepare",
    "a writer commits in one phase after the readers",
    "a branch commits together with the decision",
)


def run_worlds(seeds, parts=REAL):
    counts = Counter()
    for seed in range(seeds):
        options = Options(seed)
        options.stock = True
        world = World(options, parts)
        try:
            world.run()
        except Violation as violation:
            violation.add_note(f"seed {seed}")
            raise
        counts.update(world.counts)
    return counts


@pytest.mark.parametrize("seeds", [40, pytest.param(1_000, marks=pytest.mark.long)])
def test_invariants_hold(seeds):
    counts = run_worlds(seeds)
    assert all(counts[scenario] >= seeds // 10 for scenario in SCENARIOS), counts


def test_one_phase_commit_with_another_writer_is_found():
    def on_voted(self, event):
        is_last_vote = len(self._votes) == len(self._enlisted) - 2
        if self.awaits_one_phase and is_last_vote and event.vote.kind is VoteKind.PREPARED:
            self._store_vote(event)
            return self._start_one_phase(self._one_phase)
        return TransactionStateMachine._on_voted(self, event)

    with pytest.raises(Violation):
        run_worlds(40, REAL._replace(transaction=mutant(_on_voted=on_voted)))
