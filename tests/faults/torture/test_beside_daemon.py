"""The statistics of `python -m tests.faults.torture.beside_daemon`."""

from __future__ import annotations

from tests.faults.torture.beside_daemon import lower_bound


def test_lower_bound_ignores_outliers_and_needs_enough_rounds() -> None:
    ratios = [1.0] * 8 + [0.92, 0.5, 0.91]
    assert lower_bound(ratios) == 0.92  # P(fewer than 3 heads in 11 tosses) = 3.3 %
    assert lower_bound([1.0] * 5) == 1.0
    assert lower_bound([1.0] * 4) == 0.0
