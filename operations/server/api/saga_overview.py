"""The counts of unfinished sagas and long running actions on the overview.

`overview` includes them in the cluster summary that the dashboard and the HTTP API show. The input
is a *census*: the counts by saga function that `saga.journal.monitor` takes from the log.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import msgspec

from syncpoint.coordinator.engine.statistics.stats import FunctionCensus, SagaCensus
from syncpoint.saga.core.status import ACTIVITIES, SagaActivity

MAX_FUNCTIONS = 20


class SagaCounts(msgspec.Struct, frozen=True):
    """Unfinished sagas by activity; `function` is empty in a total.

    `unfinished` is the sum of `running`, `waiting` (for a timer, an event or a child saga),
    `compensating` and `parked`. Of these, `failing` keep failing, and `unowned` have had work due
    for a minute without a live process. `oldest_seconds` is the age of the oldest that is running
    or compensating. `activities` counts those that are queued, running and sleeping, as the filter
    `activity` selects them.
    """

    function: str = ""
    unfinished: int = 0
    running: int = 0
    waiting: int = 0
    compensating: int = 0
    parked: int = 0
    failing: int = 0
    unowned: int = 0
    oldest_seconds: float | None = None
    activities: Mapping[str, int] = msgspec.field(
        default_factory=lambda: dict.fromkeys(ACTIVITIES, 0)
    )


class SagaOverview(msgspec.Struct, frozen=True):
    """Unfinished sagas in total and by function, and unfinished long running actions.

    Functions with stuck sagas come first. `more_functions` is the number that are not listed.
    """

    total: SagaCounts = SagaCounts()
    functions: Sequence[SagaCounts] = ()
    more_functions: int = 0
    lras: SagaCounts = SagaCounts()


class FailingSaga(msgspec.Struct, frozen=True):
    """A saga that keeps failing. `summary` names the operation, without its error message."""

    saga: str
    function: str
    summary: str
    since_ms: int


def build_saga_overview(census: SagaCensus) -> SagaOverview:
    """Summarize a census for the overview."""
    functions = sorted(
        (_add_up([counts], name) for name, counts in census.functions.items()),
        key=lambda row: (-(row.parked + row.failing + row.unowned), -row.unfinished, row.function),
    )
    return SagaOverview(
        _add_up(census.functions.values()),
        functions[:MAX_FUNCTIONS],
        len(functions[MAX_FUNCTIONS:]),
        _add_up([census.lras]),
    )


def _add_up(parts: Collection[FunctionCensus], function: str = "") -> SagaCounts:
    counts = {activity: sum(part.counts[activity] for part in parts) for activity in SagaActivity}
    ages = [
        seconds
        for part in parts
        for activity, seconds in part.oldest_seconds.items()
        if activity in (SagaActivity.RUNNING, SagaActivity.COMPENSATING)
    ]
    return SagaCounts(
        function,
        unfinished=sum(counts.values()),
        running=counts[SagaActivity.RUNNING],
        waiting=counts[SagaActivity.WAITING],
        compensating=counts[SagaActivity.COMPENSATING],
        parked=counts[SagaActivity.PARKED],
        failing=sum(part.failing for part in parts),
        unowned=sum(part.unowned for part in parts),
        oldest_seconds=max(ages, default=None),
        activities={name: sum(part.activities[name] for part in parts) for name in ACTIVITIES},
    )
