"""A valid state, with which the tests of the invariants tamper."""

from __future__ import annotations

import msgspec

from syncpoint.coordinator.model import Status
from tests.faults.crash.invariants import CaseState

BOTH = frozenset({"accounts", "ledger"})


def committed_state(**changes: object) -> CaseState:
    """Return the state of a completed, committed transfer, with the given changes."""
    fine = CaseState(
        balance={"accounts": 70, "ledger": 130},
        markers={"accounts": ["one"], "ledger": ["one"]},
        prepared={"accounts": [], "ledger": []},
        locked=frozenset(),
        verdict="commit",
        named=BOTH,
        status=Status.COMMITTED,
    )
    return msgspec.structs.replace(fine, **changes)
