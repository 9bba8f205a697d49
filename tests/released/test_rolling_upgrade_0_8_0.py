"""0.9.0 and the present code share positions, dead letters and an ordered outbox."""

from __future__ import annotations

import secrets

import pytest

from tests.released.scenario_0_8_0 import Kitchen
from tests.released.version_pairs import list_pairs

pytestmark = pytest.mark.long


@pytest.mark.parametrize("versions", list_pairs("0.8.0"), indirect=True)
@pytest.mark.parametrize("log_url", ["sqlite", "postgresql"], indirect=True)
def test_tickets_of_other_version_are_handled_once(
    versions, log_url, present, postgres_server, broker, tmp_path
):
    writer, finisher = versions
    kitchen = Kitchen(tmp_path, postgres_server, broker, secrets.token_hex(6), log_url)
    kitchen.leave(writer)
    kitchen.run_command(present, "check", "--rollback-to", "0.9.0")
    kitchen.finish(finisher)
