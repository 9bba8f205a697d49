"""Decide which waiters of a queue with deadlines to reject, so that the others finish in time.

Once a FIFO queue is one timeout long, each waiter is served just before its deadline, and fails. A
prediction cannot tell that from a burst that will finish. So, as in CoDel (RFC 8289), nothing is
rejected without evidence: work that has waited long must first miss its deadline.

Its workload is then *overloaded*, and a waiter may spend half of its spare time in the queue. An
arrival that would wait longer is rejected at once. Adaptive LIFO would need no estimate, but it
starves some of a fixed number of callers, whose timeouts then prolong the overload indefinitely.

Such callers can prolong it with their rejections too, although all would finish in time. So after a
while without a miss, a *probe* allows longer waits. If it rejects nobody, the overload ends.
"""

from __future__ import annotations

from collections import OrderedDict

import msgspec

LONG_WAIT_FRACTION = 0.2
"""A wait for more than this part of the time left is a cause of a missed deadline."""
MAX_WAIT_FRACTION = 0.5
"""The part of its spare time that a waiter of an overloaded workload may spend in the queue."""
QUIET_FRACTION = 0.25
"""The part of its budget for which an overload lasts at least, after a rejection or a miss."""
DRAINED_FRACTION = 0.7
"""A queue drains if it has shrunk to this part of its length at the last rejection."""
PROBE_WAIT_FRACTION = 0.9
"""Replaces `MAX_WAIT_FRACTION` during a probe."""
PROBE_PERIOD = 5
"""Counted from the last miss, the last of every so many budgets is a probe."""
BUDGET_TOLERANCE = 1.1
"""Budgets within this factor count as equal, since work with one timeout arrives at varied ages."""

_MEAN_WINDOW = 32


class OverloadRule:
    """The overloaded workloads of one queue. All times are seconds on the caller's clock."""

    def __init__(self) -> None:
        self.overloads: dict[str, Overload] = {}
        """Read-only for other classes. While it is empty, only misses need to be reported."""

    def find(self, wait: QueueWait, now: float) -> Overload | None:
        """Return the overload that limits this wait. A longer timeout may outlast the queue."""
        overload = self.overloads.get(wait.workload)
        if overload is None or now >= overload.ends_at:
            return None
        return overload if wait.budget <= overload.budget * BUDGET_TOLERANCE else None

    def note_failure(self, wait: QueueWait, now: float) -> None:
        """Begin or prolong an overload, because a waiter has missed its deadline."""
        overload = self.overloads.get(wait.workload)
        if overload is None or now >= overload.ends_at:
            overload = self.overloads[wait.workload] = Overload(wait.budget)
        if wait.budget * BUDGET_TOLERANCE >= overload.budget:
            overload.budget = max(overload.budget, wait.budget)
            overload.note_miss(now)

    def note_service(self, workload: str, seconds: float, now: float) -> None:
        """Record for how long some work held the resource, and forget overloads that have ended."""
        self.overloads = {name: o for name, o in self.overloads.items() if now < o.ends_at}
        if (overload := self.overloads.get(workload)) is not None:
            overload.add_sample(seconds)

    def note_queue(self, workload: str, waiting: int, now: float, *, is_idle: bool) -> None:
        """End the overload of a workload whose queue drains, or that neither waits nor holds."""
        overload = self.overloads.get(workload)
        if overload is not None and (is_idle or overload.is_draining(waiting, now)):
            del self.overloads[workload]


class QueueWait(msgspec.Struct, frozen=True):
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
        self._missed_at = 0.0
        self._failed_at = 0.0
        self._waiting_at_rejection = 0
        self.served: OrderedDict[str, float] = OrderedDict()
        """When each recent user of the resource released it. Read-only for other classes."""
        self._wait_fraction = MAX_WAIT_FRACTION

    def note_miss(self, now: float) -> None:
        """Prolong the overload, and end any probe."""
        self._missed_at = self._failed_at = now
        self._wait_fraction = MAX_WAIT_FRACTION
        self.ends_at = max(self.ends_at, now + QUIET_FRACTION * self.budget)

    def note_rejection(self, wait: QueueWait, waiting: int, now: float) -> None:
        """Prolong the overload by a whole budget, since a shortened queue takes time to refill."""
        if wait.budget * BUDGET_TOLERANCE < self.budget or self.budget <= 0:
            return
        self._failed_at = now
        self._waiting_at_rejection = waiting
        self.ends_at = now + self.budget
        is_probe = (now - self._missed_at) / self.budget % PROBE_PERIOD >= PROBE_PERIOD - 1
        self._wait_fraction = PROBE_WAIT_FRACTION if is_probe else MAX_WAIT_FRACTION

    def note_served(self, name: str, now: float) -> None:
        """Remember for one budget that a transaction has used the resource."""
        self.served[name] = now
        self.served.move_to_end(name)
        while self.served and next(iter(self.served.values())) < now - self.budget:
            self.served.popitem(last=False)

    def is_draining(self, waiting: int, now: float) -> bool:
        """Return whether nothing has failed for a while, and the queue has shrunk meanwhile."""
        is_quiet = now - self._failed_at >= max(
            QUIET_FRACTION * self.budget, 2 * self._mean_service
        )
        return is_quiet and waiting <= DRAINED_FRACTION * self._waiting_at_rejection

    def add_sample(self, seconds: float) -> None:
        self._samples = min(self._samples + 1, _MEAN_WINDOW)
        self._mean_service += (min(seconds, self.budget) - self._mean_service) / self._samples

    def compute_max_wait(self, wait: QueueWait) -> float:
        """Return the seconds after which a waiter is unlikely to finish."""
        return self._wait_fraction * max(wait.budget - self._mean_service, 0.0)

    def has_room(self, wait: QueueWait, ahead: int, servers: int) -> bool:
        """Return whether an arrival can wait for `ahead` others, served `servers` at a time."""
        return ahead * self._mean_service <= self.compute_max_wait(wait) * max(servers, 1)

    def is_stale(self, wait: QueueWait, now: float) -> bool:
        """Return whether a waiter has waited too long."""
        return now - wait.started > self.compute_max_wait(wait)

    def should_yield(self, first: QueueWait, last: QueueWait, now: float) -> bool:
        """Return whether the first waiter has waited too long, and the last has a better chance."""
        if not self.is_stale(first, now):
            return False
        # Without spare time, even the newest waiter is stale.
        return not self.is_stale(last, now) or (first.is_long(now) and not last.is_long(now))
