"""Simulated worlds with branches that cannot prepare, because of their server or their work."""

from __future__ import annotations

from collections import Counter

import pytest

from syncpoint.coordinator.model import VoteKind
from syncpoint.coordinator.protocol import TransactionStateMachine
from tests.models.simulation.checkers import Violation
from tests.models.simulation.faults import Options
from tests.models.simulation.planting import mutant
from tests.models.simulation.resources import Resource
from tests.models.simulation.world import REAL, World

SCENARIOS = (
    "a writer cannot prepare",
    "a writer commits in one phase after the readers",
    "a branch commits together with the decision",
)
LAST_RESOURCE_SCENARIOS = (
    "a slow branch stays open as a last resource",
    "recovery terminates the session of a last resource",
    "recovery reads the status of a last resource",
)


def build_stock_options(seed):
    options = Options(seed)
    options.stock = True
    return options


def build_unpreparable_options(seed):
    # After these faults, the lookup of an xid can wait for an operator: the server has forgotten
    # it, or a crash has reassigned it to a prepared branch that is quarantined.
    options = Options(seed, dropped=("promotion", "resource-restored", "early-horizon"))
    options.unpreparable = True
    options.rates |= {"backend-crash": 0.5, "pause-at-decision": 1.0}
    return options


def run_worlds(seeds, parts=REAL, build_options=build_stock_options):
    counts = Counter()
    for seed in range(seeds):
        world = World(build_options(seed), parts)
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


@pytest.mark.parametrize("seeds", [60, pytest.param(1_000, marks=pytest.mark.long)])
def test_invariants_hold_for_unpreparable_work(seeds):
    counts = run_worlds(seeds, REAL, build_unpreparable_options)
    assert [scenario for scenario in LAST_RESOURCE_SCENARIOS if not counts[scenario]] == []


def test_commit_before_the_delegation_is_found():
    def on_all_voted(self):
        if self._open_last_resource is not None:
            return self._start_one_phase(self._open_last_resource.id)
        return TransactionStateMachine._on_all_voted(self)

    parts = REAL._replace(transaction=mutant(_on_all_voted=on_all_voted))
    with pytest.raises(Violation, match="no delegation"):
        run_worlds(60, parts, build_unpreparable_options)


def test_reassigned_xid_is_found(monkeypatch):
    monkeypatch.setattr(Resource, "persist_xids", lambda self: None)
    with pytest.raises(Violation):
        run_worlds(60, REAL, build_unpreparable_options)
