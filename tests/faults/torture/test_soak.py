"""The soak's checker detects each planted bug, and a short soak passes on real servers."""

from __future__ import annotations

import math
import signal
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.faults.torture.soak.checker import (
    ALLOWANCES,
    BOUNDS,
    MAX_SAMPLES,
    MAX_WARNINGS,
    MIN_SURGE_COMMITS,
    SURGE_PERIOD,
    Clone,
    ProviderCall,
    Resumption,
    Round,
    Series,
    Surge,
    Work,
    check_data,
    check_fault,
)
from tests.faults.torture.soak.model import EFFECTS, PAYMENT_LIMIT, Call, Response
from tests.faults.torture.soak.options import Options
from tests.faults.torture.soak.overview import (
    Alert,
    Expectation,
    Observations,
    Overview,
    Visit,
    check_overview,
    check_visits,
)
from tests.faults.torture.soak.run import soak
from tests.faults.torture.soak.single.workload import SingleWorkload

NOW = 100.0
SHIPMENT = ProviderCall("saga/1", "key", "worker", 1.0, 2.0)
INTERRUPTED = replace(SHIPMENT, work="crashed-saga/1", process="victim")
CAPPED = [name for name, each in ALLOWANCES.items() if each.ceiling < math.inf]
LEVELLING = [name for name, each in ALLOWANCES.items() if each.growth < math.inf]


def correct_round() -> Round:
    """Return evidence that just meets every bound."""
    payments = [replace(SHIPMENT, work=f"limit/{number}") for number in range(PAYMENT_LIMIT)]
    next_payment = replace(SHIPMENT, work="limit/next", started=2.0, ended=3.0)
    effects = [(f"{kind}/1", name) for kind, names in EFFECTS.items() for name in names]
    return Round(
        work={f"{kind}/1": Work(0.0, bound, finished=bound) for kind, bound in BOUNDS.items()},
        calls=[SHIPMENT, *payments, next_payment, INTERRUPTED],
        interrupted={"victim"},
        effects=[*effects, ("schedule/0", "booked")],
        counter=1,
        faulty={"stock"},
        failed_requests={"http-order/1": "503", "delivery/1": "500"},
        warnings={"stock": ["lost"] * 1000, "orders": ["slow"] * MAX_WARNINGS},
    )


def violated(evidence: Round) -> list[str]:
    during = check_fault(evidence, SingleWorkload.steady_kinds, NOW)
    return [violation.name for violation in (*during, *check_data(evidence))]


def using(resource: str, values: Iterable[float]) -> Round:
    series = Series()
    for second, value in enumerate(values):
        series.add(second, value)
    return replace(correct_round(), usage={(resource, "worker"): series})


def test_checker_accepts_repeated_step_of_interrupted_process() -> None:
    evidence = correct_round()
    evidence.calls.append(replace(INTERRUPTED, process="worker"))
    assert violated(evidence) == []


@pytest.mark.parametrize(("how", "expected"), [(signal.SIGTERM, ["step"]), (signal.SIGKILL, [])])
def test_checker_detects_step_repeated_after_graceful_stop(
    how: signal.Signals, expected: list[str]
) -> None:
    evidence = correct_round()
    evidence.note_stop(SHIPMENT.process, how)
    evidence.calls.append(replace(SHIPMENT, process="successor"))
    assert violated(evidence) == expected


def overtake_click(evidence: Round) -> None:
    evidence.work["click/2"] = evidence.work["click/1"]
    evidence.effects = [("click/2", "consumed"), *evidence.effects, ("click/2", "sent")]


