"""0.9.0 and the present code finish each other's direct rounds, and 0.9.0's retry requests."""

from __future__ import annotations

import secrets

import pytest

from tests.released.scenario_0_9_0 import Courier
from tests.released.version_pairs import list_pairs

pytestmark = pytest.mark.long


@pytest.mark.parametrize("versions", list_pairs("0.9.0"), indirect=True)
@pytest.mark.parametrize(
    ("log_url", "point"),
    [("sqlite", "commit:before"), ("postgresql", "commit:after")],
    indirect=["log_url"],
)
def test_round_and_request_of_other_version_are_finished_once(
    versions, log_url, point, present, postgres_server, broker, tmp_path
):
    writer, finisher = versions
    courier = Courier(tmp_path, postgres_server, broker, secrets.token_hex(6), log_url)
    courier.leave(writer, point)
    courier.run_command(present, "check", "--rollback-to", "0.9.0")
    courier.finish(finisher)
