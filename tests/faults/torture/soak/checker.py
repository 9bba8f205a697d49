"""The evidence of a soak, and its pure checks. Times are seconds on one monotonic clock."""

from __future__ import annotations

import math
import signal
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from statistics import median
from typing import NamedTuple

import msgspec

from tests.faults.torture.contention.checker import RECOVERY_BOUND, Contention, check_contention
from tests.faults.torture.soak.model import (
    EFFECTS,
    PAYMENT_LIMIT,
    POOL_SIZE,
    ROUTES,
    SURGE_CAPACITY,
    Call,
    Response,
    kind_of,
)

MAX_BACKOFF = 30
"""The manual's longest delay before a failed step is retried."""
RETRY_BOUND = MAX_BACKOFF + RECOVERY_BOUND
REQUEST_BOUND = 10.0
BOUNDS = {
    **dict.fromkeys(EFFECTS, RECOVERY_BOUND),
    **dict.fromkeys(("transfer", "key", "repeat", "lock"), REQUEST_BOUND),
    **dict.fromkeys(
        ("http-order", "http-declined", "http-sample", "http-voucher", "payout"), REQUEST_BOUND
    ),
    **dict.fromkeys(("backlog", "mail"), 60.0),
}
REPEATED_KINDS = ("invoice", "schedule")
"""The kinds of work that both production and its clone must pay for."""
MAX_WARNINGS = 10
"""The warnings that a healthy service may log in a scenario."""
SURGE_PERIOD = 4.0
MIN_SURGE_COMMITS = round(0.4 * SURGE_CAPACITY * SURGE_PERIOD)
"""The commits in each period of a surge. The steady workload shares the slots and the CPU."""
MIN_SAMPLES = 9
MAX_SAMPLES = 600


class Allowance(NamedTuple):
    """The permitted use of a resource."""

    ceiling: float = math.inf
    growth: float = math.inf
    """The rise, from one third of a period to the next, that must not occur twice in a row."""
    warm_up: float = 0.0
    """The seconds at the start of a period in which any growth is expected."""


ALLOWANCES = {
    "log connections": Allowance(ceiling=8),
    "database connections": Allowance(ceiling=POOL_SIZE + 4),
    "descriptors": Allowance(ceiling=100, growth=8),
    "threads": Allowance(ceiling=30, growth=3),
    "tasks": Allowance(ceiling=80, growth=6),
    "sessions": Allowance(ceiling=2 * (15 + 4 + 8)),  # two processes: pool, recovery and log
    "memory in MB": Allowance(ceiling=300, growth=4),
    "prepared branches": Allowance(growth=4),
    "age of a prepared branch": Allowance(ceiling=RECOVERY_BOUND),
    "outbox and fence rows": Allowance(growth=10),
    "log rows": Allowance(growth=1000, warm_up=150),
    "versions of a heartbeat": Allowance(growth=20),
}


class Violation(NamedTuple):
    name: str
    detail: str

    def __str__(self) -> str:
        return f"{self.name}: {self.detail}"


class Work(msgspec.Struct):
    """A request, or an occurrence of the schedule."""

    started: float
    bound: float
    finished: float | None = None
    """When it had its response and all its rows were visible."""
    awaits_response: bool = False
    is_affected: bool = False
    """Whether it needs a process or a topic that the fault holds up, so that it has no bound."""
    is_in_doubt: bool = False
    """Whether an outage hid its outcome, so that it may have all of its rows or none."""
    error: str = ""

    def duration(self, now: float) -> float:
        return (now if self.finished is None else self.finished) - self.started

    def note_rows(self, are_visible: Sequence[bool], now: float) -> None:
        """Update `finished`, given which of its rows are visible."""
        if self.awaits_response:
            return
        if all(are_visible) or (self.is_in_doubt and not any(are_visible)):
            self.finished = self.finished or now
        elif self.is_in_doubt:
            self.finished = None  # it has committed after all

    def is_late(self, now: float) -> bool:
        return not self.is_affected and self.duration(now) > self.bound


class ProviderCall(msgspec.Struct):
    """One execution of a plain step."""

    work: str
    key: str
    process: str
    started: float
    ended: float


class Series:
    """The samples of one resource, which are thinned evenly to bound their memory."""

    def __init__(self) -> None:
        self.samples: list[tuple[float, float]] = []
        self.peak = 0.0
        self._count = 0
        self._stride = 1

    def add(self, time: float, value: float) -> None:
        self.peak = max(self.peak, value)
        if self._count % self._stride == 0:
            self.samples.append((time, value))
        self._count += 1
        if len(self.samples) > MAX_SAMPLES:
            self.samples = self.samples[::2]
            self._stride *= 2


