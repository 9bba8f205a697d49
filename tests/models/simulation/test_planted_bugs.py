"""Every planted bug is found, which proves that the checkers work, and can be replayed."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.models.simulation.__main__ import find_bug
from tests.models.simulation.bugs import BUGS, BY_NAME, Bug
from tests.models.simulation.faults import Options
from tests.models.simulation.invariants import INVARIANTS
from tests.models.simulation.runner import replay, run_seeds
from tests.models.simulation.shrink import shrink

MAX_SEEDS = 2_000


@pytest.mark.parametrize("bug", BUGS, ids=[bug.name for bug in BUGS])
def test_bug_is_found(bug: Bug, record_property: Callable[[str, object], None]) -> None:
    result = find_bug(bug, MAX_SEEDS)
    assert result is not None, f"{bug.name} is not found in {MAX_SEEDS} seeds: {bug.rule}"
    seeds, invariant = result
    assert invariant in INVARIANTS
    assert (invariant == "I12") == (bug.parts.snapshotter is not None)
    record_property("seeds", seeds)
    record_property("invariant", invariant)


def test_failing_world_shrinks_and_replays() -> None:
    bug = BY_NAME["commit-all-prepared"]
    summary = run_seeds(range(MAX_SEEDS), bug.parts, stop_at_failure=True)
    seed, invariant, _ = summary.failures[0]
    small = shrink(Options(seed), invariant, bug.parts)
    failure = replay(small, bug.parts)
    assert failure is not None
    assert failure.violation.name == invariant
    assert small.only is not None
    assert len(small.only) <= 3
    assert f"--seed {seed} --bug {bug.name}" in small.command(bug.name)
