"""Check invariant I14 in every integration test."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.held_resources import collect_leaks_at_close


@pytest.fixture(autouse=True)
def leaks_at_close() -> Iterator[list[str]]:
    """Fail the test if one of its coordinators closes while an ended transaction holds anything."""
    with collect_leaks_at_close() as leaks:
        yield leaks
    assert not leaks, f"I14: ended transactions still held {leaks}"
