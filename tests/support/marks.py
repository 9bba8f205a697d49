"""Parameters that `make test-all` leaves to `make test-long`."""

from __future__ import annotations

import pytest


def long(*values, id=None):
    """Return a parameter set with the marker `long`."""
    return pytest.param(*values, id=id, marks=pytest.mark.long)


def long_batches(count, size=50):
    """Return `count` seeds as `long` ranges, so that each test ends well within its timeout."""
    return [long(range(count)[first : first + size]) for first in range(0, count, size)]


def long_except(values, *representatives):
    """Return the values as parameters, with the marker `long` on all but the representatives."""
    assert set(representatives) <= set(values)
    return [value if value in representatives else long(value) for value in values]