PLANTED: dict[str, Callable[[Round], object]] = {
    "evidence: a kind never ran": lambda run: run.work.pop("repeat/1"),
    "lost: half a transfer": lambda run: run.effects.remove(("transfer/1", "credit")),
    "once: a key commits twice": lambda run: run.effects.append(("key/1", "debit")),
    "once: an occurrence runs twice": lambda run: run.effects.append(("schedule/0", "booked")),
    "once: earlier work runs again": lambda run: run.effects.append(("event/0", "consumed")),
    "lock: an update is lost": lambda run: setattr(run, "counter", 0),
    "step: it runs twice": lambda run: run.calls.append(replace(SHIPMENT, process="other")),
    "step: its key changes": lambda run: run.calls.append(replace(INTERRUPTED, key="other")),
    "limit: one call too many": lambda run: run.calls.append(replace(SHIPMENT, work="limit/9")),
    "process: it dies": lambda run: run.deaths.append("worker died with 1"),
    "loop: the consumer ends": lambda run: run.ended_loops.append("consumer ended"),
    "lost: a record never arrives": lambda run: run.effects.remove(("click/1", "consumed")),
    "once: a record arrives twice": lambda run: run.effects.append(("click/1", "consumed")),
    "cancelled: a valid order": lambda run: run.effects.append(("saga-order/1", "cancelled")),
    "lost: a compensation": lambda run: run.effects.remove(("saga-declined/1", "released")),
    "lost: a refusal's class": lambda run: run.effects.remove(("saga-sold-out/1", "no piano")),
    "once: a remote saga runs twice": lambda run: run.effects.append(("saga-order/1", "charged")),
    "once: half a rollback": lambda run: run.effects.append(("http-declined/1", "reserved")),
    "prepared: a branch is left": lambda run: run.prepared.append("sp:1 in stock"),
    "flood: one warning too many": lambda run: run.warnings["orders"].append("not ended yet"),
    "request: it needs no stock": lambda run: run.failed_requests.update({"payout/1": "500"}),
    "request: a saga is rejected": lambda run: run.failed_requests.update({"saga-order/1": "503"}),
    "order: a record overtakes another": overtake_click,
    "evidence: the topic is writable": lambda run: setattr(
        run.work["click/1"], "is_affected", True
    ),
}


@pytest.mark.parametrize("bug", PLANTED)
def test_checker_detects_planted_bug(bug: str) -> None:
    evidence = correct_round()
    PLANTED[bug](evidence)
    assert violated(evidence) == [bug.partition(":")[0]]


PLANTED_IN_HELD_ORDERS: dict[str, Callable[[Round], object]] = {
    "cancelled: a held order": lambda run: run.effects.append(("purchase/1", "cancelled")),
    "lost: it stays parked": lambda run: run.effects.remove(("purchase/1", "confirmed")),
    "evidence: there is no order": lambda run: run.held_orders.clear(),
    "evidence: it begins after the fault": lambda run: run.held_effects.pop(),
    "evidence: the fault spares it": lambda run: run.held_effects.append(
        ("purchase/1", "confirmed")
    ),
    "resume: the command fails": lambda run: setattr(run.resumption, "error", "exit code 4"),
    "resume: it misses an order": lambda run: run.resumption.sagas.remove("purchase/1"),
}


@pytest.mark.parametrize("bug", PLANTED_IN_HELD_ORDERS)
def test_checker_detects_planted_bug_in_held_orders(bug: str) -> None:
    evidence = replace(
        correct_round(),
        held_orders=["purchase/1", "saga-order/1"],
        held_effects=[("purchase/1", "opened"), ("saga-order/1", "opened")],
        resumption=Resumption(["purchase/1", "child"]),
    )
    assert violated(evidence) == []
    PLANTED_IN_HELD_ORDERS[bug](evidence)
    assert violated(evidence) == [bug.partition(":")[0]]


PLANTED_IN_CLONE: dict[str, Callable[[Clone], object]] = {
    "restore: a command fails": lambda clone: setattr(clone, "error", "pg_restore: error"),
    "restore: half a transfer": lambda clone: clone.effects.remove(("transfer/1", "credit")),
    "restore: earlier work is missing": lambda clone: clone.effects.remove(("saga/1", "booked")),
    "clone: it ends production's branch": lambda clone: setattr(clone, "has_spared_branch", False),
    "payment: its key changes": lambda clone: clone.calls.append(Call(2, "invoice/1", "new")),
    "payment: two share a key": lambda clone: clone.calls.append(Call(2, "invoice/2", "first")),
    "evidence: no occurrence is repeated": lambda clone: clone.calls.pop(),
}


@pytest.mark.parametrize("bug", PLANTED_IN_CLONE)
def test_checker_detects_planted_bug_in_clone(bug: str) -> None:
    clone = Clone(
        earlier_work=["saga/1"],
        effects=[("saga/1", "booked"), ("transfer/1", "debit"), ("transfer/1", "credit")],
        calls=[Call(0, "invoice/1", "first"), Call(1, "schedule/1", "second")],
        has_spared_branch=True,
    )
    calls = [replace(SHIPMENT, work=call.work, key=call.key) for call in clone.calls]
    evidence = replace(correct_round(), calls=calls, clone=clone)
    assert violated(evidence) == []
    PLANTED_IN_CLONE[bug](clone)
    assert violated(evidence) == [bug.partition(":")[0]]


