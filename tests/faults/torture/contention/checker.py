"""The evidence of a victim's work, and its pure checks. Times count from the start of the fault."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from tests.faults.torture.contention.workload import SAGAS, TIMEOUT, WAITERS

LOCK_BOUND = 10.0
"""The time after a deadline in which its locks are free."""
DETECTION_SECONDS = 8.0
"""The time after which a silent process is presumed dead."""
RECOVERY_BOUND = 20.0
"""The time in which one healthy process finishes the work of others."""


class LockedRow(msgspec.Struct):
    """A row, and the victim's sessions on it just after the fault began.

    Attributes:
        deadline: The latest deadline of those sessions.
        freed: When all their transactions had ended, and another session could lock the row.
    """

    holders: int
    waiters: int
    deadline: float
    freed: float | None = None


class Completion(msgspec.Struct):
    """The commit of a saga's last step."""

    process: str
    time: float


class Contention(msgspec.Struct):
    """The observations that were made while the fault lasted."""

    victim: str
    requested: float = 0.0
    """When the victim was told to start the work."""
    rows: dict[str, LockedRow] = {}
    sagas: dict[str, Completion] = {}
    watched: float = 0.0
    """The time of the latest observation."""

    def saga_bound(self, name: str) -> float:
        """Return when a saga must have finished. A step cannot be repeated while it is locked."""
        unlocked = 0.0
        if row := self.rows.get(name):
            unlocked = row.deadline + LOCK_BOUND if row.freed is None else row.freed
        return max(DETECTION_SECONDS, unlocked) + RECOVERY_BOUND

    @property
    def is_settled(self) -> bool:
        """Whether every bound has been met or missed, so that the fault may end."""
        bounds = [row.deadline + LOCK_BOUND for row in self.rows.values() if row.freed is None]
        bounds += [self.saga_bound(name) for name in SAGAS if name not in self.sagas]
        return all(self.watched > bound for bound in bounds)

    def __str__(self) -> str:
        delays = [row.freed - row.deadline for row in self.rows.values() if row.freed is not None]
        slowest = max((saga.time for saga in self.sagas.values()), default=0)
        return (
            f"{self.victim}: {len(delays)} of {len(self.rows)} rows free "
            f"{max(delays, default=0):.1f} s after their deadline, "
            f"{len(self.sagas)} of {len(SAGAS)} sagas finished {slowest:.1f} s into the fault"
        )


def check_contention(evidence: Contention) -> Iterator[tuple[str, str]]:
    """Yield the name and the detail of each violation."""
    if evidence.requested + TIMEOUT <= 0:
        yield "evidence", "the steps may have ended before the fault began"
    for name, waiters in WAITERS.items():
        row = evidence.rows[name]
        if (row.holders, row.waiters) != (1, waiters):
            yield "evidence", f"the row {name} had {row.holders} holders and {row.waiters} waiters"
        if row.freed is None or row.freed > row.deadline + LOCK_BOUND:
            delay = (row.freed or evidence.watched) - row.deadline
            detail = f"was still locked {delay:.1f} s after its deadline (bound {LOCK_BOUND:g} s)"
            yield "row lock", f"the row {name} {detail}"
    for name in SAGAS:
        saga = evidence.sagas.get(name)
        bound = evidence.saga_bound(name)
        if saga is None or saga.time > bound:
            state = f"took {saga.time:.1f}" if saga else f"is unfinished at {evidence.watched:.1f}"
            yield "takeover", f"the saga {name} {state} s (bound {bound:.0f} s)"
        elif saga.process == evidence.victim:
            yield "evidence", f"the saga {name} finished in the victim"
