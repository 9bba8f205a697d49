"""The intervals at which a relay polls an empty outbox, and starts partial rounds."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from types import SimpleNamespace

import pytest

from syncpoint import ConfigurationError, Coordinator
from syncpoint.coordinator.engine.wakeups import Wakeups
from syncpoint.kafka import Kafka, Relay, run_consumers
from syncpoint.participants.kafka.relay.pace import CPU_SHARE, DIRECT_CPU_SHARE, RoundPace
from syncpoint.participants.kafka.relay.standby import Standby
from syncpoint.postgres import PostgreSQL
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.virtual_time import advance_clock, virtual_clock


def create_unconnected_relay(monkeypatch, **options):
    ledger = PostgreSQL("ledger", f"postgresql://{CLOSED_ADDRESS}/ledger")
    events = Kafka("events", CLOSED_ADDRESS, mode="outbox", outbox=ledger)
    coordinator = Coordinator("memory:", cluster="shop", participants=[ledger, events])
    engine = SimpleNamespace(wakeups=Wakeups(None, asyncio.create_task))
    monkeypatch.setattr(coordinator, "_require_engine", lambda: engine)
    return Relay(coordinator, events, **options)


@virtual_clock
async def test_relay_polls_frequently_after_a_row_but_not_after_an_idle_minute(monkeypatch):
    relay = create_unconnected_relay(monkeypatch)
    clock = asyncio.get_running_loop().time
    began = clock()
    polls = []

    async def publish_only_one_row():
        polls.append(clock() - began)
        return len(polls) == 1

    monkeypatch.setattr(relay, "once", publish_only_one_row)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(relay.run(), 70)
    intervals = {earlier: later - earlier for earlier, later in pairwise(polls)}
    assert max(gap for time, gap in intervals.items() if time < 45) == pytest.approx(0.1)
    assert min(gap for time, gap in intervals.items() if time > 60) == pytest.approx(0.5)


@pytest.mark.parametrize(
    ("interval", "reuses_ids", "rounds"),
    [(None, False, 62), (None, True, 402), (0, False, 600), (0, True, 600), (5, True, 14)],
)
def test_pace_limits_rounds_of_a_busy_minute_but_not_sparse_ones(interval, reuses_ids, rounds):
    pace = RoundPace(interval)
    assert sum(pace.try_start(poll / 10, reuses_ids=reuses_ids) for poll in range(600)) == rounds
    assert all(pace.try_start(now, reuses_ids=reuses_ids) for now in (80, 80.1, 90, 100))


@pytest.mark.parametrize(
    ("interval", "kind", "cost", "expected"),
    [
        (None, {}, 0.02, 0.02 / CPU_SHARE),
        (None, {}, 0.1, 0.15),
        (None, {"is_direct": True}, 0.005, 0.005 / DIRECT_CPU_SHARE),
        (None, {"is_direct": True}, 0.02, 0.065),
        (None, {"reuses_ids": False}, 0.01, 1),
        (None, {"fills_log": True}, 0.01, 0.15),
        (None, {"is_keyed": True}, 0.004, 0.05),
        (None, {"is_keyed": True}, 0.03, 0.03 / CPU_SHARE),
        (0.12, {}, 0.01, 0.12),
    ],
    ids=[
        "cheap",
        "costly",
        "cheap direct",
        "costly direct",
        "new ids",
        "replicated keys",
        "cheap keyed",
        "costly keyed",
        "own interval",
    ],
)
@virtual_clock
async def test_relay_spaces_rounds_by_their_cpu_time(monkeypatch, interval, kind, cost, expected):
    relay = create_unconnected_relay(monkeypatch, round_interval=interval)
    clock = asyncio.get_running_loop().time
    rounds = []

    async def publish_if_due():
        if not relay._pace.try_start(clock(), **{"reuses_ids": True} | kind):
            return 0
        rounds.append(clock())
        advance_clock(cost)
        await asyncio.sleep(0.005)  # the servers' time, which does not count
        return 1

    monkeypatch.setattr(relay, "once", publish_if_due)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(relay.run(), 30)
    assert (rounds[-1] - rounds[-11]) / 10 == pytest.approx(expected, rel=0.05)


@pytest.mark.parametrize(("interval", "takeover"), [(0, 1.25), (0.15, 1.25), (1, 2.25)])
def test_standby_takes_over_when_the_first_row_stays(interval, takeover):
    standby = Standby(50)
    standby.observe(1, 0)
    for poll in range(1, 20):
        now = poll / 4
        standby.observe(1 + min(poll, 4), now)  # the other relay stops after a second
        assert standby.defers(now, interval) == (now < takeover)


@pytest.mark.parametrize("cause", ["late commit", "held row", "own round"])
def test_single_relay_does_not_stand_by_when_the_first_row_changes(cause):
    standby = Standby(50)
    standby.observe(5, 0)
    if cause == "own round":
        standby.take_over()
    standby.observe(4 if cause == "late commit" else 6, 1, [5] if cause == "held row" else [])
    assert not standby.is_standing_by(1)


@pytest.mark.parametrize("interval", [-1, "1", True, float("nan"), float("inf")])
def test_pace_rejects_invalid_interval(interval):
    with pytest.raises(ConfigurationError, match=r"round_interval is .* number of seconds"):
        RoundPace(interval)


@pytest.mark.parametrize(("relay", "message"), [(True, "is -1"), (False, "add relay=True")])
def test_run_consumers_passes_the_interval_only_to_a_relay(relay, message):
    ledger = PostgreSQL("ledger", f"postgresql://{CLOSED_ADDRESS}/ledger")
    events = Kafka("events", CLOSED_ADDRESS, outbox=ledger)
    coordinator = Coordinator("memory:", cluster="shop", participants=[ledger, events])
    with pytest.raises(ConfigurationError, match=message):
        run_consumers(coordinator, relay=relay, round_interval=-1)
