"""The present code finishes the work that killed processes of a release left in each backend."""

from __future__ import annotations

import pytest

from tests.released.scenario_0_2_0 import check_takeover
from tests.support.marks import long

BACKENDS = ("sqlite", "postgresql", "paxos", "zookeeper", "consul", "etcd")
SAMPLE = (("second", "sqlite"), ("third", "postgresql"))
RELEASES = ("second", "third", "fourth", "fifth")
CASES = [(release, backend) for release in RELEASES for backend in BACKENDS]


@pytest.mark.parametrize(
    ("release", "log_url"),
    [case if case in SAMPLE else long(*case) for case in CASES],
    indirect=True,
)
def test_depot_of_release_is_finished(depot, release, present):
    check_takeover(depot, writer=release, finisher=present)
