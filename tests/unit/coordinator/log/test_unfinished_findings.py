"""Counts and durations in the findings that all decision logs share."""

from __future__ import annotations

import time

import pytest

from syncpoint import Settings
from syncpoint.coordinator.log.base import Incident
from syncpoint.coordinator.log.check import check_unfinished
from syncpoint.coordinator.model import id_floor

NOW = 1_800_000_000


@pytest.mark.parametrize(
    ("count", "age_ms", "message"),
    [
        (0, None, "0 decisions have incomplete branches"),
        (1, 250, "1 decision has incomplete branches; the oldest is 250 ms old"),
        (2, 3_900_000, "2 decisions have incomplete branches; the oldest is 1 h 5 min old"),
    ],
)
def test_unfinished_decisions_have_a_count_and_an_age(count, age_ms, message, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: NOW)
    oldest = None if age_ms is None else id_floor(NOW * 1000 - age_ms)
    (finding,) = check_unfinished(count, oldest, [], Settings())
    assert finding.message == message


@pytest.mark.parametrize(("count", "start"), [(1, "1 branch is "), (2, "2 branches are ")])
def test_incident_message_agrees_with_its_count(count, start):
    incidents = [Incident(f"sp:{n}", "stock", None, "below the horizon", 0) for n in range(count)]
    _, finding = check_unfinished(0, None, incidents, Settings())
    assert finding.message.startswith(start)