Usage = dict[tuple[str, str], Series]
"""The series of each resource and its owner, which is a process or a server."""


class Clone(msgspec.Struct):
    """The evidence of a backup, its restore, and the process that ran on the copy."""

    earlier_work: list[str] = []
    """The work that had finished when the backup began."""
    error: str = ""
    """The output of the command that failed, if any."""
    effects: list[tuple[str, str]] = []
    """The rows of the restored databases, before any process used them."""
    calls: list[Call] = []
    has_spared_branch: bool = False
    """Whether a branch of production stayed prepared throughout the clone's recovery."""


class Resumption(msgspec.Struct):
    """The result of `syncpoint sagas resume --error`."""

    sagas: list[str] = []
    error: str = ""


class Surge(msgspec.Struct):
    """The times of the responses to a surge, whose clients do not repeat a request."""

    requests: int = 0
    commits: list[float] = []
    failures: list[float] = []
    periods: list[float] = []
    """The start of each period in which the process must keep committing."""

    def __str__(self) -> str:
        commits = ", ".join(map(str, self.count_per_period(self.commits)))
        failures = ", ".join(map(str, self.count_per_period(self.failures)))
        return f"surge, per {SURGE_PERIOD:g} s: {commits} commits; {failures} failures"

    def count_per_period(self, times: Sequence[float]) -> list[int]:
        return [sum(0 <= time - start < SURGE_PERIOD for time in times) for start in self.periods]


class Round(msgspec.Struct):
    """The evidence of one scenario."""

    work: dict[str, Work] = {}
    calls: list[ProviderCall] = []
    usage: Usage = {}
    interrupted: set[str] = set()
    """The processes that were killed or could be presumed dead, whose steps may be repeated."""
    slowed: set[str] = set()
    has_log_outage: bool = False
    """Whether the log was stopped or read-only. No other fault excuses an unknown outcome."""
    effects: list[tuple[str, str]] = []
    """The rows of each database, in the order of their insertion."""
    counter: int = 0
    """The value that the holders of the lock incremented."""
    deaths: list[str] = []
    ended_loops: list[str] = []
    clone: Clone | None = None
    faulty: set[str] = set()
    """The services that had an outage. The others are healthy."""
    failed_requests: dict[str, str] = {}
    """The last wrong HTTP response to each piece of work."""
    warnings: dict[str, list[str]] = {}
    """The warnings that each service logged."""
    prepared: list[str] = []
    """The branches that stayed prepared after all work had ended."""
    held_orders: list[str] = []
    """The orders that the fault must hold up between their first step and their last."""
    held_effects: list[tuple[str, str]] | None = None
    """The rows just before the end of such a fault."""
    resumption: Resumption | None = None
    contention: Contention | None = None
    surge: Surge | None = None

    def note_surge_response(self, response: Response, now: float) -> None:
        """Record a response. A failed request is not listed as work, so it may have no row."""
        assert self.surge is not None
        (self.surge.failures if response.error else self.surge.commits).append(now)
        if response.is_in_doubt or not response.error:
            self.work[response.work] = Work(now, BOUNDS["surge"], awaits_response=True)
            self.note_response(response)

    def note_response(self, response: Response) -> None:
        work = self.work[response.work]
        work.error = response.error or work.error
        work.is_in_doubt = response.is_in_doubt and self.has_log_outage
        if work.is_in_doubt or not response.error:
            work.awaits_response = False

    def note_stop(self, process: str, how: signal.Signals) -> None:
        """Record a stop. SIGTERM excuses no repetition, as every step fits in `drain_timeout`."""
        if how != signal.SIGTERM:
            self.interrupted.add(process)


def check_progress(work: Mapping[str, Work], now: float) -> Iterator[Violation]:
    """Report the slowest piece of each kind of work that exceeded its bound."""
    late = defaultdict(list)
    for name, item in work.items():
        if item.is_late(now):
            late[kind_of(name)].append(name)
    for names in late.values():
        name = max(names, key=lambda name: work[name].duration(now))
        item = work[name]
        state = "is unfinished after" if item.finished is None else "took"
        detail = f"{name} {state} {item.duration(now):.1f} s (bound {item.bound:g} s)"
        yield Violation("progress", f"{detail}; {len(names)} late. {item.error}".strip())


