"""Planted bugs that the checks of the saga torture's bookings must detect.

Their targets are given by name, because the processes of 0.9.0 import this module too.
"""

from __future__ import annotations

import pkgutil
from typing import Any

import msgspec

from syncpoint import Sagas
from tests.faults.crash.bookings import Script


class BookingBug(msgspec.Struct, frozen=True):
    """The replacements of a bug, by dotted name, and the checks and scripts that must report it."""

    replacements: dict[str, Any]
    found_by: frozenset[tuple[str, Script]]

    def plant(self) -> None:
        for target, replacement in self.replacements.items():
            owner, _, name = target.rpartition(".")
            assert hasattr(pkgutil.resolve_name(owner), name), target
            setattr(pkgutil.resolve_name(owner), name, replacement)


def _compensate_by_default(option: str) -> dict[str, Any]:
    defaults = {**Sagas.__init__.__kwdefaults__, option: "compensate"}
    return {"syncpoint.Sagas.__init__.__kwdefaults__": defaults}


PLANTED = {
    "a step's bug compensates": BookingBug(
        _compensate_by_default("exhausted"),
        frozenset({("ending", Script.RESUMED_STEP_BUG), ("ending", Script.SERVER_ERRORS)}),
    ),
    "a function's bug compensates": BookingBug(
        _compensate_by_default("undeclared_errors"),
        frozenset({("ending", Script.RESUMED_FUNCTION_BUG)}),
    ),
    "threads are not awaited": BookingBug(
        {
            "syncpoint.saga.worker.concurrency.attempt_threads.AttemptThreads.add": lambda *_: None,
            "tests.faults.crash.bookings.THREAD_SECONDS": 40.0,  # also overtaken on a slow machine
        },
        frozenset(
            {
                ("effect", Script.CANCELLED_SLOW_THREAD),
                ("effect", Script.CANCELLED_TO_THREAD),
                ("thread", Script.RESUMED_SLOW_THREAD),
            }
        ),
    ),
    "a completed child has no effect": BookingBug(
        {"syncpoint.saga.worker.child_sagas.children.find_effect": lambda *_, **__: ""},
        frozenset({("effect", Script.KEPT_CHILD)}),
    ),
    "a skipped cleanup is not reported": BookingBug(
        {"syncpoint.saga.core.state.SagaJournalState.list_skipped": lambda self: self.skipped},
        frozenset({("effect", Script.STEP_IN_FINALLY)}),
    ),
}
"""The bugs by description."""
