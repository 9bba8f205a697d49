"""The present code finishes the market's work in the recorded logs of 0.6.0."""

from __future__ import annotations

import secrets

import pytest

from syncpoint import Coordinator, Status
from tests.released.scenario_0_6_0 import DELEGATED, ID_FILE, SEALED, STOPPED, Market
from tests.released.versions import RELEASE_0_6_0, unpack_data


@pytest.fixture
def data(tmp_path):
    return unpack_data(tmp_path, RELEASE_0_6_0)


def test_log_of_0_6_0_is_finished(tested_version, data):
    Market(data / STOPPED).finish(tested_version(RELEASE_0_6_0))


def test_sealed_log_of_0_6_0_is_finished_without_incident(tested_version, postgres_server, data):
    version = tested_version(RELEASE_0_6_0)
    market = Market(data / SEALED, postgres_server.create_database(f"t{secrets.token_hex(6)}"))
    market.load_log(postgres_server)
    with pytest.raises(AssertionError, match="is sealed for an upgrade"):
        market.finish(version)
    market.run_command(version, "log", "restored", "--seal", (data / SEALED / ID_FILE).read_text())
    market.finish(version)
    market.run_command(version, "recover")  # fails if there is an incident


async def test_delegated_commit_of_0_6_0_stays_undecided_without_its_database(data):
    """Only the original server knows the outcome; `test_rolling_upgrade_0_6_0.py` has one."""
    transaction = (data / DELEGATED / ID_FILE).read_text()
    coordinator = Coordinator(f"sqlite:///{data / DELEGATED}/log.db", cluster="market")
    async with coordinator:
        await coordinator.recover()
        assert await coordinator.abort(transaction) is Status.UNDECIDED


@pytest.mark.long
def test_finish_detects_step_that_is_no_longer_parked(present, data):
    market = Market(data / STOPPED)
    market.run_command(present, "sagas", "resume", "parked-pivot", "--reason", "planted")
    with pytest.raises(AssertionError, match="AssertionError: a step is no longer parked"):
        market.finish(present)


@pytest.mark.long
def test_finish_detects_lost_priority(present, data):
    market = Market(data / STOPPED)
    options = "--id", "fresh", "--service", "stock", "--ahead", "2h"
    market.run_command(present, "sagas", "start", "reserve", '{"name": "fresh"}', *options)
    with pytest.raises(AssertionError, match="AssertionError: a parent lost its priority"):
        market.finish(present)
