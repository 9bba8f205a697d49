"""Keep a test's temporary log from taking the saga outbox rows of a real database."""

from __future__ import annotations

from weakref import WeakSet

from syncpoint.coordinator.coordinator import Coordinator

unprepared: WeakSet[Coordinator] = WeakSet()
"""The coordinators whose test has not asked for a temporary log, and so may have real databases."""


def may_have_real_rows(coordinator: Coordinator, participant: object) -> bool:
    """Return True for a database whose saga outbox a test must not move to its temporary log."""
    alias = getattr(participant, "_django", None)
    return coordinator in unprepared and not (alias and alias.is_on_test_database())
