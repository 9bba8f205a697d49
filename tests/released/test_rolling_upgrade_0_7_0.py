"""A release from 0.7.0 on and the present code find each other's remote calls by their keys."""

from __future__ import annotations

import pytest

from tests.released.scenario_0_7_0 import Refunds
from tests.support.marks import long, long_except


@pytest.mark.parametrize("release", ["0.8.0", long("0.7.0")], indirect=True)
@pytest.mark.parametrize("direction", ["upgrade", long("rollback")])
@pytest.mark.parametrize(
    "log_url", long_except(("sqlite", "postgresql", "etcd"), "postgresql"), indirect=True
)
def test_refunds_of_other_version_are_paid_once(direction, log_url, release, present, tmp_path):
    writer, finisher = (release, present) if direction == "upgrade" else (present, release)
    refunds = Refunds(tmp_path, log_url)
    refunds.leave(writer)
    refunds.run_command(present, "check", "--rollback-to", "0.7.0")
    refunds.finish(finisher)