def check_fault(evidence: Round, steady_kinds: Collection[str], now: float) -> Iterator[Violation]:
    """Check progress and resources while the fault still lasts."""
    yield from check_progress(evidence.work, now)
    yield from check_usage(evidence.usage)
    if evidence.contention is not None:
        yield from map(Violation._make, check_contention(evidence.contention))
    if evidence.surge is not None:
        yield from _check_surge(evidence.surge)
    for kind in sorted(set(steady_kinds) - set(map(kind_of, evidence.work))):
        yield Violation("evidence", f"no work of kind {kind} ran")
    for name, work in evidence.work.items():
        if kind_of(name) == "click" and work.is_affected and work.finished is not None:
            yield Violation("evidence", f"{name} arrived, so its topic was not unwritable")


def _check_surge(surge: Surge) -> Iterator[Violation]:
    if not surge.periods:
        yield Violation("evidence", "the surge has no period to check")
    counts = map(surge.count_per_period, (surge.commits, surge.failures))
    for number, (commits, failures) in enumerate(zip(*counts, strict=True), 1):
        if commits < MIN_SURGE_COMMITS:
            detail = f"{commits} commits in period {number} of the surge"
            yield Violation("I16", f"{detail} (bound {MIN_SURGE_COMMITS})")
        elif not failures:
            yield Violation("evidence", f"the process was not overloaded in period {number}")


def check_usage(usage: Usage) -> Iterator[Violation]:
    for (resource, owner), series in usage.items():
        ceiling = ALLOWANCES[resource].ceiling
        if series.peak > ceiling:
            yield Violation("ceiling", f"{owner}: {resource} is {series.peak:g}, above {ceiling:g}")
    yield from check_growth(usage)


def check_growth(usage: Usage) -> Iterator[Violation]:
    """Report resources that keep rising. A single step or a spike is not growth."""
    for (resource, owner), series in usage.items():
        allowance = ALLOWANCES[resource]
        start = series.samples[0][0] + allowance.warm_up
        values = [value for time, value in series.samples if time >= start]
        if len(values) < MIN_SAMPLES:
            continue
        third = len(values) // 3
        levels = [median(part) for part in (values[:third], values[third:-third], values[-third:])]
        if all(later - earlier > allowance.growth for earlier, later in pairwise(levels)):
            shown = ", ".join(f"{level:.0f}" for level in levels)
            yield Violation("growth", f"{owner}: {resource} did not level off: {shown}")


def check_data(evidence: Round) -> Iterator[Violation]:
    """Check the rows, the provider's calls and the processes after the fault has ended."""
    yield from _check_services(evidence)
    yield from _check_effects(evidence)
    yield from _check_order(evidence)
    yield from _check_repeated_steps(evidence)
    yield from _check_limit(evidence)
    if evidence.held_effects is not None:
        yield from _check_held_orders(evidence.held_orders, evidence.held_effects)
    if evidence.resumption is not None:
        yield from _check_resumption(evidence.held_orders, evidence.resumption)
    if evidence.clone is not None:
        yield from _check_clone(evidence.clone, evidence.calls)
    for death in evidence.deaths:
        yield Violation("process", death)
    for ending in evidence.ended_loops:
        yield Violation("loop", ending)


def _check_services(evidence: Round) -> Iterator[Violation]:
    for branch in evidence.prepared:
        yield Violation("prepared", f"{branch} is still prepared")
    for service, texts in evidence.warnings.items():
        if service not in evidence.faulty and len(texts) > MAX_WARNINGS:
            yield Violation("flood", f"{service} logged {len(texts)} warnings, last: {texts[-1]}")
    for work, error in evidence.failed_requests.items():
        route = ROUTES[kind_of(work)]
        # The order service accepts a saga without the others.
        needed = route.services[:1] if kind_of(work).startswith("saga-") else route.services
        if evidence.faulty.isdisjoint(needed):
            yield Violation("request", f"{work} needs only healthy services, but got {error}")


def _check_effects(evidence: Round) -> Iterator[Violation]:
    counts = Counter(evidence.effects)
    applied = {work for work, _ in counts}
    committed = applied & evidence.work.keys()
    committed |= {work for work, item in evidence.work.items() if not item.is_in_doubt}
    expected = {(work, name) for work in committed for name in EFFECTS[kind_of(work)]}
    cancelled = {work for work, name in counts.keys() - expected if name == "cancelled"}
    for work in sorted(cancelled):
        yield Violation("cancelled", f"{work} was accepted, and no service refused it")
    for work, name in sorted(expected - counts.keys()):
        yield Violation("lost", f"{work} has no row {name!r}")
    for (work, name), count in counts.items():
        if count > 1:
            yield Violation("once", f"{work} has the row {name!r} {count} times")
        # The schedule also fires between faults.
        if (work, name) not in expected and name != "cancelled" and kind_of(work) != "schedule":
            yield Violation("once", f"{work} has the row {name!r}, which was not requested")
    increments = sum(name == "increment" for _, name in evidence.effects)
    if evidence.counter != increments:
        yield Violation("lock", f"the counter is {evidence.counter} after {increments} increments")


