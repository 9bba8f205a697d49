"""The statistics of sagas and long running actions (LRAs), as plain numbers.

Counters describe the work of this process. A census describes the unfinished sagas in the log, so
every process that takes one gets the same numbers.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from functools import partial

import msgspec

from ..members.saga_counters import SagaCounters
from ..sanitize import escape_text
from .histogram import Histogram

DURATION_BOUNDS = (0.01, 0.05, 0.25, 1.0, 5.0, 15.0, 60.0, 300.0, 1800.0, 7200.0, 86400.0, 604800.0)
"""The histogram buckets of sagas and steps, in seconds: from 10 ms to a week."""
ENDINGS = ("completed", "compensated", "failed_to_compensate")
OPERATIONS = ("step", "compensation")
MAX_FUNCTION_LABELS = 200
MAX_STEP_LABELS = 1000
MAX_LABEL_CHARACTERS = 200
OTHER = "(other)"
"""The label of the functions and steps beyond the limits."""

StepLabels = tuple[str, str, str]
"""The labels `function`, `step` and `operation`."""


class LabelLimiter:
    """Turns names into label values, and maps those beyond a fixed number to `OTHER`."""

    def __init__(self) -> None:
        self._functions: dict[str, str] = {}
        self._steps: dict[tuple[str, str], str] = {}

    def function(self, name: str) -> str:
        """Return the label of a saga function."""
        if name not in self._functions and len(self._functions) < MAX_FUNCTION_LABELS:
            self._functions[name] = escape_text(name)[:MAX_LABEL_CHARACTERS]
        return self._functions.get(name, OTHER)

    def step(self, function_label: str, name: str) -> str:
        """Return the label of a step of the function with this label."""
        key = function_label, name
        if key not in self._steps and len(self._steps) < MAX_STEP_LABELS:
            self._steps[key] = escape_text(name)[:MAX_LABEL_CHARACTERS]
        return self._steps.get(key, OTHER)


class StepCensus(msgspec.Struct):
    """The calls of one step, or of its compensation, that are in progress.

    Attributes:
        failing: The number that keep failing.
        failed_attempts: The highest number of failed attempts of any of them.
        oldest_seconds: The age of the oldest.
    """

    failing: int = 0
    failed_attempts: int = 0
    oldest_seconds: float = 0.0


class FunctionCensus(msgspec.Struct):
    """The unfinished sagas of one function. `counts` and `oldest_seconds` are by activity."""

    counts: Counter[str] = msgspec.field(default_factory=Counter)
    oldest_seconds: dict[str, float] = {}
    failing: int = 0
    unowned: int = 0


class SagaCensus(msgspec.Struct):
    """The unfinished sagas at `at_ms`. Only a daemon counts `lras`."""

    at_ms: int = 0
    functions: dict[str, FunctionCensus] = {}
    steps: dict[StepLabels, StepCensus] = {}
    lras: FunctionCensus = msgspec.field(default_factory=FunctionCensus)


class StepStats:
    """The counters of one step, or of its compensation, in one saga function."""

    __slots__ = ("durations", "failures", "retries")

    def __init__(self) -> None:
        self.failures = 0
        self.retries = 0
        self.durations = Histogram(DURATION_BOUNDS)


class FunctionStats:
    """The counters of one saga function. `finished` is by ending."""

    __slots__ = ("durations", "finished", "started")

    def __init__(self) -> None:
        self.started = 0
        self.finished = dict.fromkeys(ENDINGS, 0)
        self.durations = Histogram(DURATION_BOUNDS)


class SagaStats:
    """The saga and LRA statistics of one coordinator; `coordinator.measures.sagas`."""

    def __init__(self) -> None:
        self.labels = LabelLimiter()
        self.functions: defaultdict[str, FunctionStats] = defaultdict(FunctionStats)
        self.steps: defaultdict[StepLabels, StepStats] = defaultdict(StepStats)
        self.lra_failures = dict.fromkeys(("complete", "compensate", "forget", "after"), 0)
        """The failed LRA callbacks, by type."""
        self.lra_durations: defaultdict[str, Histogram] = defaultdict(
            partial(Histogram, DURATION_BOUNDS)
        )
        """The times from the start to the end of LRAs, by final status."""
        self.totals = SagaCounters()
        """This process's counters over all functions, without `durations`."""
        self.durations = Histogram(DURATION_BOUNDS)
        """The durations of the sagas that this process has finished, over all functions."""
        self.cluster: SagaCounters | None = None
        """In a daemon, the increase of all members' `totals` since it started."""
        self.is_exported = False
        """True once a metrics collector exists. Without one, a service takes no census."""
        self.censuses: dict[object, SagaCensus] = {}
        """The latest census of each saga engine of this process."""
        self.log_census: SagaCensus | None = None
        """In a daemon, the latest census of the whole log. It takes the place of `censuses`."""

    def heartbeat_counters(self) -> SagaCounters | None:
        """Return a copy of the totals to publish, or None if this process has counted nothing."""
        finished, failures = dict(self.totals.finished), dict(self.totals.failures)
        undeclared, durations = dict(self.totals.undeclared), self.durations
        if not (finished or failures or undeclared):
            return None
        return SagaCounters(finished, failures, [*durations.counts], durations.seconds, undeclared)
