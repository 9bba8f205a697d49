"""Release 0.8.0 and the present code share positions, dead letters and an ordered outbox."""

from __future__ import annotations

import secrets

import pytest

from tests.released.scenario_0_8_0 import Kitchen

pytestmark = pytest.mark.long


@pytest.mark.parametrize("direction", ["upgrade", "rollback"])
@pytest.mark.parametrize("log_url", ["sqlite", "postgresql"], indirect=True)
def test_tickets_of_other_version_are_handled_once(
    direction, log_url, v0_8_0, present, postgres_server, broker, tmp_path
):
    writer, finisher = (v0_8_0, present) if direction == "upgrade" else (present, v0_8_0)
    kitchen = Kitchen(tmp_path, postgres_server, broker, secrets.token_hex(6), log_url)
    kitchen.leave(writer)
    kitchen.run_command(present, "check", "--rollback-to", "0.8.0")
    kitchen.finish(finisher)
