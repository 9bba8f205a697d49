"""Simulated worlds with snapshot readers break no invariant, and their snapshots succeed."""

from __future__ import annotations

import pytest

from tests.models.simulation.faults import Options
from tests.models.simulation.runner import Summary, run_seeds
from tests.models.simulation.scenarios import missed_by_readers
from tests.models.simulation.snapshots import SCENARIOS
from tests.models.simulation.world import WITH_READERS, World
from tests.support.marks import long


@pytest.mark.parametrize("seeds", [60, long(2_000)])
def test_snapshots_show_whole_transactions(seeds):
    summary = run_seeds(range(seeds), WITH_READERS)
    assert summary.failures == [], "replay: make simulate READERS=1 SEED=..."
    assert missed_by_readers(summary) == []


def test_run_without_snapshots_is_no_evidence():
    assert len(missed_by_readers(Summary())) == len(SCENARIOS)


def test_same_seed_gives_same_history_with_readers():
    traces = [], []
    for trace in traces:
        World(Options(7), WITH_READERS, trace).run()
    assert traces[0] == traces[1]
    assert any("has a snapshot" in line for line in traces[0])
