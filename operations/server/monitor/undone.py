"""Alert operators to sagas that were compensated because a step raised an undeclared error.

An error is *undeclared* if the step does not list it in `errors`. This module groups such sagas by
function, step and error class for the overview, and decides when a group's alert begins and ends.

The input is the sum of the members' counters, so the cost does not depend on the number of sagas.
"""

from __future__ import annotations

from collections import Counter
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.engine.statistics.stats import OTHER
from syncpoint.coordinator.members.base import LABEL_SEPARATOR, SagaCounters

UNDECLARED_ALERT_MINUTES = 15
LISTED_MS = 3_600_000
MAX_LISTED = 20
MIN_COMPLETED = 10
"""The number of completed sagas after the last error that ends an alert early."""
MIN_QUIET_MS = 10_000
"""Members report at different times, so one member's successes must not end an alert directly."""


class UndoneSagas(msgspec.Struct, frozen=True):
    """The sagas of a function that were compensated because `step` raised the class `error`.

    The daemon has observed `count` of them from `first_ms` to `last_ms`, and `completed_since`
    completed sagas of the function afterwards. `alerting` is the number that the current alert
    covers, or 0 if the alert has ended.
    """

    function: str
    step: str
    error: str
    first_ms: int
    last_ms: int = 0
    count: int = 0
    alerting: int = 0
    completed_since: int = 0

    def describe(self, count: int) -> str:
        """Describe the error and its effect on `count` of these sagas."""
        sagas = f"{count:,} saga{'s' * (count > 1)}"
        return f"step {self.step} of {self.function} raised {self.error}, which undid {sagas}"

    @property
    def page(self) -> str:
        """The path of the dashboard's list of these sagas."""
        labels = {"function": self.function, "step": self.step, "error": self.error}
        filters = {name: label for name, label in labels.items() if label != OTHER}
        return f"/sagas?{urlencode(filters)}&ended=true&order=newest"


class UndoneSagaTracker:
    """The groups that have grown within the last hour."""

    def __init__(self) -> None:
        self._groups: dict[str, UndoneSagas] = {}
        self._undone = Counter[str]()
        self._completed = Counter[str]()

    def list_groups(self) -> list[UndoneSagas]:
        """Return the largest groups, beginning with those that alert."""
        groups = sorted(self._groups.values(), key=lambda group: (-group.alerting, -group.count))
        return groups[:MAX_LISTED]

    def update(self, totals: SagaCounters, now_ms: int) -> None:
        """Apply the increase of the cluster's counters since the previous call."""
        undone = Counter(totals.undone) - self._undone
        completed = Counter(totals.completed) - self._completed
        self._undone += undone
        self._completed += completed
        for key, count in undone.items():
            function, step, error = key.split(LABEL_SEPARATOR)
            group = self._groups.get(key) or UndoneSagas(function, step, error, now_ms)
            self._groups[key] = replace(
                group,
                last_ms=now_ms,
                count=group.count + count,
                alerting=group.alerting + count,
                completed_since=0,
            )
        self._groups = {
            key: group if key in undone else _age_group(group, completed[group.function], now_ms)
            for key, group in self._groups.items()
            if now_ms - group.last_ms < LISTED_MS
        }


def _age_group(group: UndoneSagas, newly_completed: int, now_ms: int) -> UndoneSagas:
    completed = group.completed_since + newly_completed
    wait_ms = MIN_QUIET_MS if completed >= MIN_COMPLETED else UNDECLARED_ALERT_MINUTES * 60_000
    has_ended = now_ms - group.last_ms >= wait_ms
    return replace(group, completed_since=completed, alerting=0 if has_ended else group.alerting)