PLANTED_IN_SURGE: dict[str, Callable[[Round], object]] = {
    "I16: too few commits at first": lambda run: run.surge.commits.remove(0.0),
    "I16: too few commits later": lambda run: run.surge.commits.remove(SURGE_PERIOD),
    "evidence: nothing is rejected": lambda run: run.surge.failures.pop(),
    "evidence: no period is checked": lambda run: run.surge.periods.clear(),
    "once: a rejected transfer commits": lambda run: run.effects.append(("surge/4-no", "debit")),
    "lost: half a transfer": lambda run: run.effects.remove(("surge/4-0", "credit")),
}


@pytest.mark.parametrize("bug", PLANTED_IN_SURGE)
def test_checker_detects_planted_bug_in_surge(bug: str) -> None:
    evidence = replace(correct_round(), surge=Surge(periods=[0.0, SURGE_PERIOD]))
    for start in evidence.surge.periods:
        evidence.note_surge_response(Response(f"surge/{start:g}-no", "Overloaded"), start)
        for number in range(MIN_SURGE_COMMITS):
            name = f"surge/{start:g}-{number}"
            evidence.note_surge_response(Response(name), start)
            evidence.work[name].note_rows([True, True], start)
            evidence.effects += [(name, effect) for effect in EFFECTS["surge"]]
    assert violated(evidence) == []
    PLANTED_IN_SURGE[bug](evidence)
    assert violated(evidence) == [bug.partition(":")[0]]


@pytest.mark.parametrize("kind", BOUNDS)
@pytest.mark.parametrize("is_finished", [True, False])
def test_checker_detects_late_work_unless_affected(kind: str, is_finished: bool) -> None:
    evidence = correct_round()
    work = evidence.work[f"{kind}/1"]
    work.finished = work.bound + 0.1 if is_finished else None
    assert violated(evidence) == ["progress"]
    work.is_affected = True
    assert violated(evidence) == (["evidence"] if kind == "click" and is_finished else [])


@pytest.mark.parametrize(
    ("has_log_outage", "rows", "expected"),
    [
        (True, [], []),
        (True, ["sent", "consumed"], []),
        (True, ["sent"], ["progress", "lost"]),
        (False, ["sent", "consumed"], ["progress"]),
    ],
)
def test_checker_accepts_unknown_outcome_only_if_atomic_and_in_log_outage(
    has_log_outage: bool, rows: list[str], expected: list[str]
) -> None:
    evidence = replace(correct_round(), has_log_outage=has_log_outage)
    work = Work(0.0, BOUNDS["event"], awaits_response=True)
    evidence.work["event/2"] = work
    evidence.note_response(Response("event/2", "OutcomeUnknown", is_in_doubt=True))
    work.note_rows([False, False], 1.0)
    work.note_rows([name in rows for name in EFFECTS["event"]], 2.0)
    evidence.effects += [("event/2", name) for name in rows]
    assert violated(evidence) == expected


@pytest.mark.parametrize("resource", CAPPED)
def test_checker_detects_resource_above_ceiling(resource: str) -> None:
    ceiling = ALLOWANCES[resource].ceiling
    assert violated(using(resource, [0, ceiling, 0])) == []
    assert violated(using(resource, [0, ceiling + 1, 0])) == ["ceiling"]


@pytest.mark.parametrize("resource", LEVELLING)
def test_checker_detects_growth_but_not_a_step(resource: str) -> None:
    top = 5 * ALLOWANCES[resource].growth
    assert violated(using(resource, [top * second / 900 for second in range(900)])) == ["growth"]
    assert violated(using(resource, [0] * 400 + [top] * 500)) == []


def test_checker_lets_log_fill_until_retention_has_passed() -> None:
    assert violated(using("log rows", [100 * min(second, 150) for second in range(180)])) == []


def test_series_shows_slow_leak_in_bounded_memory() -> None:
    day = 86_400
    evidence = using("memory in MB", (20 * second / day for second in range(day)))
    assert len(evidence.usage["memory in MB", "worker"].samples) <= MAX_SAMPLES
    assert violated(evidence) == ["growth"]


