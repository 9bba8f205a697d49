"""The overview and the metrics report stalls, saturation and failures, but not normal load."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import psycopg
import pytest

from syncpoint import TransactionAborted
from syncpoint.coordinator.engine.statistics.stats import count_stalled
from syncpoint.coordinator.members.base import Heartbeat, MemberCounters
from syncpoint.coordinator.metrics import Metrics
from syncpoint.coordinator.model import Vote, VoteKind
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.support.operations.dashboard import DashboardHarness
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


@pytest.fixture
async def place(tmp_path):
    dashboard = DashboardHarness(tmp_path)
    await dashboard.coordinator.open(sweep=False)
    dashboard.server.context.health.unready_reason = ""
    await dashboard.look()
    yield dashboard
    await dashboard.coordinator.close()


async def work(place, seconds=0.0, error=None, timeout=20):
    with suppress(TransactionAborted, ValueError, psycopg.Error):
        async with place.coordinator.transaction(timeout=timeout) as transaction:
            await transaction.admit()
            transaction.admission.slot.busy()
            await transaction.enlist(place.stock)
            await transaction.enlist(place.bins)
            await asyncio.sleep(seconds)
            if error is not None:
                raise error


async def read_alerts(place):
    overview = (await place.get("/overview")).json()
    assert overview["healthy"] is not bool(overview["alerts"])
    return [alert["name"] for alert in overview["alerts"]]


async def alerts_after(place, seconds):
    await asyncio.sleep(seconds)
    await place.look()
    return await read_alerts(place)


def read_metric(place, name):
    """Return a metric of the process, which must equal that of its one-member cluster."""
    families = Metrics(place.coordinator).collect()
    values = {sample.name: sample.value for family in families for sample in family.samples}
    assert values[f"syncpoint_{name}"] == values[f"syncpoint_cluster_{name}"]
    return values[f"syncpoint_{name}"]


async def test_outage_is_reported_until_it_ends(place):
    slots = place.coordinator._require_engine().limiter.limit
    running = asyncio.gather(*(work(place, 11) for _ in range(slots)), work(place))
    assert await alerts_after(place, 4) == []
    assert await alerts_after(place, 2) == ["saturated"]
    assert await alerts_after(place, 4.5) == ["commits stalled", "saturated"]
    assert read_metric(place, "stalled") == slots + 1
    assert read_metric(place, "gate_wait_seconds") > 10
    await running
    assert await alerts_after(place, 0.1) == []


async def test_one_long_transaction_is_healthy(place):
    running = asyncio.create_task(work(place, 11))
    assert await alerts_after(place, 10.5) == []
    await running


async def test_queue_that_moves_is_healthy_beside_long_transactions(place):
    async def client():
        for _ in range(4):
            await work(place, 1)

    slow = [work(place, 11) for _ in range(3)]
    clients = 3 * place.coordinator._require_engine().limiter.limit
    running = asyncio.gather(*slow, *(client() for _ in range(clients)))
    assert await alerts_after(place, 10.5) == []
    assert place.coordinator._require_engine().limiter.waiting
    await running


def test_transaction_with_long_timeout_is_overdue_later():
    assert count_stalled([(9, 12), (10, 30), (199, 600), (200, 600)], since_commit=200) == 2


@pytest.mark.parametrize(
    ("how", "is_failure"),
    [
        ({"error": ValueError("insufficient funds")}, False),
        ({"error": psycopg.errors.UniqueViolation()}, False),
        ({"error": psycopg.errors.LockNotAvailable()}, True),
        ({"error": TransactionAborted("no connection", retryable=True)}, True),
        ({"seconds": 1, "timeout": 0.1}, True),
        ({}, True),
    ],
)
async def test_only_aborts_that_the_application_did_not_choose_count(place, how, is_failure):
    place.stock.vote = Vote(VoteKind.ABORTED, reason="the disk is full")
    for _ in range(5):
        await work(place, **how)
    assert await alerts_after(place, 0.1) == ["frequent aborts"] * is_failure
    assert read_metric(place, "transaction_failures_total") == 5 * is_failure


@pytest.mark.parametrize(
    ("counters", "minutes_ago", "expected"),
    [
        (MemberCounters(aborted=4, failed=4, unknown=2), 0, []),
        (MemberCounters(892, 99, 9, failed=99), 0, []),
        (MemberCounters(900, 100, failed=100), 4, ["frequent aborts"]),
        (MemberCounters(990, unknown=10), 4, ["unknown outcomes"]),
        (MemberCounters(rejected=4), 0, []),
        (MemberCounters(1000, rejected=9), 0, []),
        (MemberCounters(1000, rejected=10), 4, ["overloaded"]),
        (MemberCounters(0, 100, 100, failed=100, rejected=100), 6, []),
    ],
)
async def test_outcomes_must_be_frequent_and_recent(place, counters, minutes_ago, expected):
    for sample in (MemberCounters(), counters):
        members = {"other": Heartbeat(0, 1, counters=sample)}
        place.server.context.poller.history.add(members, 0, now_ms() - minutes_ago * 60_000)
    assert await read_alerts(place) == expected


async def test_stalled_transactions_of_all_processes_are_summed(place):
    members = dict.fromkeys("abc", Heartbeat(0, 1, stalled=1, slot_wait=2))
    place.server.context.poller.history.add(members, 0, now_ms())
    assert await read_alerts(place) == ["commits stalled"]


@pytest.mark.parametrize(("is_daemon", "expected"), [(False, ["member failing"]), (True, [])])
async def test_lasting_problem_of_service_is_reported_until_it_ends(place, is_daemon, expected):
    engine = place.coordinator._require_engine()
    engine.reporter.is_daemon = is_daemon
    engine.duties.note_problem("stock cannot be reached")
    assert await alerts_after(place, 6) == []
    engine.duties.note_problem("stock cannot be reached")
    assert await alerts_after(place, 3) == expected
    assert await alerts_after(place, 10) == []
