"""Fixtures of the repository checks."""

from __future__ import annotations

import pytest

from tests.repository.sources import parse_file


@pytest.fixture(scope="package", autouse=True)
def release_syntax_trees():
    """Clear the cached syntax trees, which would dominate the memory of the test process."""
    yield
    parse_file.cache_clear()