HEALTHY = Overview(True)
QUEUE = Alert("late", "queue", grave=True)
SCHEDULE = Alert("late", "schedule")
NAMED = Overview(False, (QUEUE, SCHEDULE))
EFFECT = Overview(False, (Alert("stalled", "commits", grave=True),))
ALARM = Overview(False, (Alert("late", "outbox", grave=True),))
WARNING = Overview(False, (Alert("late", "outbox"),))
HALF_COMMIT = Overview(False, (Alert("in doubt", "A decided transaction is unfinished"),))
READ_ONLY = Overview(False, (Alert("member failing", "database ledger is read-only"),))
EXPECTED = Expectation(["late: queue", "late: schedule"], ["stalled"], ["aborts"])
PLANTED_IN_OVERVIEW = {
    "evidence: it is never read": {"during": []},
    "overview: it always shows the cause": {"before": [NAMED]},
    "cause: it stays healthy": {"during": [HEALTHY]},
    "cause: it is healthy despite its alerts": {"during": [replace(NAMED, healthy=True)]},
    "cause: it names another": {"during": [WARNING]},
    "cause: it names one of two": {"during": [Overview(False, (QUEUE,))]},
    "false alarm: during the fault": {"during": [ALARM, NAMED]},
    "false alarm: during the recovery": {"after": [ALARM, HEALTHY]},
    "false alarm: no commit is held up": {"during": [HALF_COMMIT, NAMED]},
    "false alarm: the database is writable": {"during": [READ_ONLY, NAMED]},
    "overview: the cause stays": {"after": [NAMED]},
    "overview: an effect stays": {"after": [EFFECT]},
    "overview: a warning stays": {"after": [WARNING]},
    "overview: it stays unhealthy without an alert": {"after": [Overview(False)]},
}


@pytest.mark.parametrize("bug", PLANTED_IN_OVERVIEW)
def test_checker_detects_planted_bug_in_overview(bug: str) -> None:
    lingering = Overview(False, (Alert("aborts", "in the last minutes"),))
    seen = Observations([HEALTHY], [HEALTHY, WARNING, EFFECT, NAMED], [NAMED, lingering])
    assert list(check_overview(seen, EXPECTED)) == []
    violations = check_overview(replace(seen, **PLANTED_IN_OVERVIEW[bug]), EXPECTED)
    assert [violation.name for violation in violations] == [bug.partition(":")[0]]


@pytest.mark.parametrize(("shown", "expected"), [(WARNING, []), (ALARM, ["false alarm"])])
def test_checker_allows_only_warnings_in_deploy(shown: Overview, expected: list[str]) -> None:
    seen = Observations([HEALTHY], [shown, HEALTHY], [HEALTHY])
    assert [violation.name for violation in check_overview(seen, Expectation())] == expected


CAUSE = Visit("stock has no worker; 5 sagas wait", "stock")
ORDER = Visit("saga-order/1", "saga-order/1")
PLANTED_IN_VISITS = {
    "clicks to cause: the overview has no link": [],
    "clicks to cause: the service is not named": [replace(CAUSE, link="no worker"), ORDER],
    "clicks to order: none is listed": [CAUSE],
    "clicks to order: it takes a third click": [CAUSE, Visit("reserve", "child"), ORDER],
    "clicks to order: its link is broken": [CAUSE, replace(ORDER, heading="Not Found")],
    "clicks to order: the fault spares it": [CAUSE, Visit("saga-voucher/2", "saga-voucher/2")],
}


@pytest.mark.parametrize("bug", PLANTED_IN_VISITS)
def test_checker_detects_planted_bug_in_visits(bug: str) -> None:
    def check(visits: list[Visit]) -> list[str]:
        return [each.name for each in check_visits(visits, "stock has no worker", {ORDER.heading})]

    assert check([CAUSE, ORDER]) == []
    assert check(PLANTED_IN_VISITS[bug]) == [bug.partition(":")[0]]


@pytest.mark.long
async def test_short_soak_finds_no_violation(tmp_path: Path) -> None:
    options = Options(seed=1, scenarios=("missing-payload-key", "paused", "proxy-restart"))
    assert await soak(options, tmp_path, print) == [], f"logs and evidence are in {tmp_path}"


@pytest.mark.long
async def test_short_soak_of_services_finds_no_violation(tmp_path: Path) -> None:
    options = Options(seed=1, layout="services", scenarios=("dead-stock", "old-release"))
    assert await soak(options, tmp_path, print) == [], f"logs and evidence are in {tmp_path}"
