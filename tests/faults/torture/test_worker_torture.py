"""The worker and schedule tortures pass at a small size, and their checkers detect violations."""

from __future__ import annotations

from dataclasses import replace

import pytest

from syncpoint import SagaState
from tests.faults.torture import saga_outbox, schedules, workers
from tests.faults.torture.fleet import Call, start_log
from tests.faults.torture.saga_outbox import Received, Sent

COMPLETED, COMPENSATED = SagaState.COMPLETED, SagaState.COMPENSATED

ORDERS = [(f"order-{number}", COMPENSATED if number == 3 else COMPLETED) for number in range(4)]
PAYMENTS = [*(Call(1, "charge", n, f"key-{n}") for n in range(4)), Call(1, "refund", 3, "undo")]

COMMITTED = Sent(["inbox-1"], [("inbox-1", "a"), ("inbox-1", "b")])
OPENING = Call(1, "open", 1, "token")
RECEIVED = Received({"inbox-1": ["a", "b"]}, [OPENING, OPENING], rows=0)

OCCURRENCES = [(f"tick/1970-01-01T00:00:0{second}Z", COMPLETED) for second in range(3)]
TICKS = [Call(1, "tick", second, f"token-{second}", second + 0.1) for second in range(3)]


@pytest.fixture
def log():
    with start_log("postgresql") as url:
        yield url


def test_worker_checker_accepts_repeated_call() -> None:
    assert workers.check(workers.Load(4, 0), ORDERS, PAYMENTS * 2, 20) == []


@pytest.mark.parametrize(
    ("states", "calls", "peak"),
    [
        pytest.param(ORDERS, PAYMENTS, 21, id="limit exceeded"),
        pytest.param(ORDERS[1:], PAYMENTS, 20, id="saga lost"),
        pytest.param([*ORDERS, ORDERS[0]], PAYMENTS, 20, id="saga doubled"),
        pytest.param([*ORDERS[:3], ("order-3", SagaState.RUNNING)], PAYMENTS, 20, id="unfinished"),
        pytest.param(ORDERS, PAYMENTS[1:], 20, id="charge missing"),
        pytest.param(ORDERS, PAYMENTS[:-1], 20, id="refund missing"),
        pytest.param(ORDERS, [*PAYMENTS, Call(1, "refund", 0, "other")], 20, id="wrong refund"),
        pytest.param(ORDERS, [*PAYMENTS, Call(1, "charge", 0, "other")], 20, id="second key"),
    ],
)
def test_worker_checker_detects_violation(states, calls, peak: int) -> None:
    assert workers.check(workers.Load(4, 0), states, calls, peak)


def test_outbox_checker_accepts_repeated_step() -> None:
    assert saga_outbox.check(COMMITTED, RECEIVED) == []


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"rows": 1}, id="row left"),
        pytest.param({"notes": {}, "openings": []}, id="saga lost"),
        pytest.param({"notes": {"inbox-1": None}}, id="unfinished"),
        pytest.param({"notes": {**RECEIVED.notes, "inbox-2": []}}, id="saga rolled back"),
        pytest.param({"openings": [OPENING, Call(2, "open", 1, "other")]}, id="second start"),
        pytest.param({"notes": {"inbox-1": ["a"]}}, id="event lost"),
        pytest.param({"notes": {"inbox-1": ["a", "b", "a"]}}, id="event doubled"),
        pytest.param({"notes": {"inbox-1": ["a", "b", "c"]}}, id="event rolled back"),
        pytest.param({"notes": {"inbox-1": ["b", "a"]}}, id="events swapped"),
    ],
)
def test_outbox_checker_detects_violation(changes) -> None:
    assert saga_outbox.check(COMMITTED, replace(RECEIVED, **changes))


def test_schedule_checker_accepts_repeated_step() -> None:
    assert schedules.check(range(3), OCCURRENCES, TICKS * 2) == []


@pytest.mark.parametrize(
    ("states", "calls"),
    [
        pytest.param(OCCURRENCES[1:], TICKS, id="saga lost"),
        pytest.param([*OCCURRENCES, OCCURRENCES[0]], TICKS, id="saga doubled"),
        pytest.param([(name, SagaState.RUNNING) for name, _ in OCCURRENCES], TICKS, id="running"),
        pytest.param(OCCURRENCES, TICKS[1:], id="call missing"),
        pytest.param(OCCURRENCES, [*TICKS, Call(2, "tick", 1, "other", 1.1)], id="second start"),
        pytest.param(OCCURRENCES, [*TICKS, Call(1, "tick", 1, "token-1", 0.9)], id="early"),
    ],
)
def test_schedule_checker_detects_violation(states, calls) -> None:
    assert schedules.check(range(3), states, calls)


@pytest.mark.long
async def test_enqueued_sagas_finish_within_limit_under_kills(log: str) -> None:
    assert await workers.run(log, workers.Load(sagas=60, kills=2, aimed=3, concurrency=4)) == []


@pytest.mark.long
async def test_worker_torture_finds_repeated_event(log: str) -> None:
    load = workers.Load(sagas=8, kills=0, aimed=1, repeats_events=True)
    violations = await workers.run(log, load)
    assert violations
    assert all("more than once" in violation for violation in violations)


@pytest.mark.long
async def test_worker_torture_finds_planted_bug(log: str) -> None:
    load = workers.Load(sagas=20, kills=0, concurrency=4, planted=True)
    assert await workers.run(log, load) == ["the service had 5 concurrent calls, not 4"]


@pytest.mark.long
async def test_schedule_starts_each_occurrence_once_under_kills(log: str) -> None:
    assert await schedules.run(log, duration=6, kills=2) == []


@pytest.mark.long
async def test_schedule_torture_finds_planted_bug(log: str) -> None:
    violations = await schedules.run(log, duration=4, kills=0, planted=True)
    assert any("started 2 times" in violation for violation in violations)
