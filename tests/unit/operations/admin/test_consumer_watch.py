"""The time that a partition's first unhandled record has waited, whatever its timestamp."""

from __future__ import annotations

import pytest

from syncpoint._operations.admin.consumer_watch import LagHistory
from syncpoint.coordinator.engine.statistics.consumers import PartitionStatus

DAY = 86_400


def observe(history, now, offset, end, age=DAY):
    lag = None if end is None else end - offset
    return history.observe(PartitionStatus("orders", 0, offset, end, lag, age), now)


@pytest.mark.parametrize(
    ("measurements", "expected"),
    [
        pytest.param([(0, 0, 9)], (DAY, 0), id="first measurement"),
        pytest.param([(0, 0, 9), (10, 0, 9)], (DAY, DAY), id="stopped before"),
        pytest.param([(0, 0, 9), (10, 5, 9)], (DAY, 10), id="catching up"),
        pytest.param([(0, 0, 0), (10, 0, 9), (20, 0, 9)], (10, 10), id="old timestamp"),
        pytest.param([(0, 0, 9, 0), (500, 0, 9, 0)], (500, 500), id="future timestamp"),
        pytest.param([(0, 0, 9), (500, 9, 20)], (0, 0), id="busy"),
        pytest.param([(0, 0, 0), (10, 0, 9), (510, 5, 90)], (500, 500), id="too slow"),
        pytest.param([(0, 9, 9), (500, 0, 9)], (0, 0), id="rewound"),
        pytest.param([(0, 0, 0), (10, 0, 9), (20, 0, None), (30, 0, 9)], (20, 20), id="outage"),
    ],
)
def test_age_counts_from_the_first_sight_of_a_record(measurements, expected):
    history = LagHistory()
    results = [observe(history, *measurement) for measurement in measurements]
    assert results[-1] == expected


def test_history_of_a_stopped_partition_stays_small():
    history = LagHistory()
    for now in range(10, DAY, 10):
        observe(history, now, 0, now)
    assert len(history._ends) < 400
    age, _ = observe(history, DAY, DAY // 2, DAY)
    assert age == pytest.approx(DAY / 2, rel=0.03)