def _check_held_orders(
    orders: Sequence[str], effects: Collection[tuple[str, str]]
) -> Iterator[Violation]:
    """Check that the fault hit orders that could have been cancelled."""
    if not orders:
        yield Violation("evidence", "no order ran into the fault")
    for order in orders:
        if (order, "opened") not in effects:
            yield Violation("evidence", f"{order} had not begun when the fault ended")
        if (order, "confirmed") in effects:
            yield Violation("evidence", f"{order} was confirmed despite the fault")


def _check_resumption(orders: Sequence[str], resumption: Resumption) -> Iterator[Violation]:
    if resumption.error:
        yield Violation("resume", resumption.error)
    elif len(resumption.sagas) < len(orders):  # the id of a parked child does not name its order
        yield Violation("resume", f"only {resumption.sagas} were resumed for {len(orders)} orders")


def _check_order(evidence: Round) -> Iterator[Violation]:
    """Check the order of the clicks, which are sent one at a time to a single partition."""
    rows = [row for row in dict.fromkeys(evidence.effects) if kind_of(row[0]) == "click"]
    sent = [work for work, name in rows if name == "sent"]
    consumed = [work for work, name in rows if name == "consumed"]
    if sent != consumed and sorted(sent) == sorted(consumed):
        yield Violation("order", f"{sent} were consumed as {consumed}")


def _check_repeated_steps(evidence: Round) -> Iterator[Violation]:
    latest: dict[str, ProviderCall] = {}
    for call in evidence.calls:
        previous = latest.get(call.work)
        latest[call.work] = call
        if previous is None:
            continue
        if previous.key != call.key:
            yield Violation("step", f"{call.work} ran with two idempotency keys")
        if previous.process not in evidence.interrupted:
            detail = f"{call.work} ran in {previous.process}, and again in {call.process}"
            yield Violation("step", detail)


def _check_clone(clone: Clone, production_calls: Sequence[ProviderCall]) -> Iterator[Violation]:
    """Check the copy. Harm to production shows in the checks that every scenario has."""
    if clone.error:
        yield Violation("restore", clone.error)
        return
    transfers = {work for work, name in clone.effects if name in EFFECTS["transfer"]}
    for work in sorted(transfers.union(clone.earlier_work)):
        for name in EFFECTS[kind_of(work)]:
            if (work, name) not in clone.effects:
                yield Violation("restore", f"the copy of {work} has no row {name!r}")
    if not clone.has_spared_branch:
        yield Violation("clone", "no prepared branch of production outlasted the clone's recovery")
    yield from _check_payment_keys(clone.calls, production_calls)


def _check_payment_keys(
    clone_calls: Sequence[Call], production_calls: Sequence[ProviderCall]
) -> Iterator[Violation]:
    keys = defaultdict(set)
    payments = defaultdict(set)
    for call in (*production_calls, *clone_calls):
        keys[call.work].add(call.key)
        payments[call.key].add(call.work)
    repeated = {call.work for call in clone_calls} & {call.work for call in production_calls}
    for kind in sorted(set(REPEATED_KINDS) - set(map(kind_of, repeated))):
        yield Violation("evidence", f"the clone repeated no payment of kind {kind}")
    for work in sorted(repeated):
        if len(keys[work]) > 1:
            yield Violation("payment", f"{work} was paid with {len(keys[work])} keys")
    for names in payments.values():
        if len(names) > 1:
            yield Violation("payment", f"{sorted(names)} were paid with the same key")


def _check_limit(evidence: Round) -> Iterator[Violation]:
    calls = [
        call
        for call in evidence.calls
        if kind_of(call.work) == "limit" and call.process not in evidence.interrupted
    ]
    if (peak := _peak_concurrency(calls)) > PAYMENT_LIMIT:
        yield Violation("limit", f"{peak} concurrent calls under a limit of {PAYMENT_LIMIT}")


def _peak_concurrency(calls: Sequence[ProviderCall]) -> int:
    changes = [(call.started, 1) for call in calls] + [(call.ended, -1) for call in calls]
    return max(accumulate((change for _, change in sorted(changes)), initial=0))
