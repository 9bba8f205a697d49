"""0.9.0 and the present code find each other's remote calls by their keys."""

from __future__ import annotations

import pytest

from tests.released.scenario_0_7_0 import Refunds
from tests.released.version_pairs import list_pairs
from tests.support.marks import long_except


@pytest.mark.parametrize("versions", list_pairs("0.7.0"), indirect=True)
@pytest.mark.parametrize(
    "log_url", long_except(("sqlite", "postgresql", "etcd"), "postgresql"), indirect=True
)
def test_refunds_of_other_version_are_paid_once(versions, log_url, present, tmp_path):
    writer, finisher = versions
    # The present code parks a step that repeats the key of an unfinished call.
    refunds = Refunds(tmp_path, log_url, SECOND_ITEM="b" if writer == present else "")
    refunds.leave(writer)
    refunds.run_command(present, "check", "--rollback-to", "0.9.0")
    refunds.finish(finisher)
