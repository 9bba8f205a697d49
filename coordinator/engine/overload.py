"""Decide which waiters of a queue with deadlines to reject, so that the others finish in time.

Once a FIFO queue is one timeout long, each waiter is served just before its deadline, and fails. A
prediction cannot tell that from a burst that will finish. So, as in CoDel (RFC 8289), nothing is
rejected without evidence: work that has waited long must first miss its deadline.

Its workload is then *overloaded*, and a waiter may spend half of its spare time in the queue. An
arrival that would wait longer is rejected at once. Adaptive LIFO would need no estimate, but it
starves some of a fixed number of callers, whose timeouts then prolong the overload indefinitely.
"""

from __future__ import annotations

import msgspec

LONG_WAIT_FRACTION = 0.2
"""A wait for more than this part of the time left is a cause of a missed deadline."""
MAX_WAIT_FRACTION = 0.5
"""The part of its spare time that a waiter of an overloaded workload may spend in the queue."""
QUIET_FRACTION = 0.25
"""An overload ends after this part of its budget has passed without a rejection or a miss."""
BUDGET_TOLERANCE = 1.1
"""Budgets within this factor count as equal, since work with one timeout arrives at varied ages."""

_MEAN_WINDOW = 32


class OverloadRule:
    """The overloaded workloads of one queue. All times are seconds on the caller's clock."""

    def __init__(self) -> None:
        self.overloads: dict[str, Overload] = {}
        """Read-only for other classes. While it is empty, only misses need to be reported."""

    def find(self, wait: Wait, now: float) -> Overload | None:
        """Return the overload that limits this wait. A longer timeout may outlast the queue."""
        overload = self.overloads.get(wait.workload)
        if overload is None or now >= overload.ends_at:
            return None
        return overload if wait.budget <= overload.budget * BUDGET_TOLERANCE else None

    def note_failure(self, wait: Wait, now: float) -> None:
        """Begin or prolong an overload, because a waiter was rejected or missed its deadline."""
        overload = self.overloads.get(wait.workload)
        if overload is None or now >= overload.ends_at:
            overload = self.overloads[wait.workload] = Overload(wait.budget)
        if wait.budget * BUDGET_TOLERANCE >= overload.budget:
            overload.budget = max(overload.budget, wait.budget)
            overload.ends_at = now + QUIET_FRACTION * overload.budget

    def note_service(self, workload: str, seconds: float, now: float) -> None:
        """Record for how long some work held the resource, and forget overloads that have ended."""
        self.overloads = {name: o for name, o in self.overloads.items() if now < o.ends_at}
        if (overload := self.overloads.get(workload)) is not None:
            overload.add_sample(seconds)

    def note_idle(self, workload: str) -> None:
        """End the overload of a workload that neither waits for the resource nor holds it."""
        self.overloads.pop(workload, None)


class Wait(msgspec.Struct, frozen=True):
    """One wait in the queue. The work itself must also end by `deadline`."""

    workload: str
    started: float
    deadline: float

    @property
    def budget(self) -> float:
        """The seconds that were left for the wait and the work."""
        return self.deadline - self.started

    def is_long(self, ended: float) -> bool:
        """Return whether a wait that ended then has used much of the budget."""
        return ended - self.started > LONG_WAIT_FRACTION * self.budget


class Overload:
    """One period of overload. Its estimate starts afresh, so that no earlier stall distorts it."""

    def __init__(self, budget: float) -> None:
        self.budget = budget
        """The largest budget that has proved too small."""
        self.ends_at = 0.0
        self._mean_service = 0.0
        self._samples = 0

    def add_sample(self, seconds: float) -> None:
        self._samples = min(self._samples + 1, _MEAN_WINDOW)
        self._mean_service += (min(seconds, self.budget) - self._mean_service) / self._samples

    def compute_max_wait(self, wait: Wait) -> float:
        """Return the seconds after which a waiter is unlikely to finish."""
        return MAX_WAIT_FRACTION * max(wait.budget - self._mean_service, 0.0)

    def has_room(self, wait: Wait, ahead: int, servers: int) -> bool:
        """Return whether an arrival can wait for `ahead` others, served `servers` at a time."""
        return ahead * self._mean_service <= self.compute_max_wait(wait) * max(servers, 1)

    def is_stale(self, wait: Wait, now: float) -> bool:
        """Return whether a waiter has waited too long."""
        return now - wait.started > self.compute_max_wait(wait)
