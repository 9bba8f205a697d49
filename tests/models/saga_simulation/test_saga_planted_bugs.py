"""The simulation detects each planted bug."""

from __future__ import annotations

import pytest

from tests.models.saga_simulation.__main__ import MAX_BUG_SEEDS, find_bug
from tests.models.saga_simulation.bugs import BUGS
from tests.models.saga_simulation.checker import INVARIANTS
from tests.models.saga_simulation.planting import Bug


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)
def test_planted_bug_is_detected(bug: Bug) -> None:
    detection = find_bug(bug)
    assert detection is not None, f"{bug.name} is not found in {MAX_BUG_SEEDS} seeds: {bug.rule}"
    assert detection[1] in INVARIANTS
