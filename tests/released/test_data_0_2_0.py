"""The present code finishes the work that killed processes of 0.2.0 and later left in each log."""

from __future__ import annotations

import pytest

from tests.released.scenario_0_2_0 import check_takeover
from tests.released.versions import COMMITS, RELEASE_0_1_0
from tests.support.marks import long

BACKENDS = ("sqlite", "postgresql", "paxos", "zookeeper", "consul", "etcd")
SAMPLE = (("0.2.0", "sqlite"), ("0.3.0", "postgresql"))
RELEASES = [release.name for release in COMMITS if release != RELEASE_0_1_0]
CASES = [(release, backend) for release in RELEASES for backend in BACKENDS]


@pytest.mark.parametrize(
    ("release", "log_url"),
    [case if case in SAMPLE else long(*case) for case in CASES],
    indirect=True,
)
def test_depot_of_release_is_finished(depot, release, present):
    check_takeover(depot, writer=release, finisher=present)
