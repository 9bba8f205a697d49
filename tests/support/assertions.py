"""Equality assertion for large values."""

from __future__ import annotations


def assert_equal(actual: object, expected: object, where: object) -> None:
    """Assert equality without pytest's diff, which takes minutes for a whole log in CI."""
    if actual != expected:
        raise AssertionError(f"{where}:\n  actual: {actual!r}\nexpected: {expected!r}")
